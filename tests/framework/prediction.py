"""Carries out what `kodiak status` and `kodiak node may-stop` allow, and checks that the data is still there."""

import json
import shutil
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from .cluster import Cluster
from .node import Node
from .wait import wait_until
from .workloads import SIZES, Ledger

#: `status` covers the writes that were acknowledged this many seconds before the question.
GRACE = 2
#: No periodic repair pass comes to the rescue, and the auditor finds nothing by itself.
REPAIR = {"interval": 3600, "audit_rate": 1, "free_after": 2}
#: Repair rates in bytes per second.
STALLED = 1
FAST = 64 << 20


class Claim(NamedTuple):
    """One of the four numbers under `may_fail`."""

    promise: str
    unit: str

    def count(self, status: Any) -> int:
        return int(status["may_fail"][self.promise][self.unit])


NODES_DOWN = Claim("without_outage", "nodes")
DISKS_DOWN = Claim("without_outage", "disks")
NODES_LOST = Claim("without_data_loss", "nodes")
DISKS_LOST = Claim("without_data_loss", "disks")
CLAIMS = (NODES_DOWN, DISKS_DOWN, NODES_LOST, DISKS_LOST)


def tolerance(status: Any) -> dict[Claim, int]:
    return {claim: claim.count(status) for claim in CLAIMS}


@dataclass(frozen=True)
class Layout:
    """A protection, and what it tolerates on three nodes with two disks each."""

    option: str
    tolerance: dict[Claim, int]
    #: The metadata is on each node's first disk, and the objects are on its second.
    has_classes: bool = False


REPLICAS = Layout("--replicas=3", {NODES_DOWN: 1, DISKS_DOWN: 1, NODES_LOST: 2, DISKS_LOST: 2})
ERASURE = Layout("--erasure=4+2", {NODES_DOWN: 1, DISKS_DOWN: 2, NODES_LOST: 1, DISKS_LOST: 2})
CLASSES = Layout(REPLICAS.option, REPLICAS.tolerance, has_classes=True)


@dataclass(frozen=True)
class Disk:
    """A device in a folder of its own file system. Renaming that folder takes the disk away."""

    node: Node
    name: str
    mount: Path

    @property
    def path(self) -> Path:
        return self.mount / "device"

    def pull(self) -> None:
        self.path.rename(self.mount / "pulled")

    def put_back(self) -> None:
        (self.mount / "pulled").rename(self.path)

    def replace(self) -> None:
        self.node.cli("device", "replace", self.name, "--force")

    def wait_until(self, *, failed: bool) -> None:
        def has_failed() -> Any:
            status = self.node.status()
            if "members" not in status:
                # That status looks at the folder itself, before the node has noticed anything.
                return f'kodiak_device_failed{{device="{self.name}"}} 1' in self.node.health("/metrics").text
            [status] = [it for it in status["members"] if it["name"] == self.node.name]
            return next(it["failed"] for it in status["devices"] if it["name"] == self.name)

        wait_until(f"{self.node.name}/{self.name} has failed={failed}", has_failed, accept=lambda it: it == failed)


@contextmanager
def pulled(disks: Sequence[Disk], then: Callable[[Disk], None] = Disk.put_back) -> Iterator[None]:
    for disk in disks:
        disk.pull()
    for disk in disks:
        disk.wait_until(failed=True)

    yield

    for disk in disks:
        then(disk)
    for disk in disks:
        disk.wait_until(failed=False)


def destroy(disks: Sequence[Disk]) -> None:
    """Loses the disks at the same moment, and replaces them with empty ones."""
    with pulled(disks, then=Disk.replace):
        for disk in disks:
            shutil.rmtree(disk.mount / "pulled")


@contextmanager
def killed(nodes: Sequence[Node]) -> Iterator[None]:
    for node in nodes:
        node.kill()

    yield

    with ThreadPoolExecutor() as pool:
        list(pool.map(Node.up, nodes))


class Trial:
    """Three nodes with two disks each, a ledger of writes, and a count of the predictions that were tested."""

    def __init__(
        self, new_node: Callable[[str], Node], mount: Callable[[str, int], Path], layout: Layout, seed: int = 1
    ) -> None:
        self.layout = layout
        self.tested: Counter[Claim] = Counter()
        self.disks: list[Disk] = []
        self.cluster = Cluster(new_node, init=(layout.option, "--part-power", 4), settings={"storage.repair": REPAIR})

        for number in range(1, 4):
            mounts = {name: mount(f"n{number}-{name}", 512) for name in ("d1", "d2")}
            node = self.cluster.add("--device", *(folder / "device" for folder in mounts.values()))
            # The loopback address of a node in a network namespace is out of reach.
            node.configure("metrics", listen=node.listen).up()
            self.disks += [Disk(node, name, folder) for name, folder in mounts.items()]

        self.cluster.wait_until_settled()
        self.ledger = Ledger(self.cluster[0], seed)
        if layout.has_classes:
            self.separate_classes()

    def separate_classes(self) -> None:
        devices = [f"{it.node.name}/{it.name}={'ssd' if it.name == 'd1' else 'hdd'}" for it in self.disks]
        self.cluster[0].cli("cluster", "class", "set", "--metadata=ssd", "--policy=Policy-0=hdd", "--device", *devices)
        self.cluster.wait_until_settled()

    def disks_of(self, *nodes: Node) -> list[Disk]:
        return [disk for disk in self.disks if disk.node in nodes]

    def restart_all(self, *, repair_rate: int) -> None:
        """Crashes every node at once, so that none remembers anything."""
        with killed(self.cluster.nodes):
            for node in self.cluster:
                node.configure("storage.repair", rate=repair_rate)

    # Questions

    def status(self, asked: Node | None = None) -> Any:
        """Asks as soon as the verdict has to cover every write of the ledger."""
        self.ledger.wait_for_age(GRACE)
        done = (asked or self._running_node()).cli("status", "--json", check=False)
        assert done.stdout, done.stderr

        status = json.loads(done.stdout)
        if status["health"] != "healthy":
            print(f"{status['health']}: {status['may_fail']} {status['advice']}")
        assert done.returncode == {"degraded": 2, "critical": 3}.get(status["health"], 0), done
        return status

    def may_stop(self, node: Node) -> bool:
        done = self._running_node().cli("node", "may-stop", node.name, "--json", check=False)
        assert done.stdout, done.stderr

        verdict = json.loads(done.stdout)
        print(f"may-stop {node.name}: {verdict}")
        assert done.returncode == (0 if verdict["may_stop"] else 2), done
        assert verdict["may_stop"] or verdict["reasons"], "a refusal has no reason"
        return bool(verdict["may_stop"])

    def is_complete(self) -> bool:
        """Whether `cluster watch` says that all data is in place."""
        done = self._running_node().cli("cluster", "watch", "--timeout", 0, check=False)
        assert done.returncode in (0, 2), done
        return done.returncode == 0

    def wait_for_full_tolerance(self) -> None:
        def is_full(status: Any) -> bool:
            return status["health"] == "healthy" and tolerance(status) == self.layout.tolerance

        wait_until("the status is healthy, with the full tolerance", self.status, accept=is_full, interval=0.3)
        # may-stop also waits for a restarted node's own check that it has missed no write.
        wait_until("every node is ready", lambda: all(node.health("/readyz").ok for node in self.cluster))

    # Failures

    def carry_out(self, status: Any, claim: Claim, *, behind: Node) -> None:
        """Causes as many failures as the status allows, checks the ledger, and ends the failures.

        `behind` is the node that has missed writes. The worst failures spare it, and take the good copies.
        """
        count = claim.count(status)
        print(f"{status['health']}: {count} {claim.unit} may fail {claim.promise}")
        if count == 0:
            return

        nodes = sorted(self.cluster, key=lambda node: node is behind)[:count]
        # Replicas are on different nodes, so take one disk of each before a second one.
        working = [disk for disk in self.disks if disk.path.exists()]
        disks = sorted(working, key=lambda disk: (disk.node is behind, disk.name))[:count]
        verdict = f"status allowed {count} {claim.unit} {claim.promise}"

        if claim.promise == "without_outage":
            with killed(nodes) if claim.unit == "nodes" else pulled(disks):
                self.assert_readable(verdict)
                during = self.status()
                assert during["health"] == "degraded", f"{verdict}, and then said {during}"
        else:
            destroy(self.disks_of(*nodes) if claim.unit == "nodes" else disks)
            # It exits with an error if objects are lost. The ledger then names them.
            behind.cli("cluster", "watch", "--timeout", 100, check=False)
            self.assert_nothing_lost(verdict)
        self.tested[claim] += 1

    def check_may_stop(self, node: Node) -> bool:
        """Stops the node whatever the answer is: requests must work if, and only if, it was yes."""
        may_stop = self.may_stop(node)
        with killed([node]):
            failures = self.failing_requests()
            assert may_stop == (not failures), f"may-stop {node.name} was {may_stop}, and the failures are {failures}"
        return may_stop

    def failing_requests(self) -> dict[str, int]:
        """Reads the ledger, and writes objects of every size beside it."""
        node = self._running_node()
        failures = self.ledger.unreadable(node)

        swift = node.swift()
        swift.send("PUT", "/probe")
        writes = {f"PUT {size}": swift.send("PUT", f"/probe/{size}", data=bytes(size)) for size in SIZES}
        return failures | {name: response.status_code for name, response in writes.items() if not response.ok}

    def assert_readable(self, verdict: str) -> None:
        failures = self.ledger.unreadable(self._running_node())
        assert not failures, f"{verdict}, but these reads failed: {failures}"

    def assert_nothing_lost(self, verdict: str) -> None:
        """Giving up most replicas of a listing by force is reported as a possible loss, until the operator checks."""
        self.assert_readable(verdict)
        node = self._running_node()
        if any(finding["code"] == "unlisted-loss" for finding in self.status(node)["findings"]):
            node.cli("check", "--accept-loss")

    def _running_node(self) -> Node:
        return next(node for node in self.cluster if node.is_running)
