"""Run these tests with `tests/failover/run tests/setup`, which gives them a network with no route out."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from failover.machine import DATA, Lan


@pytest.fixture
def lan(tmp_path: Path) -> Iterator[Lan]:
    with Lan(tmp_path) as lan:
        yield lan
        for machine in lan.machines:
            for log in machine.path(DATA).glob("*.log") if machine.is_on else ():
                (machine.logs / log.name).write_bytes(log.read_bytes())
    for image in tmp_path.glob("*.img"):
        image.unlink()
