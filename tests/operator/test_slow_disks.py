"""A disk or a node that is slow, or that hangs during a start, is named and holds nothing up."""

import itertools
import random
import time

import pytest
from alert_receivers import Webhook
from framework import wait_until
from framework.prediction import DISKS_LOST, Disk, destroy
from stores import advice, assert_stored, cluster, fault, faulty, fill, findings, summary

pytestmark = pytest.mark.long

STORE_ONLY = ("--services", "none")
#: Microseconds for each read and sync of a slow disk.
DELAY = 300_000


class Writer:
    """Writes one object for each call, and remembers them all."""

    def __init__(self, node):
        self.swift, self.objects, self.numbers = node.swift(), {}, itertools.count()
        self.swift("PUT", "/written")

    def put(self):
        number = next(self.numbers)
        self.objects[f"/written/{number}"] = content = random.Random(number).randbytes(300_000)
        self.swift("PUT", f"/written/{number}", data=content)

    def until(self, what, condition):
        def step():
            for _ in range(3):
                self.put()
            return condition()

        wait_until(what, step, timeout=90)


def test_a_slow_disk_is_named_and_counted_and_then_catches_up(new_node, disk):
    node = new_node()
    disks = [Disk(node, f"d{number}", disk(f"disk{number}", 256)) for number in range(1, 7)]
    node.up(*STORE_ONLY, "--device", *(it.path for it in disks), **faulty(node))
    writer = Writer(node)

    with Webhook() as webhook:
        node.cli("config", "set", "alerts.webhook.url", webhook.url)
        fault(node, slow=f"{disks[0].path}/", delay=DELAY)
        writer.until("the alert has arrived", lambda: webhook.history("device-slow", "Device d1 of node local"))
    status = summary(node)
    assert (status["health"], DISKS_LOST.count(status)) == ("degraded", 1)
    assert findings(node)["device-slow"].count("is slow") == 1

    # The disk takes no request at all now, and is not yet given up, so these writes cannot have waited for it.
    fault(node, hang=f"{disks[0].path}/")
    for _ in range(20):
        writer.put()
    assert "device-failed" not in findings(node)
    assert_stored(node, writer.objects)

    fault(node, slow=None, hang=None)
    writer.until("the disk has recovered", lambda: "device-slow" not in findings(node))
    wait_until("it has caught up", lambda: DISKS_LOST.count(summary(node)) == 2)
    destroy(disks[1:3])
    node.cli("cluster", "watch")
    assert_stored(node, writer.objects)


def test_every_node_names_the_slow_one(new_node):
    first, second, slow = cluster(new_node, devices=2)
    writer = Writer(first)

    fault(slow, slow=f"{slow.folder}/d", delay=DELAY)
    writer.until("both disks are named", lambda: findings(second).get("device-slow", "").count("node n3 is slow") == 2)
    assert "the node's network" in findings(slow)["device-slow"]
    assert "n1" not in findings(first)["device-slow"]

    fault(slow, slow=None)
    writer.until("it has recovered", lambda: "device-slow" not in findings(first))
    wait_until("it has caught up", lambda: summary(first)["health"] == "healthy")
    first.kill()
    assert_stored(second, writer.objects)


@pytest.mark.parametrize("slow", ["", "hdd"], ids=["busy everywhere", "hard disks beside SSDs"])
def test_disks_that_are_as_slow_as_their_kind_are_not_named(new_node, root, slow):
    node = new_node()
    paths = [root / "disks" / kind / str(number) for kind in ("ssd", "hdd") for number in range(3)]
    node.up(*STORE_ONLY, "--erasure=4+2", "--device", *paths, **faulty(node))
    writer = Writer(node)

    fault(node, slow=root / "disks" / slow, delay=60_000)
    end = time.monotonic() + 30
    writer.until("the time for a verdict has passed", lambda: time.monotonic() > end)
    assert "much slower" not in node.log_text()
    assert "device-slow" not in findings(node)


@pytest.mark.parametrize("healthy", [2, 6, 15, 30])
def test_a_disk_that_begins_to_hang_during_a_start_does_not_block_it(new_node, healthy):
    node = new_node().up(*STORE_ONLY, "--devices", 3, "--replicas", 3)
    objects = fill(node)
    node.kill()

    fault(node, hang=f"{node.folder}/d1/", healthy=healthy)
    node.up(**faulty(node))
    objects |= fill(node, "during")
    wait_until("the disk is named", lambda: "not responded" in advice(node))
    assert summary(node)["devices"] == {"up": 2, "total": 3}
    assert_stored(node, objects)

    fault(node, hang=None)
    wait_until("the disk is back", lambda: summary(node)["devices"]["up"] == 3)
    node.cli("cluster", "watch")
    assert_stored(node, objects)
