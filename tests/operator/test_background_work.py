"""Each job that copies data leaves space to clients, waits instead of repeating itself, and holds up no other."""

import json
import random
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import pytest
from framework import wait_until
from framework.prediction import Disk, pulled
from mixed_disks import Machine
from sites import B, Site, rules
from stores import assert_stored, findings
from test_layout_space import MIB, WIDE, store
from test_moves import LARGE, MOVE, add_rule, classes, report

long = pytest.mark.long
TO_COLD = [{"Days": 0, "StorageClass": "COLD"}]


@pytest.fixture
def site(new_node):
    """Like the site of test_moves.py, but it copies only 64 KiB a second."""
    site = Site(new_node().up("--services", "none", "--devices", 3, "--replicas", 3))
    site.node.configure("proxy.lifecycle", day=2).configure("storage.repair", rate=64 << 10)
    site.start().run("cluster policy add cold --erasure 2+1")
    return site


def written_bytes(node):
    return int(re.search(r"wchar: (\d+)", Path(f"/proc/{node.process.pid}/io").read_text())[1])


def assert_clients_can_write(node, container):
    swift = node.swift()
    for number in range(10):
        swift("PUT", f"/{container}/new{number}", data=random.Random(number).randbytes(300_000))


def test_a_move_is_paused_and_resumed_across_a_crash(site):
    site.create()
    site.put("large", random.Random(1).randbytes(9 << 20))
    assert "is not moving" in site.fails("bucket move data --pause")

    site.run("bucket move data --to cold --detach")
    assert "0% done, paused" in site.run("bucket move data --pause")
    for option in "--dry-run", "--rate=1GiB", "--detach", "--force":
        assert "cannot be used with" in site.fails(f"bucket move data --resume {option}")
        assert "cannot be used with" in site.fails(f"bucket move data --pause {option}")
    site.put("new", LARGE)
    site.kill()
    site.node.configure("storage.repair", rate=1 << 30).up()

    # The other bucket's move shows that the node has looked for its work.
    site.create("other")
    site.s3.put_object(Bucket="other", Key="large", Body=LARGE)
    site.run("bucket move other --to cold")
    assert "is moving to cold: 0% done, paused" in site.node.cli("status", check=False).stdout
    assert classes(site) == {"large": ["STANDARD"], "new": ["COLD"]}

    assert not json.loads(site.run("bucket move data --resume --json"))[0]["paused"]
    wait_until("the move has ended", lambda: report(site.node)["finished"])
    assert classes(site) == {"large": ["COLD"], "new": ["COLD"]}


@long
def test_a_long_transition_holds_up_no_expiry_and_no_other_bucket(site):
    site.node.configure("storage.repair", rate=512 << 10)
    site.start().create()
    site.put("large", bytes(200 << 20))
    site.put("old/first", b"soon gone")
    transition = {"ID": "move", "Status": "Enabled", "Filter": {}, "Transitions": TO_COLD}
    expiry = {"ID": "end", "Status": "Enabled", "Filter": {"Prefix": "old/"}, "Expiration": {"Days": 1}}
    site.s3.put_bucket_lifecycle_configuration(**B, LifecycleConfiguration={"Rules": [transition, expiry]})

    def keys():
        return [it["Key"] for it in site.s3.list_objects_v2(**B)["Contents"]]

    for key in "old/second", "old/third":
        site.put(key, b"soon gone")
        wait_until("it has expired", lambda: keys() == ["large"])

    other = {"Bucket": "other", "Key": "small"}
    site.create("other")
    site.s3.put_object(**other, Body=LARGE)
    site.s3.put_bucket_lifecycle_configuration(Bucket="other", LifecycleConfiguration={"Rules": [transition]})
    wait_until("it has moved", lambda: site.s3.head_object(**other).get("StorageClass") == "COLD", timeout=240)
    assert classes(site) == {"large": ["STANDARD"]}


@long
@pytest.mark.parametrize("job", ["move", "transition"])
def test_a_copy_between_policies_leaves_space_for_clients(new_node, disk, job):
    machine = Machine(new_node(), disk, ssds=3, hdds=3, ssd_mib=128)
    node = machine.up(*machine.classes).configure("proxy.lifecycle", day=2).restart()
    objects = store(node, 120, container="data")
    node.swift()("PUT", "/hot", headers={"X-Storage-Policy": "fast"})

    if job == "move":
        node.cli(*MOVE, "data", "--to=fast", "--force", "--detach")
    else:
        rule = {"Status": "Enabled", "Filter": {}, "Transitions": [{"Days": 0, "StorageClass": "FAST"}]}
        node.s3().put_bucket_lifecycle_configuration(**B, LifecycleConfiguration={"Rules": [rule]})
    wait_until("the job waits", lambda: "insufficient storage" in findings(node).get("move-failing", ""))

    assert_clients_can_write(node, "hot")
    assert_stored(node, objects)


@long
@pytest.mark.parametrize("job", ["import", "replication"])
def test_a_transfer_leaves_space_for_the_clients_of_its_target(new_node, disk, job):
    source = Site(new_node("source").up("--services", "none"))
    target = Site(new_node("target").up("--services", "none", "--device", disk("small", 96)))
    if job == "import":
        target.connect(source.start())
    else:
        source.connect(target.start())
        target.create(versioned=True)
    target.create("hot")
    source.create(versioned=True)
    if job == "replication":
        source.replicate()
    for number in range(100):
        source.put(f"key{number}", random.Random(number).randbytes(MIB))
    if job == "import":
        target.run("import start far/data --detach")

    runner = target if job == "import" else source
    wait_until("the job waits", lambda: "transfer-failing" in findings(runner.node), timeout=180)
    assert_clients_can_write(target.node, "hot")


@long
@pytest.mark.parametrize("job", ["move", "transition"])
def test_a_copy_between_policies_waits_for_a_dead_disk(new_node, disk, job):
    node = new_node()
    disks = [Disk(node, f"d{number}", disk(f"disk{number}", 256)) for number in range(1, 7)]
    site = Site(node.up("--services", "none", "--erasure=2+1", "--device", *(it.path for it in disks)))
    node.configure("proxy.lifecycle", day=2)
    site.start().run("cluster policy add cold --erasure 4+2")
    objects = store(node, 30, container="data")

    with pulled(disks[:1]):
        before = written_bytes(node)
        if job == "move":
            node.cli(*MOVE, "data", "--to=cold", "--force", "--detach")
            wait_until("the move has tried three times", lambda: report(node)["pass"] > 3)
            assert ": 0% done, paused" in site.run("bucket move data --pause")
            node.cli(*MOVE, "data", "--resume", check=False)
        else:
            add_rule(site, Transitions=TO_COLD)
        wait_until("the cause is named", lambda: "device d1" in findings(node).get("move-failing", ""))
        assert written_bytes(node) - before < 5 * MIB

    wait_until("all has moved", lambda: all(it == ["COLD"] for it in classes(site).values()), retry_on=AssertionError)
    assert_stored(node, objects)


def connect_for(job, source, target):
    """Returns the site that runs the job."""
    runner, other = (target, source) if job == "import" else (source, target)
    runner.connect(other.start())
    return runner


def start_transfer(job, source, target, bucket, objects):
    source.create(bucket, versioned=True)
    if job == "replication":
        target.node.swift()("PUT", f"/{bucket}")
        target.s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
        destination = {"Destination": {"Bucket": f"arn:aws:s3:::{bucket}"}}
        source.s3.put_bucket_replication(Bucket=bucket, ReplicationConfiguration=rules(destination))
    for key, content in objects.items():
        source.put(key, content, Bucket=bucket)
    if job == "import":
        target.run(f"import start far/{bucket} --detach")


def wait_until_arrived(target, bucket, objects):
    wait_until(f"{bucket} has arrived", lambda: target.names(Bucket=bucket) == sorted(objects), timeout=180)
    assert {key: target.get(key, Bucket=bucket) for key in objects} == objects


@long
@pytest.mark.parametrize("job", ["import", "replication"])
def test_a_transfer_waits_for_dead_disks_and_holds_up_no_other_bucket(new_node, disk, job):
    node = new_node("target")
    disks = [Disk(node, f"d{number}", disk(f"disk{number}", 256)) for number in range(1, 7)]
    target = Site(node.up("--services", "none", "--replicas=5", "--device", *(it.path for it in disks)))
    source = Site(new_node("source").up("--services", "none"))
    runner = connect_for(job, source, target)
    target.run("cluster policy add cold --erasure 4+2")
    node.swift()("PUT", "/data", headers={"X-Storage-Policy": "cold"})
    objects = {f"key{number}": random.Random(number).randbytes(4 * MIB) for number in range(10)}

    # Five replicas take writes without these disks, and 4+2 does not.
    with pulled(disks[:2]):
        before = written_bytes(node)
        start_transfer(job, source, target, "data", objects)
        wait_until("the job waits", lambda: "transfer-failing" in findings(runner.node), timeout=180)
        start_transfer(job, source, target, "other", {"small": b"arrives"})
        wait_until_arrived(target, "other", {"small": b"arrives"})
        assert written_bytes(node) - before < 5 * MIB

    wait_until_arrived(target, "data", objects)


def failures_during(nodes, change):
    """The responses that were errors, while four clients wrote, read, listed and deleted beside `change`."""
    done = Event()

    def work(number):
        swift, failures, rounds = nodes[number % len(nodes)].swift(), [], 0
        while not done.is_set():
            rounds += 1
            path = f"/kept/{number}-{rounds % 50}"
            steps = [("PUT", path, bytes(1000)), ("GET", path, None), ("GET", "/kept?limit=1", None)]
            for method, target, data in steps + [("DELETE", path, None)] * (rounds % 3 == 0):
                response = swift.send(method, target, data=data)
                failures += [] if response.ok else [f"{method} {response.status_code} {response.text}"]
        assert rounds > 1
        return failures

    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(work, number) for number in range(4)]
        try:
            change()
        finally:
            done.set()
        return [failure for client in clients for failure in client.result()]


@long
@pytest.mark.parametrize("protection", ["--replicas=3", "--erasure=2+1"])
@pytest.mark.parametrize("size", [1, 3], ids=["standalone", "cluster"])
def test_raising_records_fails_no_request(new_node, new_cluster, size, protection):
    if size == 1:
        nodes = [new_node().up("--services", "none", "--devices", 6, protection)]
    else:
        nodes = new_cluster(3, devices=2, init=[protection]).nodes
    store(nodes[0], 300, size=10_000)

    def raise_records():
        nodes[0].cli(*WIDE)
        nodes[0].cli("cluster", "watch")

    assert failures_during(nodes, raise_records) == []
    assert "records in 5 replicas" in nodes[0].cli("status", check=False).stdout
