"""What `kodiak status` says may fail, may fail. These tests need network faults; tests/operator has the others."""

import contextlib
import random
import signal
import time

import pytest
from conftest import SEED
from framework import wait_until
from framework.prediction import (
    CLAIMS,
    CLASSES,
    DISKS_DOWN,
    DISKS_LOST,
    ERASURE,
    FAST,
    NODES_DOWN,
    NODES_LOST,
    REPLICAS,
    STALLED,
    Trial,
    destroy,
    killed,
    pulled,
    tolerance,
)
from framework.workloads import Churn

both_layouts = pytest.mark.parametrize("layout", [REPLICAS, ERASURE], ids=["replicas", "erasure"])
with_replicas = pytest.mark.parametrize("layout", [REPLICAS], ids=["replicas"])


@pytest.fixture
def trial(new_node_in_namespace, disk, layout):
    return Trial(new_node_in_namespace, disk, layout, SEED)


@contextlib.contextmanager
def paused(node):
    node.process.send_signal(signal.SIGSTOP)
    yield
    node.process.send_signal(signal.SIGCONT)


@contextlib.contextmanager
def cut_off(machine, *peers):
    with machine.cut_off(*peers):
        yield
        # Otherwise TCP delivers the writes after the partition.
        machine.inside("ss", "--kill", "--tcp", "state", "established")


def cut_off_third_node_during_writes(trial, machines):
    with cut_off(machines["n3"]):
        trial.ledger.write(trial.cluster[0])


@pytest.mark.parametrize("layout", [REPLICAS, ERASURE, CLASSES], ids=["replicas", "erasure", "classes"])
def test_the_verdict_holds_at_random_moments(trial, machines):
    draw = random.Random(f"{SEED} {trial.layout.option}")
    # A repair then takes some seconds, so that questions arrive before, during and after it.
    trial.restart_all(repair_rate=100_000)
    outages = {
        "cut off": lambda node: cut_off(machines[node.name]),
        "cut off from a peer": lambda node: cut_off(machines[node.name], machines[others[0].name]),
        "killed": lambda node: killed([node]),
        "paused": paused,
        "without a disk": lambda node: pulled([draw.choice(trial.disks_of(node))]),
    }
    questions = [*CLAIMS, "may-stop"]

    for question, outage in zip(draw.sample(questions, 5), draw.sample(list(outages), 5), strict=True):
        trial.wait_for_full_tolerance()
        behind, *others = draw.sample(trial.cluster.nodes, 3)
        print(f"{behind.name} is {outage}")

        with Churn(others, draw.getrandbits(32), large=300_000, pause=0.3):
            with outages[outage](behind):
                trial.ledger.write(others[0])
            time.sleep(draw.uniform(0, 1))
            test_first_permission = first_permission(trial, question, behind, draw.choice(others))
        test_first_permission()

    trial.wait_for_full_tolerance()
    assert set(trial.tested) == set(CLAIMS)


def first_permission(trial, question, behind, other):
    """Asks until some failure is allowed, and returns a function that causes it."""
    if question in CLAIMS:
        status = wait_until(f"{question} is not zero", lambda: trial.status(other), accept=question.count)
        return lambda: trial.carry_out(status, question, behind=behind)

    def stop():
        with killed([other]):
            assert trial.failing_requests() == {}

    wait_until(f"{other.name} may stop", lambda: trial.may_stop(other))
    return stop


@both_layouts
def test_a_short_partition_is_known_also_after_every_node_has_restarted(trial, machines):
    trial.restart_all(repair_rate=STALLED)
    trial.wait_for_full_tolerance()
    cut_off_third_node_during_writes(trial, machines)
    spare_copies = 1 if trial.layout is REPLICAS else 0

    def assert_known():
        for node in trial.cluster:
            status = trial.status(node)
            assert (NODES_LOST.count(status), DISKS_LOST.count(status)) == (spare_copies, spare_copies), status
            assert max(NODES_DOWN.count(status), DISKS_DOWN.count(status)) <= spare_copies, status
            assert status["health"] == "degraded", status
        assert not trial.is_complete()

    assert_known()
    trial.restart_all(repair_rate=STALLED)
    assert_known()

    trial.restart_all(repair_rate=FAST)
    trial.cluster.wait_until_settled()
    status = trial.status()
    assert tolerance(status) == trial.layout.tolerance
    trial.carry_out(status, NODES_LOST, behind=trial.cluster[2])


@with_replicas
def test_watch_waits_for_missed_writes(trial, machines):
    trial.restart_all(repair_rate=200_000)
    trial.wait_for_full_tolerance()
    cut_off_third_node_during_writes(trial, machines)

    trial.cluster.wait_until_settled()

    destroy(trial.disks_of(*trial.cluster.nodes[:2]))
    trial.cluster.wait_until_settled()
    trial.assert_readable("`cluster watch` ended")


def missing_on_third_node(trial):
    """The replicated objects that its log segments lack. Asking Kodiak would start the repair."""
    disks = trial.disks_of(trial.cluster[2])
    stored = b"".join(segment.read_bytes() for disk in disks for segment in disk.path.glob("volumes/*.vol"))
    return [key for key, content in trial.ledger.objects.items() if content[:64] not in stored]


@with_replicas
def test_missed_writes_are_repaired_without_a_question(trial, machines):
    trial.wait_for_full_tolerance()
    cut_off_third_node_during_writes(trial, machines)
    assert missing_on_third_node(trial)

    wait_until("n3 has every write", lambda: not missing_on_third_node(trial), timeout=60, interval=0.5)


@with_replicas
def test_missed_writes_are_repaired_ahead_of_a_slow_backfill(trial, machines):
    first, _, third = trial.cluster
    first.cli("cluster", "policy", "add", "bulk", "--replicas", 2)
    trial.cluster.wait_until_settled()
    swift = first.swift()
    swift("PUT", "/bulk", headers={"X-Storage-Policy": "bulk"})
    for number in range(600):
        swift("PUT", f"/bulk/{number}", data=bytes(200_000))

    # Every device now has minutes of backfill, in another policy than the ledger's.
    trial.restart_all(repair_rate=100_000)
    first.cli("cluster", "set-replicas", 3, "--policy", "bulk")

    def is_backfilling():
        [member] = [it for it in first.status()["members"] if it["name"] == third.name]
        return all(device["missing"] for device in member["devices"])

    wait_until("both disks of n3 are being backfilled", is_backfilling)
    cut_off_third_node_during_writes(trial, machines)
    assert missing_on_third_node(trial)

    wait_until("n3 has every write", lambda: not missing_on_third_node(trial), timeout=60, interval=0.5)
    assert is_backfilling()
