"""What `kodiak status` says may fail, may fail. tests/cluster/test_prediction.py adds network faults."""

import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest
from framework import Cluster, run, wait_until
from framework.prediction import (
    DISKS_DOWN,
    DISKS_LOST,
    ERASURE,
    FAST,
    GRACE,
    NODES_DOWN,
    NODES_LOST,
    REPAIR,
    REPLICAS,
    STALLED,
    Disk,
    Trial,
    destroy,
    killed,
    pulled,
    tolerance,
)
from framework.workloads import MIX, Churn, Ledger
from rolling import wait_until_ready
from stores import findings, summary
from test_damaged_disks import flip

both_layouts = pytest.mark.parametrize("layout", [REPLICAS, ERASURE], ids=["replicas", "erasure"])


@pytest.fixture
def trial(new_node, disk, layout):
    return Trial(new_node, disk, layout)


def standalone(new_node, disk, count, *options, repair_rate):
    node = new_node()
    disks = [Disk(node, f"d{number}", disk(f"disk{number}", 128)) for number in range(1, count + 1)]
    node.up("--services", "none", *options, "--device", *(it.path for it in disks))
    return node.configure("storage.repair", **REPAIR, rate=repair_rate).restart(), disks


def test_writes_that_missed_a_disk_count_until_they_are_repaired(new_node, disk):
    node, disks = standalone(new_node, disk, 3, "--replicas", 3, repair_rate=STALLED)
    ledger = Ledger(node, seed=1)
    with pulled(disks[2:]):
        ledger.write(node)
    node.kill()
    node.up()

    ledger.wait_for_age(GRACE)
    status = summary(node)
    assert (status["health"], DISKS_LOST.count(status)) == ("degraded", 1), status

    node.kill()
    node.configure("storage.repair", rate=FAST).up()
    wait_until("two disks may be lost", lambda: DISKS_LOST.count(summary(node)) == 2)
    destroy(disks[:2])
    node.cli("cluster", "watch")
    assert ledger.unreadable(node) == {}


@pytest.mark.long
@both_layouts
def test_the_verdict_of_a_healthy_cluster_does_not_flap_under_load(trial):
    trial.wait_for_full_tolerance()
    verdicts = []

    def has_asked_enough():
        node = trial.cluster[len(verdicts) % 3]
        status = trial.status(node)
        assert (status["health"], tolerance(status)) == ("healthy", trial.layout.tolerance), status
        assert trial.may_stop(node)
        verdicts.append(status)
        return len(verdicts) >= 15 and all(churn.completed()[kind] >= 3 for kind in MIX)

    with Churn(trial.cluster, seed=1, large=9 << 20) as churn:
        wait_until("every kind of request has run beside the questions", has_asked_enough, timeout=300)
    print(f"{len(verdicts)} verdicts during {churn.completed()}")


@pytest.mark.long
def test_aborted_uploads_leave_no_block_that_looks_like_a_missed_write(new_node, disk):
    trial = Trial(new_node, disk, REPLICAS)
    trial.restart_all(repair_rate=STALLED)
    # A start's catch-up can copy a block of an upload in progress, which only the stalled repair would even out.
    wait_until_ready(*trial.cluster)

    with Churn(trial.cluster, seed=1, large=9 << 20, mix={"aborted": 1}) as churn:
        wait_until("40 uploads were aborted", lambda: churn.completed()["aborted"] >= 40)

    trial.wait_for_full_tolerance()


@pytest.mark.long
@both_layouts
def test_may_stop_and_critical_are_exact(trial):
    first, second, third = trial.cluster
    trial.ledger.write(first)
    assert trial.check_may_stop(second)
    trial.wait_for_full_tolerance()

    with pulled(trial.disks_of(third)[:1]):
        assert trial.status()["health"] == "degraded"
        assert trial.may_stop(third)
        assert not trial.may_stop(second)
        with killed([second]):
            assert trial.status()["health"] == "critical"
            assert trial.ledger.unreadable(first)
    trial.wait_for_full_tolerance()

    trial.restart_all(repair_rate=STALLED)
    with pulled(trial.disks_of(third)):
        trial.ledger.write(first)
    assert trial.may_stop(third)
    # A read completes a missing replica, but it cannot do without a third of six fragments.
    assert trial.check_may_stop(second) == (trial.layout is REPLICAS)


def damage(disk, ledger):
    """Flips bits in each replica or data fragment of the ledger on this disk. Returns how many."""
    samples = [body[len(body) * eighth // 8 :][:12] for body in ledger.objects.values() for eighth in (1, 3, 5, 7)]
    flipped = 0
    for segment in disk.path.glob("volumes/*.vol"):
        stored = segment.read_bytes()
        for sample in samples:
            if sample in stored:
                flip(segment, stored.index(sample))
                flipped += 1
    return flipped


@pytest.mark.long
@both_layouts
def test_damage_that_a_deep_check_has_found_counts(trial):
    first = trial.cluster[0]
    trial.ledger.write(first)
    trial.wait_for_full_tolerance()
    trial.restart_all(repair_rate=STALLED)

    # A disk may hold only parity, which the search does not find.
    damaged = next(disk for disk in trial.disks if damage(disk, trial.ledger)).node
    found = first.cli("check", "--deep", check=False)
    assert found.returncode == 2, found

    status = trial.status()
    assert (status["health"], DISKS_LOST.count(status)) == ("degraded", 1), status
    assert not trial.is_complete()
    for claim in DISKS_DOWN, NODES_DOWN:
        trial.carry_out(trial.status(), claim, behind=damaged)

    trial.restart_all(repair_rate=FAST)
    trial.wait_for_full_tolerance()
    trial.carry_out(trial.status(), DISKS_LOST, behind=damaged)
    assert trial.tested[DISKS_LOST]


@pytest.mark.long
def test_a_full_replica_counts(new_node, disk):
    trial = Trial(new_node, disk, REPLICAS)
    first, second, full = trial.cluster
    fillers = [it.mount / "filler" for it in trial.disks_of(full)]
    for filler in fillers:
        run("fallocate", "--length", shutil.disk_usage(filler.parent).free - (12 << 20), filler)
    # The first rounds use up the space that the log segments have preallocated.
    for _ in range(3):
        trial.ledger.write(first)

    status = trial.status()
    assert (status["health"], NODES_LOST.count(status)) == ("degraded", 1), status
    assert not trial.is_complete()
    assert trial.may_stop(full)
    trial.carry_out(status, NODES_DOWN, behind=full)
    assert not trial.check_may_stop(second)

    for filler in fillers:
        filler.unlink()
    trial.wait_for_full_tolerance()
    trial.carry_out(trial.status(), NODES_LOST, behind=full)
    assert trial.tested[NODES_LOST]


def zoned(new_node, zones, *init):
    cluster = Cluster(new_node, init=init)
    for zone in zones:
        cluster.add("--zone", zone).up()
    cluster.wait_until_settled()
    return cluster


@pytest.mark.long
@pytest.mark.parametrize("zones", [(1, 1, 2, 2, 3), (1, 1, 1, 2, 3)], ids=["even", "uneven"])
def test_each_zone_may_fail_and_status_says_what_that_costs(new_node, zones):
    cluster = zoned(new_node, zones)
    ledger = Ledger(cluster[0], seed=1)
    ledger.write(cluster[0])

    for zone in sorted(set(zones)):
        lost = [node for node, own in zip(cluster, zones, strict=True) if own == zone]
        other = next(node for node in cluster if node not in lost)
        wait_until("all is well", lambda other=other: summary(other)["health"] == "healthy")
        assert summary(other)["zones"]["objects_may_fail"] == {"without_outage": 1, "without_data_loss": 2}
        with killed(lost):
            assert ledger.unreadable(other) == {}
            assert summary(other)["zones"]["objects_may_fail"]["without_outage"] == 0
            ledger.write(other)
            # After a restart it has heard of no lost node, so a load balancer sees its lasting verdict.
            wait_until_ready(other.restart())

    # Three replicas of what the smallest zone holds use three of the five nodes.
    assert "40% of the space stays unused, because zone" in cluster[0].cli("status", check=False).stdout


@pytest.mark.long
@pytest.mark.parametrize(
    ("zones", "replicas", "health"), [((1, 1, 2, 2), 3, "healthy"), ((1, 1, 1, 2, 3), 5, "unprotected")]
)
def test_status_admits_that_a_zone_may_not_fail(new_node, zones, replicas, health):
    cluster = zoned(new_node, zones, "--replicas", replicas)
    ledger, last = Ledger(cluster[0], seed=1), cluster[-1]
    ledger.write(last)

    wait_until(f"the store is {health}", lambda: summary(last)["health"] == health)
    assert "objects survive the loss of no zone without an outage" in last.cli("status", check=False).stdout
    assert ("zone-unprotected" in findings(last)) == (health == "unprotected")
    with killed([node for node, zone in zip(cluster, zones, strict=True) if zone == 1]):
        assert ledger.unreadable(last)


@pytest.mark.long
def test_status_says_that_coded_writes_fail_without_two_nodes(new_cluster):
    first, *others = new_cluster(6, init=("--erasure", "4+2"))
    swift = first.swift()
    swift("PUT", "/coded")

    for node in others[:2]:
        node.kill()
    wait_until("it is said", lambda: "can fail until a node is back" in findings(first).get("too-few-devices", ""))
    assert swift.send("PUT", "/coded/large", data=bytes(400_000)).status_code == 503


@pytest.mark.long
def test_adding_a_policy_is_not_critical(new_node, disk):
    node, _ = standalone(new_node, disk, 6, "--replicas", 1, repair_rate=200_000)
    ledger = Ledger(node, seed=1)
    ledger.write(node)

    verdicts = []
    with ThreadPoolExecutor() as pool:
        adding = pool.submit(node.cli, "cluster", "policy", "add", "cold", "--erasure", "4+2")
        while not adding.done():
            verdicts.append(summary(node))
            assert ledger.unreadable(node) == {}
        adding.result()

    assert any(status["repair"]["backfill"] for status in verdicts)
    assert [status for status in verdicts if status["health"] == "critical"] == []
