"""Disks are wiped, machines come, go and are replaced, under load: nothing is lost and no client that tries
again sees an error."""

import pytest
from conftest import SEED
from load import Load
from machines import wait_for

#: Operations between one change and the next.
SOME = 100


def test_a_wiped_disk_is_filled_again_and_then_another_machine_may_fail(cluster):
    first, second, third, *_ = cluster.machines
    with Load(cluster.machines, SEED) as load:
        load.go_on(SOME * 3)
        second.stop()
        second.kodiak("device", "reset", "d1", "--data", second.data)
        load.go_on(SOME)
        second.up()
        load.go_on(SOME)
        first.wait_until_filled()
        third.kill()
        load.go_on(SOME * 2)
        third.up()
        first.wait_until_filled()


@pytest.mark.machines(3)
def test_a_machine_joins_the_rings_are_cut_finer_and_another_leaves(cluster):
    first, second, third = cluster.machines
    with Load(cluster.machines, SEED) as load:
        load.go_on(SOME * 3)
        fourth = cluster.add_machine(4)
        cluster.join(fourth, 4)
        load.go_on(SOME)
        # Before the new machine is filled. What moves from here on are halves of the partitions that were there.
        power = max(ring["partitions"] for ring in first.status()["rings"]).bit_length() - 1
        first.kodiak("cluster", "increase-part-power", power + 1, "--data", first.data)
        load.go_on(SOME)
        for machine in cluster.machines:
            wait_for(f"{machine.name} goes by the new rings", lambda machine=machine: (
                {ring["partitions"] for ring in machine.status()["rings"]} == {2 ** (power + 1)}
            ))
        first.wait_until_filled()
        first.kodiak("node", "drain", "m2", "--data", first.data)
        load.go_on(SOME)
        first.wait_until_filled()
        assert first.partitions("m2") == 0
        first.kodiak("node", "remove", "m2", "--data", first.data)
        load.go_on(SOME)
        second.kill()
        load.go_on(SOME)


def test_a_lost_machine_is_replaced_and_then_another_may_fail(cluster):
    first, second, third, *_ = cluster.machines
    with Load(cluster.machines, SEED) as load:
        load.go_on(SOME * 3)
        second.kill()
        load.go_on(SOME)
        cluster.join(cluster.add_machine(6), 2, instead_of=second)
        load.go_on(SOME)
        first.wait_until_filled()
        assert "m2" not in first.members() and first.partitions("m6") > 0
        # What it had is on the new one.
        third.kill()
        load.go_on(SOME * 2)
        third.up()
        first.wait_until_filled()


@pytest.mark.machines(3)
def test_the_largest_of_three_machines_may_be_lost(cluster):
    largest = cluster.machines[-1]
    with Load(cluster.machines, SEED) as load:
        load.go_on(SOME)
        for device in ("d1", "d2"):
            largest.kodiak("device", "set-weight", device, 100_000, "--data", largest.data)
        largest.wait_until_filled()
        load.go_on(SOME)
        largest.kill()
        load.go_on(SOME)


@pytest.mark.machines(4)
@pytest.mark.parametrize("how", ["drained", "replaced"])
def test_objects_of_one_replica_outlive_a_machine_that_is_removed_as_soon_as_it_may_be(cluster, how):
    first, *_, last = cluster.machines
    first.kodiak("cluster", "policy", "add", "once", "--replicas", 1, "--default", "--data", first.data)
    first.wait_until_filled()
    with Load(cluster.machines[:-1], SEED) as load:
        load.go_on(SOME * 3)
        if how == "drained":
            first.kodiak("node", "drain", last.name, "--data", first.data)
        else:
            cluster.join(cluster.add_machine(5), 4, instead_of=last)
        wait_for("it is removed", lambda: first.kodiak("node", "remove", last.name, "--data", first.data))
        last.kill()
        load.go_on(SOME)
