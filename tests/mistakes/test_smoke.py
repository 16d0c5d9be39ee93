"""The cases that CI runs. In release 0.4.0, the first destroyed every object and the second served wrong bytes."""

from pathlib import Path

import pytest
from mistakes import WrongFile
from test_settings import STANDALONE
from trial import check


@pytest.mark.parametrize("cloud", ["cluster"], indirect=True)
def test_a_flipped_bit_in_a_members_placement_key(cloud):
    check(cloud, WrongFile(Path("data/placement.key"), "damaged"))


@pytest.mark.parametrize("cloud", ["standalone"], indirect=True)
def test_an_edited_erasure_code(cloud):
    check(cloud, STANDALONE["more-data-fragments"])
