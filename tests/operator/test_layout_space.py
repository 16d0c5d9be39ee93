"""A change of layout is refused if it does not fit on some device, and can be taken back if it runs out of space."""

import random
import re
import shlex
import shutil

import pytest
from framework import FREE_PORT, Cluster, wait_until
from stores import advice, assert_stored, refusal

MIB = 1 << 20
WIDE = ("cluster", "policy", "add", "wide", "--erasure", "4+2")
FIVE = ("cluster", "policy", "add", "five", "--replicas", 5)
SHORTAGE = r"would not fit: device (\w+) of node (\w+) needs about [\d.]+ MiB, and has [\d.]+ MiB free.* Add devices"


def store(node, count, size=MIB, container="kept"):
    swift = node.swift()
    swift("PUT", f"/{container}")
    objects = {f"/{container}/{number}": random.Random(number).randbytes(size) for number in range(count)}
    for path, content in objects.items():
        swift("PUT", path, data=content)
    return objects


def standalone(node, disk, sizes, replicas):
    disks = [disk(f"disk{number}", size) for number, size in enumerate(sizes)]
    return node.up("--services", "none", "--replicas", replicas, "--device", *disks)


def short_device(node, *command):
    """The device and the node that the refusal names."""
    said = refusal(node, *command)
    found = re.search(SHORTAGE, said)
    assert found, said
    return found.groups()


def ring_files(node):
    return {path.name: path.read_bytes() for path in node.folder.glob("rings/*.ring")}


def test_more_replicas_are_refused_if_only_the_total_would_fit(new_node, disk):
    node = standalone(new_node(), disk, [300, 300, 64, 64, 64, 64], replicas=3)
    objects = store(node, 70)
    before = ring_files(node)

    for command in FIVE, ("cluster", "set-replicas", 5):
        assert short_device(node, *command)[0] in {"d3", "d4", "d5", "d6"}

    assert ring_files(node) == before
    assert_stored(node, objects | store(node, 5, container="later"))


@pytest.mark.long
def test_a_device_is_not_removed_if_one_other_cannot_take_its_share(new_node, disk):
    node = standalone(new_node(), disk, [400, 400, 400, 64], replicas=3)
    objects = store(node, 60)
    before = ring_files(node)

    assert short_device(node, "device", "remove", "d1") == ("d4", "local")
    assert short_device(node, "device", "remove", "d1", "--force") == ("d4", "local")
    assert ring_files(node) == before

    node.cli("device", "remove", "d4")
    assert_stored(node, objects)


@pytest.mark.long
def test_records_are_not_raised_if_the_small_objects_would_not_fit(new_node, disk):
    node = standalone(new_node(), disk, [300, 300, 64, 64, 64, 64], replicas=3)
    store(node, 280, size=250_000)

    short_device(node, *WIDE)
    short_device(node, "cluster", "set-replicas", 5, "--records", "--policy", "Policy-0")


@pytest.mark.long
def test_a_cluster_checks_the_devices_of_every_node(new_node, disk):
    cluster = Cluster(new_node)
    for number, size in enumerate([400, 400, 400, 64]):
        cluster.add("--device", disk(f"disk{number}", size)).up()
    cluster.wait_until_settled()
    first, _, third, small = cluster
    objects = store(first, 60)
    before = first.status()["epoch"]

    for command in [
        ("cluster", "set-replicas", 4),
        FIVE,
        ("node", "drain", "n2"),
        ("device", "remove", "d1"),
        ("device", "set-weight", "d1", 100, "--node", "n4"),
    ]:
        assert short_device(first, *command) == ("d1", "n4"), command

    third.kill()
    assert short_device(first, "node", "remove", "n3", "--force") == ("d1", "n4")
    assert first.status()["epoch"] == before
    third.up()

    small.kill()
    assert "does not report its free space" in refusal(first, "cluster", "set-replicas", 4)
    small.up()

    first.cli("node", "drain", "n4")
    cluster.wait_until_settled()
    assert_stored(first, objects)


@pytest.mark.long
def test_a_new_device_that_is_too_small_for_its_share_gets_a_warning(new_node, disk):
    node = standalone(new_node("alone"), disk, [100], replicas=1)
    store(node, 70)
    # The reserve takes most of this disk, but its weight is its whole size.
    assert "too small" in node.cli("device", "add", "tiny", disk("tiny", 17)).stderr

    cluster = Cluster(new_node)
    first = cluster.add("--device", disk("first", 300)).up()
    store(first, 60)
    assert "too small" not in first.cli("device", "add", "spare", disk("spare", 100)).stderr
    cluster.wait_until_settled()

    # With three replicas, the third device gets a copy of everything.
    options = ("--node", "n2", "--device", disk("small", 48), "--listen", FREE_PORT, "--cluster-listen", FREE_PORT)
    joined = new_node("n2").cli("cluster", "join", *options, KODIAK_TOKEN=first.join_token())
    assert "device d1 is too small" in joined.stderr


def take_back(node, *command):
    """Runs a command that fills a device, and returns the one that its error names."""
    done = node.cli(*command, check=False)
    assert done.returncode and "too full for its share" in done.stderr, done
    return shlex.split(re.search(r"take the change back.*`kodiak (.*?)( --data .*)?`", done.stderr)[1])


def wait_for_space(node):
    node.cli("cluster", "watch")
    wait_until("no device is full", lambda: "full" not in advice(node))


@pytest.mark.long
@pytest.mark.parametrize(
    ("sizes", "replicas", "command"),
    [([300, 300, 64, 64, 64, 64], 3, FIVE), ([300, 64], 1, ("cluster", "set-replicas", 2))],
    ids=["from 3 to 5", "from 1 to 2"],
)
def test_a_raise_that_fills_a_device_is_taken_back_after_a_crash(new_node, disk, sizes, replicas, command):
    node = standalone(new_node(), disk, sizes, replicas)
    objects = store(node, 90)
    before = ring_files(node)

    undo = take_back(node, *command, "--force")
    node.kill()
    node.up()
    wait_until("status names the command", lambda: "kodiak cluster undo" in advice(node))
    node.cli(*undo)

    assert ring_files(node) == before
    wait_for_space(node)
    objects |= store(node, 10, size=300_000, container="later")
    assert "no unfinished" in refusal(node, *undo)
    node.kill()
    assert_stored(node.up(), objects)
    node.cli("check", "--deep")


@pytest.mark.long
def test_writes_that_two_remaining_replicas_have_missed_are_never_reported_absent(new_node, disk, root):
    node = standalone(new_node(), disk, [128] * 5, replicas=3)
    objects = store(node, 30)
    fillers = [root / name / "filler" for name in ("disk3", "disk4")]
    for filler in fillers:
        filler.write_bytes(bytes(shutil.disk_usage(filler.parent).free - 18 * MIB))
    undo = take_back(node, "cluster", "set-replicas", 5, "--force")

    # Only the three devices with space accept these, and only where all three have their vote.
    swift = node.swift()
    missed = {}

    def write_some():
        # Each store places the names differently, and about a third of them cannot be written.
        for number in range(200):
            content = random.Random(number).randbytes(200_000)
            if f"/kept/new{number}" not in missed and swift.send("PUT", f"/kept/new{number}", data=content).ok:
                missed[f"/kept/new{number}"] = content
        # The full devices take the first writes into space that they have preallocated.
        logs = [path.read_bytes() for filler in fillers for path in filler.parent.rglob("*.vol")]
        return sum(all(content[:16] not in log for log in logs) for content in missed.values()) >= 45

    wait_until("enough writes are acknowledged", write_some)
    # Repair must not hide the differences once the space returns.
    swift = node.configure("storage.repair", rate=1).restart().swift()
    node.cli(*undo)

    responses = {path: swift.send("GET", path) for path in missed}
    assert [path for path, it in responses.items() if it.status_code != 503 and it.content != missed[path]] == []
    assert any(it.status_code == 503 for it in responses.values()), "no partition had two full replicas"

    for filler in fillers:
        filler.unlink()
    node.configure("storage.repair", rate=1 << 30).restart()
    wait_for_space(node)
    node.kill()
    swift = node.up().swift()
    assert [path for path, content in (objects | missed).items() if swift("GET", path).content != content] == []


@pytest.mark.long
def test_a_removal_that_fills_another_device_is_taken_back(new_node, disk):
    node = standalone(new_node(), disk, [400, 400, 400, 64], replicas=3)
    objects = store(node, 60)
    before = ring_files(node)

    node.cli(*take_back(node, "device", "remove", "d1", "--no-space-check"))

    assert ring_files(node) == before
    wait_for_space(node)
    assert_stored(node, objects | store(node, 10, size=300_000, container="later"))


@pytest.mark.long
def test_a_change_of_classes_that_fills_a_device_is_taken_back(new_node, disk):
    node = standalone(new_node(), disk, [400, 400, 400, 64, 64, 64], replicas=3)
    objects = store(node, 60)
    classes = [f"--device=d{number}={'hdd' if number <= 3 else 'ssd'}" for number in range(1, 7)]
    node.cli("cluster", "class", "set", *classes, "--policy=Policy-0=hdd")

    node.cli(*take_back(node, "cluster", "class", "set", "--policy=Policy-0=ssd", "--force"))

    wait_for_space(node)
    assert_stored(node, objects | store(node, 10, size=300_000, container="later"))


@pytest.mark.long
def test_a_cluster_takes_back_a_raise_that_fills_its_small_disks(new_node, disk):
    cluster = Cluster(new_node)
    for number in range(3):
        cluster.add("--device", disk(f"large{number}", 400), disk(f"small{number}", 64)).up()
    cluster.wait_until_settled()
    first, second, third = cluster
    objects = store(first, 90)
    assert "no unfinished" in refusal(first, "cluster", "undo")

    first.cli(*FIVE, "--force")
    wait_until("status names the command", lambda: "kodiak cluster undo" in advice(first))
    assert "kodiak cluster undo" in first.cli("cluster", "watch", "--timeout", 0, check=False).stderr

    # A full device refuses these writes, so they are on only some of the remaining replicas.
    swift = first.swift()
    for number in range(30):
        path, content = f"/kept/new{number}", random.Random(number).randbytes(100_000)
        if swift.send("PUT", path, data=content).ok:
            objects[path] = content
        else:
            wait_until("the refused write is deleted", lambda p=path: swift.send("DELETE", p).status_code in (204, 404))
    assert len(objects) > 90, "no write was acknowledged"
    deleted = [f"/kept/{number}" for number in range(5)]
    for path in deleted:
        swift("DELETE", path)
        del objects[path]

    third.kill()
    assert "node n3 is down" in refusal(first, "cluster", "undo")
    third.up()
    wait_until("the step is taken back", lambda: second.cli("cluster", "undo", check=False).returncode == 0)
    third.kill()
    third.up()

    def read_all():
        responses = {path: swift.send("GET", path) for path in [*objects, *deleted]}
        served = {path: it for path, it in responses.items() if it.status_code != 503}
        assert {path: it.content for path, it in served.items() if it.status_code != 404} == {
            path: objects[path] for path in served if path in objects
        }
        return len(served) == len(responses)

    wait_until("every object is served", read_all)
    wait_for_space(first)
    assert "no unfinished" in refusal(first, "cluster", "undo")
    assert "Policy-0 (3 replicas)" in first.cli("status", "--max-used", 100, check=False).stdout
    assert_stored(third, objects | store(second, 10, size=300_000, container="later"))
    first.cli("check", "--deep")


@pytest.mark.long
def test_a_finished_raise_is_not_taken_back(new_node):
    node = new_node().up("--services", "none", "--devices", 3, "--replicas", 1)
    store(node, 3)
    node.cli("cluster", "set-replicas", 3)

    assert "no unfinished" in refusal(node, "cluster", "undo")
