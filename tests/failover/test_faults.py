"""A cloud of three machines keeps its guarantees under seeded faults."""

import os
import shutil
import tempfile
from pathlib import Path

import pytest

from . import faults
from .cloud import CLOUDS
from .history import History
from .machine import Lan
from .trial import Trial

SEED = int(os.environ.get("KODIAK_SEED", 1))
#: A number of seeded faults, or a list of steps for `faults.parse`.
FAULTS = os.environ.get("KODIAK_FAULTS")
#: The smoke run goes without, because their evacuations make a fault last longer.
HAS_SERVERS = os.environ.get("KODIAK_SERVERS") != "0"
DEFAULT_COUNTS = {"managed": 200, "debian13": 24, "external": 18}
SHOWN_VIOLATIONS = 20


def is_within_patronis_reach(fault):
    """Patroni alone neither repairs a folder nor gives up a primary that only its standbys cannot reach."""
    return not fault.damages_folders and fault.name != "refuse-inbound"


def steps_for(kind):
    if FAULTS and not FAULTS.isdigit():
        return faults.parse(FAULTS, SEED)
    usable = [fault for fault in faults.FAULTS if kind != "external" or is_within_patronis_reach(fault)]
    return faults.plan(usable, int(FAULTS or DEFAULT_COUNTS[kind]), SEED)


def keep_evidence(cloud, history, root):
    parent = Path(os.environ.get("KODIAK_KEEP_LOGS", "/var/tmp"))
    parent.mkdir(parents=True, exist_ok=True)
    kept = Path(tempfile.mkdtemp(prefix=f"kodiak-failover-{SEED}-", dir=parent))
    history.save(kept / "history.jsonl")
    cloud.copy_logs()
    shutil.copytree(root / "logs", kept, dirs_exist_ok=True)
    print(f"KODIAK_SEED={SEED} failed. The history and the logs are in {kept}")


@pytest.mark.parametrize("kind", CLOUDS)
def test_the_cloud_keeps_its_guarantees(root, kind):
    if kind == "debian13" and "KODIAK_DEBIAN13" not in os.environ:
        pytest.skip("needs KODIAK_DEBIAN13=$(tests/failover/debian13)")
    steps = steps_for(kind)
    history = History()
    with Lan(root) as lan:
        cloud = CLOUDS[kind](lan, HAS_SERVERS)
        try:
            cloud.install()
            violations = Trial(cloud, history, SEED).run(steps)
            assert not violations, "\n".join([f"{len(violations)} violations:", *violations[:SHOWN_VIOLATIONS]])
        except BaseException:
            keep_evidence(cloud, history, root)
            raise
