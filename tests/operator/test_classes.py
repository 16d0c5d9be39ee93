"""Device classes: where data goes, how it moves, what is refused, and whether `kodiak status` is right about them."""

import contextlib
import json
import os
import random
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from framework import FREE_PORT, run, wait_until
from framework.prediction import (
    CLASSES,
    DISKS_DOWN,
    DISKS_LOST,
    FAST,
    REPLICAS,
    STALLED,
    Disk,
    Trial,
    destroy,
    killed,
    pulled,
)
from framework.workloads import Ledger
from mixed_disks import SET, Machine, holders, refusal
from stores import findings, summary

SEPARATE = (*SET, "--metadata=ssd", "--policy=Policy-0=hdd")
long = pytest.mark.long


def classes(status):
    return {it["name"]: it for it in status["classes"]}


def listing(node):
    return json.loads(node.cli("cluster", "class", "list", "--json").stdout)


def ledger_in(node, policy):
    node.swift()("PUT", f"/{policy}", headers={"X-Storage-Policy": policy})
    return Ledger(node, seed=policy, container=policy)


def holders_of(disks, ledger):
    # A fragment holds only a part of an object.
    body = max(ledger.objects.values(), key=len)
    samples = [body[:32], body[-32:], *(it[:32] for it in ledger.objects.values() if len(it) <= 100)]
    return {disk for sample in samples for disk in holders(disks, sample)}


def ring_files(node):
    return {file.name: file.read_bytes() for file in node.folder.glob("rings/*.ring")}


def test_the_first_start_keeps_metadata_on_ssds_and_objects_on_the_rest(new_node, disk):
    machine = Machine(new_node(), disk, ssds=3, hdds=3)
    node = machine.up(*machine.classes)
    assert "bulk (erasure code 2+1 on hdd) survives the loss of any 1 disk" in node.log_text()
    fast, bulk = ledger_in(node, "fast"), Ledger(node, seed=1)
    fast.write(node)
    bulk.write(node)
    assert holders_of(machine.disks, fast) == set(machine.ssds)
    assert holders_of(machine.disks, bulk) == set(machine.hdds)

    status = classes(summary(node))
    assert {name: it["space"]["size_bytes"] >> 20 for name, it in status.items()} == {"ssd": 600, "hdd": 1200}
    metric = f'kodiak_class_size_bytes{{class="ssd"}} {600 << 20}'
    wait_until("the class has metrics", lambda: metric in node.health("/metrics").text)

    # The SSDs take no handoffs.
    with pulled(machine.hdds[:1]):
        bulk.write(node)
        assert not any(holders(machine.ssds, it[:32]) for it in bulk.objects.values())

        with pulled(machine.hdds[1:]):
            fast.write(node)
            assert fast.unreadable(node) == {}
            assert node.swift()("GET", "/ledger").text.split() == sorted(bulk.objects)
            status = classes(summary(node))
            assert (DISKS_DOWN.count(status["ssd"]), status["hdd"]["devices"]["up"]) == (1, 0)


@long
def test_the_capacity_of_a_class_without_working_devices_is_unknown(new_node, disk):
    machine = Machine(new_node(), disk, ssds=3, hdds=3)
    node = machine.up(*machine.classes)

    def measured():
        return sorted(re.findall(r'^kodiak_class_\w+\{class="(\w+)"', node.health("/metrics").text, re.MULTILINE))

    wait_until("both classes have metrics", lambda: measured() == ["hdd", "hdd", "ssd", "ssd"])
    with pulled(machine.hdds):
        status = summary(node)
        assert [name for name, it in classes(status).items() if "space" in it] == ["ssd"]
        assert [it["name"] for it in status["policies"] if "usable_bytes" in it] == ["fast"]
        text = node.cli("status", check=False).stdout
        assert "0 of 3 devices up, capacity unknown." in text
        assert re.search(r"bulk .* Usable capacity: unknown\.", text)
        wait_until("only the SSDs have metrics", lambda: measured() == ["ssd", "ssd"])


@pytest.mark.parametrize(
    ("ssds", "hdds", "down", "lost", "words"),
    [
        (2, 3, 0, 1, "(erasure code 2+1 on hdd) has an outage if a disk with several indexes fails. While"),
        pytest.param(3, 6, 1, 2, "(erasure code 4+2 on hdd) survives the loss of any 1 disk, but", marks=long),
    ],
)
def test_a_disk_with_several_indexes_counts_for_outages_only(new_node, disk, ssds, hdds, down, lost, words):
    machine = Machine(new_node(), disk, ssds=ssds, hdds=hdds)
    node = machine.up(*machine.classes)

    assert words in node.log_text()
    assert words in node.cli("status").stdout
    status = summary(node)
    assert status["policies"][0]["survives"]["disks"] == down
    for scope in status, classes(status)["hdd"]:
        assert (DISKS_DOWN.count(scope), DISKS_LOST.count(scope)) == (down, lost)


def test_two_folders_on_one_ssd_get_no_larger_share_of_the_indexes(new_node, disk):
    machine = Machine(new_node(), disk, ssds=2, hdds=4)
    second = machine.ssds[0].mount / "second"
    second.mkdir()
    machine.devices.insert(1, f"--device={second}")
    machine.up(*machine.classes)

    assert [len(list(it.mount.rglob("CURRENT"))) for it in machine.ssds] == [2, 2]


@long
def test_too_few_disks_of_a_class(new_node, disk):
    machine = Machine(new_node("few-ssds"), disk, ssds=2, hdds=3)
    node = machine.up(*machine.classes)
    assert "metadata needs 3 SSDs, and this node has 2" in node.log_text()
    assert [len(list(it.path.rglob("CURRENT"))) for it in machine.disks] == [2, 1, 0, 0, 0]
    new = Disk(node, "new", disk("new", 200))
    assert "It gets no data" in node.cli("device", "add", new.name, new.path, "--class=ssd").stdout
    assert "no policy uses its class ssd" in findings(node)["device-unused"]
    assert "2 devices of class ssd" in refusal(node, "cluster", "policy", "add", "x", "--replicas=2", "--class=ssd")
    node.cli("cluster", "policy", "add", "scratch", "--replicas=1", "--class=ssd")
    scratch = ledger_in(node, "scratch")
    scratch.write(node)
    assert holders_of([*machine.disks, new], scratch) == {new}
    node.stop()
    assert "no effect" not in machine.up(*machine.classes, "--erasure=2+1").log_text()

    machine = Machine(new_node("few-hdds"), disk, ssds=3, hdds=1)
    for options, problem in [
        (machine.classes[1:], "does not report the kind"),
        (["--class=/nowhere=ssd"], "matches no --device"),
        ([f"--class={machine.ssds[0].mount}=any"], "invalid class"),
    ]:
        assert problem in refusal(machine.node, "up", "--listen=127.0.0.1:0", *machine.devices, *options)
    assert "Policy-0 (erasure code 3+1) survives" in machine.up(*machine.classes).log_text()


@long
def test_the_kernel_tells_the_classes(new_node, root):
    with contextlib.ExitStack() as cleanup:
        mounts = [root / f"disk{number}" for number in range(4)]
        for mount, rotates in zip(mounts, "0011", strict=True):
            run("mkfs.ext4", "-q", mount.with_suffix(".img"), "200M")
            if run("mount", "--mkdir", "-o", "loop", mount.with_suffix(".img"), mount, check=False).returncode:
                pytest.skip("cannot mount a loop device")
            cleanup.callback(run, "umount", "--lazy", mount)
            loop = Path(run("findmnt", "-no", "SOURCE", mount).stdout.strip()).name
            flag = Path(f"/sys/block/{loop}/queue/rotational")
            cleanup.callback(flag.write_text, flag.read_text())
            flag.write_text(rotates)

        node = new_node().up("--services", "none", "--replicas", 2, "--device", *mounts)

        assert [it["class"] for it in listing(node)["devices"]] == ["ssd", "ssd", "hdd", "hdd"]
        assert listing(node)["metadata"] == "ssd"


@long
@pytest.mark.parametrize("protection", ["--replicas=1", "--replicas=3", "--erasure=2+1"])
def test_a_store_moves_to_its_classes_under_load_and_through_a_crash(new_node, disk, protection):
    machine = Machine(new_node(), disk, ssds=3, hdds=3)
    node = machine.up(protection).configure("storage.repair", rate=STALLED).restart()
    old, busy = Ledger(node, seed=1), Ledger(node, seed=2, container="busy")
    old.write(node)
    before = ring_files(node)
    node.cli(*SEPARATE, *machine.assignments, "--dry-run")
    assert ring_files(node) == before
    assert "classes" not in summary(node)

    with ThreadPoolExecutor() as pool:
        command = pool.submit(node.cli, *SEPARATE, *machine.assignments, check=False)
        try:
            wait_until("the move has begun", lambda: listing(node)["policies"][0]["class"] == "hdd")
            busy.write(node)
            assert summary(node)["health"] == "degraded"
        finally:
            node.kill()
        assert command.result().returncode == 1
    node.configure("storage.repair", rate=FAST).up()

    def has_moved():
        assert old.unreadable(node) == busy.unreadable(node) == {}
        busy.write(node)
        return node.cli("cluster", "watch", "--timeout", 1, check=False).returncode == 0

    wait_until("the move has ended without its command", has_moved)
    assert all(holders(machine.hdds, body[:32]) for body in old.objects.values())
    with pulled(machine.hdds):
        assert node.swift()("GET", "/ledger").text.split() == sorted(old.objects)
        assert old.unreadable(node).keys() >= old.objects.keys()

    node.cli("cluster", "watch")
    node.cli("cluster", "class", "clear")
    assert {content[8] for content in ring_files(node).values()} == {1}, "the format that 0.3.0 reads"
    assert old.unreadable(node) == busy.unreadable(node) == {}


def test_a_change_is_refused_if_it_does_not_fit_or_survives_less(new_node, disk):
    machine = Machine(new_node(), disk, ssds=3, hdds=3, ssd_mib=64)
    node = machine.up("--replicas=3")
    swift = node.swift()
    swift("PUT", "/large")
    for number in range(60):
        swift("PUT", f"/large/{number}", data=random.Random(number).randbytes(1 << 20))
    before = ring_files(node)

    for options, problem in [
        (["--policy=Policy-0=ssd"], "would not fit"),
        (["--metadata=nvme"], "needs 3 devices of class nvme, but would have 0"),
        (["--policy=gold=ssd"], "there is no policy"),
        (["--device=d9=ssd"], "there is no device d9"),
        (["--metadata=SSD"], "invalid class"),
    ]:
        assert problem in refusal(node, *SET, *machine.assignments, *options)
    assert "Add --device local/d1=CLASS" in refusal(node, *SEPARATE)
    assert ring_files(node) == before
    node.cli(*SEPARATE, *machine.assignments)

    assert "another device of class ssd" in refusal(node, "device", "remove", "d1")
    shared = disk("shared", 400)
    assert "--class" in refusal(node, "device", "add", "a", shared / "a")
    for name in "abc":
        node.cli("device", "add", name, shared / name, "--class=nvme")
    assert "1 disk without an outage, and would then survive 0" in refusal(node, *SET, "--metadata=nvme", "--force")


@long
def test_classes_outlast_a_new_disk_a_recovery_and_a_conversion(new_node, disk, root):
    machine = Machine(new_node(), disk, ssds=3, hdds=3)
    node = machine.up(*machine.classes)
    secret = {"KODIAK_PASSPHRASE": "correct horse"}
    node.cli("recovery", "create", root / "kit", **secret)
    fast = ledger_in(node, "fast")
    fast.write(node)

    new = Disk(node, "d7", disk("new", 200))
    node.cli("device", "replace", "d1", new.path)
    disks = [*machine.disks[1:], new]
    node.kill()
    shutil.rmtree(node.folder)
    node.cli("recovery", "restore", root / "kit", *(it.path for it in disks), **secret)
    node.up().stop()
    node.cli("cluster", "convert", "--cluster-listen", "127.0.0.1:0")
    node.up().cli("cluster", "watch")

    assert fast.unreadable(node) == {}
    fast.write(node)
    assert holders_of(disks, fast) == {*machine.ssds[1:], new}


@long
def test_a_cluster_moves_under_load_and_replaces_a_lost_node(new_node, disk):
    trial = Trial(new_node, disk, REPLICAS)
    first, second, third = trial.cluster
    trial.ledger.write(first)
    assert "no device has" in refusal(first, "cluster", "policy", "add", "fast", "--replicas=3", "--class=ssd")
    lopsided = [f"--device={it.node.name}/{it.name}={'hdd' if it.node is third else 'ssd'}" for it in trial.disks]
    assert "1 node without an outage, and would then survive 0" in refusal(first, *SET, *lopsided, "--metadata=ssd")

    busy = Ledger(first, seed=2, container="busy")
    with ThreadPoolExecutor() as pool:
        move = pool.submit(trial.separate_classes)
        while not move.done():
            busy.write(second)
            assert trial.ledger.unreadable(third) == busy.unreadable(third) == {}
        move.result()
    first.cli("cluster", "policy", "add", "fast", "--replicas=3", "--class=ssd")
    trial.cluster.wait_until_settled()
    fast = ledger_in(first, "fast")
    fast.write(first)

    third.kill()
    ssd, hdd = disk("n4-d1", 512), disk("n4-d2", 512)
    fourth = trial.cluster.add("--device", ssd / "device", hdd / "device", f"--class={ssd}=ssd", f"--class={hdd}=hdd")
    first.cli("node", "replace", "n3", "n4")
    fourth.up()
    trial.cluster.wait_until_settled()
    disks = [Disk(fourth, "d1", ssd), Disk(fourth, "d2", hdd)]
    assert (holders_of(disks, fast), holders_of(disks, trial.ledger)) == ({disks[0]}, {disks[1]})

    fourth.cli("device", "add", "d3", disk("n4-d3", 512), "--class=ssd")
    assert listing(fourth)["devices"][-1] == {"node": "n4", "name": "d3", "class": "ssd", "proposed": "ssd"}


@long
def test_cluster_start_takes_the_classes_of_its_devices(new_node, disk):
    machines = [Machine(new_node(f"n{number}"), disk, ssds=1, hdds=1) for number in (1, 2, 3)]
    # The peers share their ports, so each needs a loopback address of its own.
    network = f"127.{1 + os.getpid() // 256 % 250}.{os.getpid() % 256}"
    addresses = {it.node.name: f"{network}.11{number}" for number, it in enumerate(machines)}
    secret = {"KODIAK_CLUSTER_SECRET": random.Random(1).randbytes(20).hex()}

    def start(machine):
        name = machine.node.name
        peers = [f"--peer={peer}={address}" for peer, address in addresses.items()]
        own = [f"--node={name}", f"--address={addresses[name]}", f"--listen={FREE_PORT}", f"--metrics={FREE_PORT}"]
        return "cluster", "start", *own, *peers, *machine.devices

    refused = machines[1].node.cli(*start(machines[1]), "--class=/nowhere=ssd", check=False, **secret)
    assert "matches no --device" in refused.stderr

    for machine in machines:
        machine.node.spawn(*start(machine), *machine.classes, "--data", machine.node.folder, **secret)
    for node in (it.node for it in machines):
        wait_until("the node serves", (node.folder / "endpoints.json").exists)
        wait_until("the node is ready", lambda node=node: node.health("/readyz").ok)
    first = machines[0].node
    first.cli("cluster", "watch")
    first.cli(*SEPARATE)

    assert [it["class"] for it in listing(first)["devices"]] == ["ssd", "hdd"] * 3


@long
def test_what_may_fail_in_each_class_may_fail(new_node, disk):
    trial = Trial(new_node, disk, CLASSES)
    first = trial.cluster[0]
    ssds, hdds = trial.disks[0::2], trial.disks[1::2]

    # After a crash, the listings need no log of a hard disk.
    trial.ledger.write(first)
    with killed(trial.cluster.nodes):
        for hdd in hdds:
            hdd.pull()
    wait_until("the listing is served", lambda: "the listing" not in trial.ledger.unreadable(first), timeout=20)
    for hdd in hdds:
        hdd.put_back()
    trial.restart_all(repair_rate=STALLED)

    with pulled(hdds[2:]):
        trial.ledger.write(first)
        status = classes(trial.status())
        assert (DISKS_DOWN.count(status["ssd"]), DISKS_DOWN.count(status["hdd"])) == (1, 0)
        with pulled(ssds[:1]):
            trial.assert_readable("an SSD may fail")
    status = classes(trial.status())
    assert (DISKS_LOST.count(status["ssd"]), DISKS_LOST.count(status["hdd"])) == (2, 1)

    trial.restart_all(repair_rate=FAST)
    for name, disks in ("ssd", ssds), ("hdd", hdds):
        trial.wait_for_full_tolerance()
        assert DISKS_LOST.count(classes(trial.status())[name]) == 2
        destroy(disks[:2])
        trial.cluster.wait_until_settled()
        trial.assert_nothing_lost(f"two disks of class {name} may be lost")
