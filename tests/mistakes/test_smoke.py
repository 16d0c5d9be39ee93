"""The cases that CI runs. In release 0.4.0, the first destroyed every object and the second served wrong bytes."""

from pathlib import Path

import pytest
from mistakes import WrongFile, victim_in
from test_settings import STANDALONE
from trial import check


@pytest.mark.parametrize("cloud", ["cluster"], indirect=True)
def test_a_flipped_bit_in_a_members_placement_key(cloud):
    check(cloud, WrongFile(Path("data/placement.key"), "damaged"))


@pytest.mark.parametrize("cloud", ["standalone"], indirect=True)
def test_an_edited_erasure_code(cloud):
    check(cloud, STANDALONE["more-data-fragments"])


@pytest.mark.parametrize("cloud", ["one-disk-crashed"], indirect=True)
def test_an_older_open_segment_after_a_crash(cloud):
    machine = victim_in(cloud, cloud.own.current)
    newest = max(machine.glob("d1/volumes/*.vol")).relative_to(machine)

    trial = check(cloud, WrongFile(newest, "older"))
    assert any("lacks acknowledged writes" in message for message in trial.messages)
