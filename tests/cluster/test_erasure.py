"""4+2 on fewer nodes than fragments, under load."""

import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest
from conftest import SEED
from load import Load
from machines import wait_for

SOME = 60


def restart_with_faults(machine, folder):
    library, source = folder / "faults.so", Path(__file__).parent.parent / "operator/faults.c"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
    machine.stop()
    machine.environment = {"LD_PRELOAD": str(library), "FAULTS": str(folder)}
    machine.up()


@contextmanager
def killed(machine):
    machine.kill()
    yield
    machine.up()


@contextmanager
def paused(machine):
    machine.pause()
    yield
    machine.resume()


def hang_lose_replace_and_add_disks(cluster, load):
    machine, switch = cluster.machines[0], cluster.folder / "hang"
    load.go_on(SOME)
    switch.symlink_to(machine.data / "d1")
    load.go_on(SOME)
    switch.unlink()
    (machine.data / "d2").rename(cluster.folder / "dead")
    load.go_on(SOME)
    wait_for("the disk is replaced", lambda: machine.kodiak("device", "replace", "d2", "--data", machine.data))
    load.go_on(SOME)
    machine.wait_until_filled()
    machine.kodiak("device", "add", "added", machine.data / "added", "--data", machine.data)
    load.go_on(SOME)
    machine.wait_until_filled()


@pytest.mark.machines(1, devices=6, erasure="4+2")
def test_one_node_with_six_disks_outlives_disk_faults_and_grows_to_three(cluster):
    [first] = cluster.machines
    restart_with_faults(first, cluster.folder)
    with Load(cluster.machines, SEED) as load:
        hang_lose_replace_and_add_disks(cluster, load)
        for number in 2, 3:
            cluster.join(cluster.add_machine(number), number)
            load.go_on(SOME)
        wait_for("the fragments have spread", first.is_filled, 600)
    assert "survives the loss of any 2 disks or any 1 node" in first.kodiak("status", "--data", first.data, check=False)


@pytest.mark.machines(3, devices=4, erasure="4+2")
def test_three_nodes_with_four_disks_outlive_disk_faults(cluster):
    restart_with_faults(cluster.machines[0], cluster.folder)
    with Load(cluster.machines, SEED) as load:
        hang_lose_replace_and_add_disks(cluster, load)
        cluster.machines[1].kill()
        load.go_on(SOME)


@pytest.mark.machines(3, devices=4, erasure="4+2")
def test_three_nodes_with_four_disks_outlive_node_faults(cluster):
    """Two nodes cannot store 4+2 so that either suffices, so the operator waits for the repair between outages."""
    with Load(cluster.machines, SEED) as load:
        for outage in killed, paused, lambda machine: machine.cut_off():
            for machine in cluster.machines:
                load.go_on(SOME)
                with outage(machine):
                    load.go_on(SOME)
                machine.kodiak("cluster", "watch", "--timeout", 100, "--data", machine.data)
