"""The clouds. Each is built once, and copied back into place for each case."""

import contextlib
import copy
import json
import os
import shutil
import signal
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import requests
from clients import Clients
from clock import Clock
from contents import SECOND_POLICY, Contents
from framework import FREE_PORT, TIMEOUT, Node, ReservedPort, Sandbox, psql, run, wait_until
from jobs import FIRST_PASS, wait_for_clock, wait_for_jobs

#: The day on which a case begins. The cloud is built on the days before.
FIRST_DAY = 4
#: The size of a block.
BLOCK = 4 << 20
#: A node lives for seconds, and would spend a tenth of its CPU time on clearing huge pages.
SMALL_PAGES = {"MIMALLOC_ALLOW_THP": "0"}
SETTINGS = {
    # Small files are quick to copy. Compaction runs by the real clock.
    "storage": {"allocate_step": 1 << 16, "compaction_interval": 1},
    "storage.repair": {"interval": 1},
    "volume_defaults": {"placement": "store"},
}


@dataclass
class Snapshot:
    """A copy of a stopped cloud. `folder` has a folder for each machine. `database` is a cluster's."""

    folder: Path
    database: str


@dataclass
class History:
    """One cloud at two times, and what it stores at the second."""

    older: Snapshot
    current: Snapshot
    contents: Contents
    credentials: Any


class Cloud:
    """Machines named n1, n2, ... Each is a folder with the data directory `data` and the disks `d1`, `d2`, ..."""

    name: str
    machines: int
    disks: int
    #: A little less than the bytes that the first policy stores for each byte of a block.
    overhead: float
    #: The folders of a machine whose files get mistakes.
    tops: tuple[str, ...] = ("data", "d1")
    #: Whether the mistake follows a crash, and not a clean stop.
    has_crashed = False
    #: Whether a rolled-back disk can be backfilled.
    has_replicas = True
    #: Whether the node has restarted since its older files were copied.
    has_restarted = True

    def __init__(self, sandbox: Sandbox) -> None:
        self._sandbox = sandbox
        self.folder = sandbox.folder / "live"
        self.clock = Clock(sandbox.folder / "clock")
        self.nodes: list[Node] = []

    @cached_property
    def own(self) -> History:
        return self._build("own", seed=1)

    @cached_property
    def other(self) -> History:
        """Another cloud with the same layout, paths and addresses."""
        return self._build("other", seed=2)

    @property
    def victim(self) -> Node:
        """The node on which the mistake is made."""
        return self.nodes[-1]

    @contextlib.contextmanager
    def fresh_copy(self) -> Iterator[Contents]:
        """Puts the stopped cloud in place, and yields what it stores."""
        history = self.own
        with self._machines(FIRST_DAY):
            run("cp", "--archive", "--no-target-directory", history.current.folder, self.folder)
            self.load_database(history.current.database)
            yield copy.deepcopy(history.contents)

    def clients(self, node: Node, timeout: float, *, with_its_keys: bool = False) -> Clients:
        """`with_its_keys` takes the keys for S3 and Swift from the node's present configuration."""
        keys = {api: node.endpoints()[api] for api in ("s3", "swift") if with_its_keys}
        return Clients(node, self.own.credentials | keys, self.clock, timeout)

    def start(self, nodes: list[Node], environment: dict[str, str]) -> None:
        """Waits until each node either serves or has exited."""
        for node in nodes:
            # Without its configuration, a node learns of its disks only from the command that has created it.
            first_start = []
            if not node.config.exists():
                first_start = ["--services", "image,volume", "--device", *self._disks_of(node)]
            node.spawn("up", "--data", node.folder, *first_start, **SMALL_PAGES, **environment)
        for node in nodes:
            wait_until(f"{node.name} serves or exits", lambda node=node: not node.is_running or is_serving(node))

    def stop(self, nodes: list[Node]) -> None:
        running = [node.process for node in nodes if node.process and node.is_running]
        for process in running:
            process.terminate()
        for process in running:
            process.wait(TIMEOUT)

    def serving(self) -> list[Node]:
        return [node for node in self.nodes if is_serving(node)]

    def run_jobs(self) -> list[dict[str, float]]:
        """Makes every job of newly started nodes due, waits for a pass of each, and returns each node's metrics."""
        nodes = self.serving()
        for node in nodes:
            wait_for_clock(node)
        self.clock.advance(FIRST_PASS)

        # The members of a cluster confirm each other's clocks.
        if self.machines == 1 and nodes:
            self.victim.cli("clock", "confirm", **self.clock.shifted())
        return [wait_for_jobs(node) for node in nodes]

    def load_database(self, template: str) -> None:
        """Replaces a cluster's database with a copy of `template`."""

    def _save_database(self, name: str) -> None:
        """Copies a cluster's database."""

    def _create(self) -> None:
        """Creates and starts the nodes."""
        raise NotImplementedError

    def _grow(self) -> None:
        """Changes the layout, so that the files which describe it have an older state. Adds the second policy."""
        raise NotImplementedError

    def _command(self, *arguments: object) -> None:
        """Runs a command on the first node, and waits for the data that it moves."""
        self.nodes[0].cli(*arguments, **self.clock.shifted())
        self.nodes[0].cli("cluster", "watch", **self.clock.shifted())

    def _disks_of(self, node: Node) -> list[Path]:
        disks = [node.folder.parent / f"d{number + 1}" for number in range(self.disks)]
        for disk in disks:
            disk.mkdir(parents=True, exist_ok=True)
        return disks

    @contextlib.contextmanager
    def _machines(self, day: int) -> Iterator[None]:
        shutil.rmtree(self.folder, ignore_errors=True)
        self.clock.set(day)
        self.nodes = [Node(self.folder / f"n{number + 1}" / "data") for number in range(self.machines)]
        for node in self.nodes:
            node.name = node.folder.parent.name
            node.log = self.folder / f"{node.name}.log"
        try:
            yield
        finally:
            for node in self.nodes:
                node.kill()

    def _build(self, name: str, seed: int) -> History:
        contents = Contents(seed)
        with self._machines(day=0):
            self._create()
            credentials = self.nodes[0].endpoints()
            self.stop(self.nodes)
            for node in self.nodes:
                for section, keys in SETTINGS.items():
                    node.configure(section, **keys)

            self.clock.set(1)
            older, current = self._fill(name, contents, credentials)
            return History(older, current, contents, credentials)

    def _fill(self, name: str, contents: Contents, credentials: Any) -> tuple[Snapshot, Snapshot]:
        """Writes the contents. Returns a snapshot from halfway, and one from the end."""
        self._start_healthy()
        contents.write_first(Clients(self.nodes[0], credentials, self.clock, TIMEOUT))
        self._command("config", "set", "proxy.issuer.early.url", "https://127.0.0.1:1")
        older = self._snapshot(f"{name}_older")

        self.clock.set(3)
        self._start_healthy()
        self._command("config", "undo")
        self._grow()
        contents.write_second(Clients(self.nodes[0], credentials, self.clock, TIMEOUT))
        self._leave_orphan(credentials)
        self._start_healthy()
        return older, self._snapshot(name)

    def _start_healthy(self) -> None:
        self.start([node for node in self.nodes if not node.is_running], self.clock.following())
        assert all(node.is_running for node in self.nodes), [node.log_tail() for node in self.nodes]
        self.nodes[0].cli("cluster", "watch", **self.clock.shifted())

    def _leave_orphan(self, credentials: Any) -> None:
        """Kills the first node during an upload. The blocks that stay behind show whether the collector works."""
        node = self.nodes[0]

        def stored() -> int:
            return sum(file.stat().st_size for file in self.folder.glob("*/d?/volumes/*"))

        def body() -> Iterator[bytes]:
            before = stored()
            yield bytes(BLOCK + (1 << 16))
            wait_until("the first block is stored", lambda: stored() - before >= BLOCK * self.overhead)
            node.kill()

        with contextlib.suppress(requests.ConnectionError):
            Clients(node, credentials, self.clock, TIMEOUT).swift.send("PUT", "/later/orphan", data=body())
        assert not node.is_running, "the upload was refused"

    def _snapshot(self, name: str) -> Snapshot:
        # The jobs leave files of their own.
        self.run_jobs()
        self.stop(self.nodes)
        return self._copy(name)

    def _copy(self, name: str) -> Snapshot:
        snapshot = Snapshot(self._sandbox.folder / name, f"mistakes_{name}")
        run("cp", "--archive", self.folder, snapshot.folder)
        for node in self.nodes:
            (snapshot.folder / node.log.name).unlink()
        self._save_database(snapshot.database)
        return snapshot


class Standalone(Cloud):
    """One node with SQLite and five disks. Its policies are the erasure code 2+2 and three replicas."""

    name = "standalone"
    machines = 1
    disks = 5
    overhead = 1.9

    def _create(self) -> None:
        [node] = self.nodes
        layout = ("--device", *self._disks_of(node)[:-1], "--erasure", "2+2")
        node.up("--services", "image,volume", *layout)

    def _grow(self) -> None:
        self._command("device", "add", "d5", self._disks_of(self.victim)[-1])
        self._command("cluster", "policy", "add", SECOND_POLICY, "--replicas", 3)


class OneDisk(Cloud):
    """What `kodiak up` creates by default. Its older files were copied while it ran, and it has not restarted since."""

    name = "one-disk"
    machines = 1
    disks = 1
    # `Standalone` has the same data directory.
    tops: tuple[str, ...] = ("d1",)
    has_replicas = False
    has_restarted = False

    def _create(self) -> None:
        [node] = self.nodes
        node.up("--services", "image,volume", "--device", *self._disks_of(node))

    def _grow(self) -> None:
        self._command("cluster", "policy", "add", SECOND_POLICY, "--replicas", 1)

    def _fill(self, name: str, contents: Contents, credentials: Any) -> tuple[Snapshot, Snapshot]:
        [node] = self.nodes
        # With this clock, the thread that watches the disks runs.
        self.start([node], self.clock.shifted())
        self._grow()
        contents.write_first(Clients(node, credentials, self.clock, TIMEOUT))

        assert node.process, "the node has started"
        node.process.send_signal(signal.SIGSTOP)
        older = self._copy(f"{name}_older")
        node.process.send_signal(signal.SIGCONT)

        contents.write_second(Clients(node, credentials, self.clock, TIMEOUT))
        if self.has_crashed:
            self._wait_until_writes_are_noted()
            node.kill()
        self.stop([node])
        return older, self._copy(name)

    def _wait_until_writes_are_noted(self) -> None:
        """A copy that lacks only the last seconds before a crash cannot be told from the current file."""
        machine = self.victim.folder.parent
        notes = {machine / "data/database.generation": last_change(machine.glob("data/control.db-wal"))}
        notes |= {disk / "log-end.json": last_change(disk.glob("volumes/*.vol")) for disk in machine.glob("d?")}
        wait_until("the writes are noted", lambda: all(last_change([note]) >= at for note, at in notes.items()))


class OneDiskCrashed(OneDisk):
    name = "one-disk-crashed"
    tops = ("data", "d1")
    has_crashed = True


class TwoDisksCrashed(OneDisk):
    """Without redundancy, a disk's listings depend on the other disk's log."""

    name = "two-disks-crashed"
    disks = 2
    has_crashed = True


class Cluster(Cloud):
    """Three nodes with PostgreSQL and one disk each. Their policies are three replicas and the erasure code 2+1."""

    name = "cluster"
    machines = 3
    disks = 1
    overhead = 2.9
    DATABASE = "mistakes"

    def __init__(self, sandbox: Sandbox) -> None:
        super().__init__(sandbox)
        #: For cluster traffic and metrics. A member keeps both ports across restarts.
        self._ports = [(ReservedPort(), ReservedPort()) for _ in range(self.machines)]

    def load_database(self, template: str) -> None:
        copy_database(template, self.DATABASE)

    def _save_database(self, name: str) -> None:
        copy_database(self.DATABASE, name)

    def _create(self) -> None:
        first = self.nodes[0]
        self.load_database("template0")

        for zone, (node, (peers, metrics)) in enumerate(zip(self.nodes, self._ports, strict=True), start=1):
            options = ["--node", node.name, "--zone", zone, "--device", *self._disks_of(node)]
            options += ["--listen", FREE_PORT, "--cluster-listen", peers.address, "--metrics", metrics.address]
            if node is first:
                database = database_url(self.DATABASE)
                node.cli("cluster", "init", *options, "--part-power", 3, KODIAK_DATABASE=database)
            else:
                node.cli("cluster", "join", *options, KODIAK_TOKEN=first.join_token())
            node.up()

        first.cli("cluster", "watch")

    def _grow(self) -> None:
        self._command("cluster", "policy", "add", SECOND_POLICY, "--erasure", "2+1")


CLOUDS: dict[str, type[Cloud]] = {
    cloud.name: cloud for cloud in (Standalone, OneDisk, OneDiskCrashed, TwoDisksCrashed, Cluster)
}


def last_change(files: Iterable[Path]) -> int:
    return max(file.stat().st_mtime_ns for file in files)


def copy_database(source: str, target: str) -> None:
    psql(database_url("postgres"), f"DROP DATABASE IF EXISTS {target} WITH (FORCE)")
    psql(database_url("postgres"), f"CREATE DATABASE {target} TEMPLATE {source}")


def database_url(name: str) -> str:
    return urlsplit(os.environ["KODIAK_TEST_POSTGRES"])._replace(path=f"/{name}").geturl()


def is_serving(node: Node) -> bool:
    """endpoints.json may be left from an earlier process, or be the mistake itself."""
    with contextlib.suppress(OSError, json.JSONDecodeError, UnicodeDecodeError, KeyError):
        return node.is_running and node.process is not None and node.endpoints()["pid"] == node.process.pid
    return False
