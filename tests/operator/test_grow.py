"""A standalone node gains and loses devices, becomes a cluster, and goes from one replica to three."""

import json
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import threading
import tomllib
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from nodes import FREE_PORT, TIMEOUT, kodiak, wait_until
from stores import SEED, SIZES, assert_stored, fill, refusal, swift

CONVERT = ("cluster", "convert", "--cluster-listen", FREE_PORT)


def settings(node):
    return tomllib.loads(node.config.read_text())


def loads(node):
    """The partitions of each device, for each ring file."""
    rings = [json.loads(kodiak("ring", "show", path, "--json").stdout) for path in node.folder.glob("rings/*.ring")]
    return [{device["device"]: device["partitions"] for device in ring["devices"]} for ring in rings]


def held(node):
    return {path.parent.name: json.loads(path.read_text()) for path in node.folder.glob("d*/held.json")}


@pytest.fixture
def filled(new_node):
    """A stopped standalone node with three devices and one replica, and its objects."""
    node = new_node().up()
    objects = fill(node)
    node.stop()
    return node, objects


def test_convert_keeps_data_credentials_and_comments(filled):
    node, objects = filled
    before, partitions = settings(node), held(node)
    node.config.write_text(node.config.read_text().replace('node = "local"', '# In rack 4.\nnode = "local" # Renamed.'))
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        assert "free port" in refusal(node, "cluster", "convert", "--cluster-listen", address)
    assert "wildcard" in refusal(node, "cluster", "convert", "--cluster-listen", "0.0.0.0:0")
    (node.folder / "d2").rename(node.folder / "unmounted")
    assert "d2 is unavailable" in refusal(node, *CONVERT)
    (node.folder / "unmounted").rename(node.folder / "d2")

    done = node.cli(*CONVERT, "--node", "first", "--zone", "4", "--listen", "127.0.0.2:0")

    assert "kodiak database migrate" in done.stderr and "will move" not in done.stderr
    assert '# In rack 4.\nnode = "first" # Renamed.' in node.config.read_text()
    after = settings(node)
    assert (after["user"], after["metrics"]) == (before["user"], before["metrics"])
    assert {after[section]["listen"] for section in ("proxy", "identity", "image", "volume")} == {"127.0.0.2:0"}
    assert "already node first" in node.cli(*CONVERT, "--node", "first", "--zone", "4").stdout
    assert "other options" in refusal(node, *CONVERT)
    node.up()
    assert_stored(node, objects)
    assert node.glance(node.admin_token())("GET", "/images").json()["images"] == []
    status = node.status()
    assert (status["to_move"], [(it["name"], it["zone"]) for it in status["members"]]) == (0, [("first", 4)])
    assert held(node) == partitions


def test_device_add_checks_its_input_and_moves_data_at_the_next_start(filled, root):
    node, objects = filled
    (root / "used").mkdir()
    (root / "used/file").touch()
    assert "is not empty" in refusal(node, "device", "add", "d4", root / "used")
    assert "already has a device d1" in refusal(node, "device", "add", "d1", root / "disk")
    assert "overlaps device d1" in refusal(node, "device", "add", "d4", node.folder / "d1/inner")
    assert "a/b" in refusal(node, "device", "add", "a/b", root / "disk")

    node.cli("device", "add", "d4", root / "disk")

    assert loads(node) == [{"d1": 256, "d2": 256, "d3": 256, "d4": 256}] * 3
    node.up()
    assert "overlaps device d4" in refusal(node, "device", "add", "d5", root / "disk")
    node.cli("cluster", "watch")
    assert_stored(node, objects)
    assert any(path.stat().st_size for path in (root / "disk/volumes").iterdir())


def kill_before_replacing(node, file, arguments):
    """Runs a command, and kills it when it is about to rename the new version of `file` into place."""
    if not shutil.which("strace"):
        pytest.skip("needs strace")

    def strace(option):
        command = ["strace", "-e", "trace=/^rename", *option, os.environ["KODIAK"], *arguments, "--data", node.folder]
        return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)

    # strace selects a call by its number, so a trial run on a copy counts them.
    saved = node.folder.rename(node.folder.with_name("saved"))
    subprocess.run(["cp", "-a", "--sparse=always", saved, node.folder], check=True)
    renames = [line for line in strace([]).stderr.splitlines() if line.startswith("rename")]
    shutil.rmtree(node.folder)
    saved.rename(node.folder)
    number = next(number for number, line in enumerate(renames, 1) if f'"{node.folder / file}"' in line)
    done = strace(["-e", f"inject=/^rename:signal=KILL:when={number}"])
    assert done.returncode == -signal.SIGKILL, done.stderr


def assert_survives_kills(node, objects, arguments, files):
    """Each attempt gets one file further, and the node serves in between."""
    for number, file in enumerate(files):
        kill_before_replacing(node, file, arguments)
        node.up().cli("cluster", "watch")
        objects = objects | fill(node, f"between{number}", count=4)
        assert_stored(node, objects)
        node.stop()
    node.cli(*arguments)
    node.up().cli("cluster", "watch")
    assert_stored(node, objects)


@pytest.mark.long
def test_a_killed_conversion_leaves_a_node_that_starts_and_can_be_repeated(filled):
    node, objects = filled
    assert_survives_kills(node, objects, CONVERT, ["d2/identity", "cluster/register", "kodiak.toml"])
    assert [member["name"] for member in node.status()["members"]] == ["n1"]


@pytest.mark.long
def test_a_killed_device_add_leaves_a_node_that_starts_and_can_be_repeated(filled):
    node, objects = filled
    files = ["kodiak.toml", "d4/identity", "rings/account.ring", "rings/container.ring", "rings/object-0.ring"]
    assert_survives_kills(node, objects, ("device", "add", "d4", node.folder / "d4"), files)
    assert [ring["d4"] for ring in loads(node)] == [256] * 3


@pytest.mark.long
def test_converted_policies_keep_their_objects_and_erasure_code(new_node):
    node = new_node().up()
    node.stop()
    for name, replicas, devices in ("cold", 3, ("d1", "d2", "d3")), ("pair", 2, ("d1", "d2")):
        ring = node.folder / f"rings/{name}.ring"
        kodiak("ring", "create", ring, "--part-power", 6, "--replicas", replicas, "--min-part-hours", 0)
        for device in devices:
            kodiak("ring", "add", ring, "--node", "local", "--device", device)
        kodiak("ring", "rebalance", ring)
    policies = """"rings/object-0.ring", "rings/cold.ring", "rings/pair.ring"]
protection = ["replicated", { erasure = "2+1" }]
mode = ["strict", "strict", "available"]"""
    text = node.config.read_text().replace('"rings/object-0.ring"]', policies)
    node.config.write_text(text.replace('["Policy-0"]', '["Policy-0", "cold", "pair"]'))
    node.up()
    objects = fill(node) | fill(node, "coded", "cold") | fill(node, "paired", "pair")
    node.stop()

    assert "will move" in node.cli(*CONVERT).stderr

    node.up().cli("cluster", "watch")
    assert_stored(node, objects)
    listed = node.cli("cluster", "policy", "list").stdout
    assert "2+1" in listed and "available" in listed
    assert "erasure-coded" in refusal(node, "cluster", "set-replicas", 3, "--policy", "cold")
    others = [new_node(name).join(node) for name in ("n2", "n3")]
    node.cli("cluster", "set-replicas", 3)
    for other in others:
        other.up()
    node.cli("cluster", "watch")
    node.kill()
    assert_stored(others[0], objects)


class Client:
    """Overwrites, reads and lists names of its own. It counts each 503 and then retries."""

    def __init__(self, node, number):
        self.api, self.container, self.draw = swift(node), f"/load{number}", random.Random(SEED + number)
        self.objects, self.failures = {}, Counter()
        self.api("PUT", self.container)

    def send(self, method, path, **options):
        while (response := self.api.send(method, path, **options)).status_code == 503:
            self.failures[method] += 1
        return response

    def run(self, stop):
        while not stop.is_set():
            path = f"{self.container}/{self.draw.randrange(40)}"
            content = self.draw.randbytes(self.draw.choice(SIZES))
            if path in self.objects:
                assert self.send("GET", path).content == self.objects[path]
                assert self.send("PUT", path, data=b"lost", headers={"If-None-Match": "*"}).status_code == 412
                assert self.send("POST", path, headers={"X-Object-Meta-Seen": "yes"}).status_code == 202
            assert self.send("PUT", path, data=content).status_code == 201
            self.objects[path] = content
            assert len(self.send("GET", self.container).text.split()) == len(self.objects)


@contextmanager
def load(node):
    clients, stop = [Client(node, number) for number in range(2)], threading.Event()
    with ThreadPoolExecutor(len(clients)) as pool:
        running = [pool.submit(client.run, stop) for client in clients]
        try:
            yield clients
        finally:
            stop.set()
        for client in running:
            client.result()


@pytest.mark.long
@pytest.mark.parametrize("order", ["join, set, start", "set, join, start", "join, start, set"])
def test_one_replica_becomes_three_under_load(filled, new_node, order):
    first, objects = filled
    first.cli(*CONVERT)
    first.up()
    others = [new_node("n2"), new_node("n3")]
    steps = {
        "join": lambda: [node.join(first) for node in others],
        "set": lambda: first.cli("cluster", "set-replicas", 3),
        "start": lambda: [node.up() for node in others],
    }
    with load(first) as clients:
        for step in order.split(", "):
            steps[step]()
        first.cli("cluster", "watch")

    assert [(ring["replicas"], ring["dispersion"]) for ring in first.status()["rings"]] == [(3, 0)] * 3
    assert "cannot be reduced" in refusal(first, "cluster", "set-replicas", 2)
    first.kill()
    for client in clients:
        assert client.objects
        assert_stored(others[0], client.objects)
        # Only the last order moves partitions that have one replica.
        assert not client.failures or order.endswith("set"), first.log.read_text()
    assert_stored(others[1], objects)


@pytest.mark.long
def test_a_standalone_node_starts_after_its_missing_disk_is_removed(new_node):
    node = new_node().up("--devices", 4, "--replicas", 3)
    objects = fill(node)
    node.stop()
    shutil.rmtree(node.folder / "d1")

    node.cli("device", "remove", "d1")

    assert loads(node) == [{"d2": 1024, "d3": 1024, "d4": 1024}] * 3
    node.up().cli("cluster", "watch")
    assert_stored(node, objects)
    node.stop()
    shutil.rmtree(node.folder / "d2")
    assert "kodiak device reset d2" in refusal(node, "device", "remove", "d2")


@pytest.mark.long
def test_a_missing_disk_with_only_copies_is_removed_only_by_force(filled):
    node, _ = filled
    shutil.rmtree(node.folder / "d1")
    assert "--force" in refusal(node, "device", "remove", "d1")
    assert "still in a ring" in refusal(node, "device", "remove", "d2", "--force")

    node.cli("device", "remove", "d1", "--force")

    assert node.up().cli("cluster", "watch", check=False).returncode == 3, "the loss is reported"
    assert [device["name"] for device in node.status()["devices"]] == ["d2", "d3"]
    assert_stored(node, fill(node, "afterwards"))


@pytest.mark.long
def test_a_converted_node_still_protects_its_only_copies(filled):
    node, _ = filled
    node.cli(*CONVERT)
    assert "only one replica" in refusal(node, "device", "reset", "d2")
    shutil.rmtree(node.folder / "d1")
    node.up()
    assert "--force" in refusal(node, "device", "remove", "d1")
    assert "only replica" in refusal(node, "device", "remove", "d2", "--force")

    node.cli("device", "remove", "d1", "--force")

    node.stop()
    assert node.up().cli("cluster", "watch", check=False).returncode == 3, "the loss is reported"
    assert_stored(node, fill(node, "afterwards"))


@pytest.mark.long
@pytest.mark.parametrize("is_running", [False, True], ids=["stopped", "running"])
def test_a_member_starts_after_its_missing_disk_is_removed(new_node, is_running):
    first = new_node().init("--part-power", 6).up()
    second, third = (new_node(name).join(first).up() for name in ("n2", "n3"))
    first.cli("cluster", "watch")
    objects = fill(first)
    third.stop()
    shutil.rmtree(third.folder / "d1")
    if is_running:
        third.up()

    third.cli("device", "remove", "d1")

    third.kill()
    third.up().cli("cluster", "watch")
    assert [device["name"] for device in third.status()["members"][2]["devices"]] == ["d2", "d3"]
    second.kill()
    assert_stored(third, objects)
    assert "no device d1" in refusal(third, "device", "remove", "d1")


def test_one_replica_is_served_while_it_moves_to_a_new_device(filled, root):
    node, objects = filled
    (root / "disk").mkdir()
    node.cli("device", "add", "d4", root / "disk")
    # At one byte a second, the backfill does not get past its first object.
    original = node.config.read_text()
    node.config.write_text(re.sub(r"(?<=\[storage.repair\]\n)rate = .*", "rate = 1", original))
    assert settings(node)["storage"]["repair"]["rate"] == 1
    api = swift(node.up())
    for path in list(objects)[::4]:
        assert api.send("PUT", path, data=b"new", headers={"If-None-Match": "*"}).status_code == 412
    for path in list(objects)[1::8]:
        api("DELETE", path)
        del objects[path]
    for number in range(12):
        objects |= fill(node, f"new{number}", count=4)
    assert_stored(node, objects)
    assert any(device["missing"] for device in json.loads(node.cli("cluster", "status", "--json").stdout)["devices"])
    node.stop()
    node.config.write_text(original)
    node.up().cli("cluster", "watch")
    assert_stored(node, objects)


def test_requests_succeed_while_a_second_replica_is_backfilled(filled):
    node, objects = filled
    node.cli(*CONVERT)
    # At one byte a second, the backfill does not get past its first object.
    node.config.write_text(re.sub(r"(?<=\[storage.repair\]\n)rate = .*", "rate = 1", node.config.read_text()))
    api = swift(node.up())
    node.cli("cluster", "set-replicas", 2)
    wait_until("the rings have grown", lambda: all(ring["replicas"] == 2 for ring in node.status()["rings"]))
    for path in list(objects):
        assert api.send("PUT", path, data=b"new", headers={"If-None-Match": "*"}).status_code == 412
        api("PUT", path, data=objects[path])
    for number in range(12):
        objects |= fill(node, f"new{number}", count=4)
    assert_stored(node, objects)
