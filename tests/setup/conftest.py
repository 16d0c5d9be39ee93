"""Run these tests with `tests/failover/run tests/setup`, which gives them a network with no route out."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from failover.machine import Lan


@pytest.fixture
def lan(tmp_path: Path) -> Iterator[Lan]:
    with Lan(tmp_path) as lan:
        yield lan
        for machine in lan.machines:
            if machine.is_on:
                machine.save_logs()
    for image in tmp_path.glob("*.img"):
        image.unlink()
