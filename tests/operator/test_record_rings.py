"""A store that began with 2+1 gets a stronger policy, and the first policy's records get a ring of their own."""

import contextlib
import itertools
import json
import random
import shlex
import shutil
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from framework import FREE_PORT, Api, kodiak, wait_until
from framework.cluster import Cluster
from framework.node import Node
from stores import assert_stored, fill, findings, refusal, summary

STORE_ONLY = ("--services", "none")
RAISED = ", records in 5 replicas"
ADD_COLD = ("cluster", "policy", "add", "cold", "--erasure", "4+2", "--default")
PASSPHRASE = {"KODIAK_PASSPHRASE": "a long passphrase"}


def grown_to_six(node: Node, paths: list[Path]) -> Node:
    node.up("--device", *paths[:3], *STORE_ONLY)
    for number, path in enumerate(paths[3:], 4):
        node.cli("device", "add", f"d{number}", path)
    return node


@contextlib.contextmanager
def small_writes(node: Node) -> Iterator[dict[str, bytes]]:
    """Writes objects that fit into their records to Policy-0, from before the block until its end."""
    swift = node.swift()
    swift("PUT", "/small", headers={"X-Storage-Policy": "Policy-0"})
    written: dict[str, bytes] = {}
    stopped = threading.Event()

    def write() -> None:
        draw = random.Random(1)
        for number in itertools.takewhile(lambda _: not stopped.is_set(), itertools.count()):
            path = f"/small/{number % 200}"
            content = draw.randbytes(100)
            wait_until(f"PUT {path} succeeds", lambda: swift.send("PUT", path, data=content).ok)  # noqa: B023
            written[path] = content

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            wait_until("some objects exist", lambda: len(written) >= 50)
            yield written
        finally:
            stopped.set()
        writer.result()


def survives(node: Node) -> dict[str, tuple[int, int]]:
    return {it["name"]: (it["survives"]["disks"], it["survives"]["nodes"]) for it in summary(node)["policies"]}


def record_replicas(node: Node) -> dict[str, int]:
    policies = json.loads(node.cli("cluster", "policy", "list", "--json").stdout)["policies"]
    return {policy["name"]: policy["record_replicas"] for policy in policies}


def assert_only_two_policies_show(node: Node) -> None:
    swift = node.swift()
    info = Api(swift.url.split("/v1/")[0])("GET", "/info").json()
    assert [policy["name"] for policy in info["swift"]["policies"]] == ["Policy-0", "cold"]
    assert swift.send("PUT", "/hidden", headers={"X-Storage-Policy": "records-of-0"}).status_code == 400
    assert "no policy" in refusal(node, "cluster", "set-replicas", 6, "--policy", "records-of-0")

    assert "erasure code 2+1, records in 5 replicas" in node.cli("cluster", "policy", "list").stdout
    for command in ("status",), ("cluster", "status"), ("cluster", "policy", "list"), ("cluster", "class", "list"):
        printed = node.cli(*command, check=False).stdout
        assert printed and "records-of" not in printed


def test_a_standalone_node_survives_two_disks_with_a_later_policy(new_node: Callable[..., Node], root: Path) -> None:
    disks = [root / f"disk{number}" for number in range(6)]
    node = grown_to_six(new_node(), disks)
    node.cli("recovery", "create", root / "kit", **PASSPHRASE)

    with small_writes(node) as objects:
        printed = node.cli(*ADD_COLD).stdout
    assert "Policy-0 (erasure code 2+1, records in 5 replicas) survives the loss of any 1 disk" in printed
    assert "cold (erasure code 4+2) survives the loss of any 2 disks" in printed
    assert "weak-metadata" not in findings(node)
    assert_only_two_policies_show(node)
    objects |= fill(node, "coded", "cold")
    node.cli("cluster", "watch")

    node.kill()
    for disk in disks[:2]:
        shutil.rmtree(disk)
    assert_stored(node.up(), objects)

    node.kill()
    restored = new_node("restored")
    restored.cli("recovery", "restore", root / "kit", *disks[2:], **PASSPHRASE)
    assert_stored(restored.up(), objects)
    assert record_replicas(restored) == {"Policy-0": 5, "cold": 5}


@pytest.mark.long
def test_three_nodes_survive_two_disks_with_a_later_policy(new_cluster: Callable[..., Cluster]) -> None:
    cluster = new_cluster(3, init=("--erasure", "2+1"))
    first, second, third = cluster
    for node in cluster:
        node.cli("device", "add", "d2", node.folder / "d2")
    cluster.wait_until_settled()

    with small_writes(second) as objects:
        first.cli(*ADD_COLD)
        wait_until("the records have grown", lambda: record_replicas(first) == {"Policy-0": 5, "cold": 5})
    cluster.wait_until_settled()
    assert survives(first) == {"Policy-0": (1, 1), "cold": (2, 1)}
    assert_only_two_policies_show(first)
    objects |= fill(first, "coded", "cold")
    cluster.wait_until_settled()

    for node in second, third:
        node.kill()
        shutil.rmtree(node.folder / "d1")
        node.up()
    wait_until("every node is up", lambda: summary(first)["nodes"]["up"] == 3)
    assert_stored(first, objects)


@pytest.mark.parametrize("kind", ["standalone", pytest.param("cluster", marks=pytest.mark.long)])
def test_a_capped_store_names_its_remedy(new_node: Callable[..., Node], kind: str) -> None:
    model = new_node("model").up("--erasure", "4+2", *STORE_ONLY)
    node = new_node().up("--devices", 6, "--erasure", "2+1", *STORE_ONLY)
    node.stop()
    # As release 0.3.0 leaves it: the policy has a ring, and the records of the first have none.
    shutil.copy(model.folder / "rings/object-0.ring", node.folder / "rings/object-1.ring")
    rings = ["rings/object-0.ring", "rings/object-1.ring"]
    node.configure("cluster", object_rings=rings).configure("proxy.swift", policies=["Policy-0", "cold"])
    node.config.write_text(node.config.read_text() + '\n[[cluster.protection]]\nerasure = "4+2"\n')
    if kind == "cluster":
        node.cli("cluster", "convert", "--node", "n1", "--cluster-listen", FREE_PORT)
    node.up().cli("cluster", "watch")
    objects = fill(node)
    assert survives(node)["cold"] == (1, 0)

    command = findings(node)["weak-metadata"].split("run: kodiak ")[1]
    assert "set-replicas 5 --records --policy Policy-0" in command
    kodiak(*shlex.split(command))
    node.cli("cluster", "watch")

    assert "weak-metadata" not in findings(node)
    assert survives(node) == {"Policy-0": (1, 0), "cold": (2, 0)}
    assert_stored(node, objects)


@pytest.mark.long
def test_a_record_ring_stays_through_classes_and_a_conversion(new_node: Callable[..., Node]) -> None:
    node = new_node().up("--devices", 6, "--erasure", "2+1", *STORE_ONLY)
    objects = fill(node)
    node.cli(*ADD_COLD)
    classes = ("cluster", "class", "set", "--policy=Policy-0=hdd", "--device")
    few = [f"d{number}={'hdd' if number <= 4 else 'ssd'}" for number in range(1, 7)]
    assert "needs 5 devices of class hdd" in refusal(node, *classes, *few)

    node.cli(*classes, *(f"d{number}={'hdd' if number <= 5 else 'ssd'}" for number in range(1, 7)))
    node.cli("cluster", "watch")
    node.cli("cluster", "class", "clear")
    node.cli("cluster", "watch")
    node.stop()
    node.cli("cluster", "convert", "--node", "n1", "--cluster-listen", FREE_PORT)
    node.up().cli("cluster", "watch")

    assert record_replicas(node) == {"Policy-0": 5, "cold": 5}
    assert_stored(node, objects)


def test_may_fail_leaves_out_an_old_policy_only_while_it_is_known_to_have_no_blocks(
    new_node: Callable[..., Node], disk: Callable[..., Path]
) -> None:
    paths = [disk(f"disk{number}", 200) / "data" for number in range(6)]
    node = new_node().up("--device", *paths, "--erasure", "2+1", *STORE_ONLY)
    node.cli(*ADD_COLD)
    fill(node, "coded", "cold", count=8)
    fill(node, "old", "Policy-0", count=2)

    def may_fail() -> int:
        return summary(node)["may_fail"]["without_outage"]["disks"]

    node.cli("cluster", "watch")
    assert may_fail() == 2

    node.kill()
    paths[0].rename(paths[0].with_name("away"))
    node.up()
    # The store remembers that the old policy was empty, so only the missing disk counts.
    assert may_fail() == 1

    node.kill()
    paths[0].with_name("away").rename(paths[0])
    node.up().swift()("PUT", "/old/large", data=random.Random(1).randbytes(100_000))
    node.cli("cluster", "watch")
    assert may_fail() == 1


@pytest.mark.parametrize(
    ("nodes", "protection"),
    [
        (1, "--erasure=2+1"),
        pytest.param(1, "--replicas=1", marks=pytest.mark.long),
        pytest.param(3, "--replicas=3", marks=pytest.mark.long),
    ],
)
def test_a_move_raises_only_the_records_of_its_bucket_first(
    new_node: Callable[..., Node], new_cluster: Callable[..., Cluster], nodes: int, protection: str
) -> None:
    members = list(new_cluster(3, devices=2)) if nodes == 3 else [new_node().up("--devices", 6, *STORE_ONLY)]
    node = members[0]
    node.cli("cluster", "policy", "add", "old", protection)
    node.cli(*ADD_COLD)
    node.cli("cluster", "watch")
    objects = fill(node, "moving", "old", count=12)
    before = node.cli("cluster", "policy", "list").stdout

    def move(*options: str) -> str:
        done = node.cli("bucket", "move", "moving", "--to=cold", *options)
        return done.stdout + done.stderr

    printed = move("--dry-run")
    assert f"small objects of old go from {record_replicas(node)['old']} to 5 replicas" in printed
    assert "After the move it survives the loss of any 2 disks" in printed
    assert node.cli("cluster", "policy", "list").stdout == before

    move()
    after = node.cli("cluster", "policy", "list").stdout
    assert after != before and after.replace(RAISED, "") == before.replace(RAISED, "")
    assert "go from" not in move()
    assert node.cli("cluster", "policy", "list").stdout == after

    node.cli("cluster", "watch")
    for member, device in (members[0], "d1"), (members[-1], "d2"):
        member.kill()
        shutil.rmtree(member.folder / device)
        member.up()
    wait_until("every node is up", lambda: summary(node)["nodes"]["up"] == nodes)
    assert_stored(node, objects)


def test_a_move_is_refused_if_the_class_of_the_records_has_too_few_devices(new_node: Callable[..., Node]) -> None:
    node = new_node().up("--devices", 8, *STORE_ONLY)
    node.cli("cluster", "class", "set", "--device", *(f"d{it}={'ssd' if it <= 3 else 'hdd'}" for it in range(1, 9)))
    node.cli("cluster", "policy", "add", "old", "--erasure=2+1", "--class=ssd")
    node.cli(*ADD_COLD)
    fill(node, "moving", "old", count=4)

    error = refusal(node, "bucket", "move", "moving", "--to=cold", "--force")
    assert "5 replicas of the records of old need 5 devices of class ssd, but the store has 3" in error
    assert node.swift()("HEAD", "/moving").headers["X-Storage-Policy"] == "old"
