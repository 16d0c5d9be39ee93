"""The Kodiak processes of a single-node store or a cluster."""

import json
import os
import subprocess
from collections.abc import Collection
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from .system import TIMEOUT, Clock, run, wait_until

#: The passphrase of every recovery kit.
PASSPHRASE = "throw-away-kit-passphrase"


class Node:
    """A data folder and the process that serves it, using the binary named by KODIAK."""

    def __init__(self, folder: Path, clock: Clock) -> None:
        self.folder = folder
        self.clock = clock
        self.config = folder / "kodiak.toml"
        self._log = folder.with_suffix(".log")
        self._binary = os.environ["KODIAK"]
        self._environment = {"PATH": os.environ["PATH"], "KODIAK_PASSPHRASE": PASSPHRASE, **clock.environment}
        self._process: subprocess.Popen[bytes] | None = None

    def cli(self, *arguments: str) -> str:
        return run(self._binary, *arguments, "--data", self.folder, env=self._environment).decode()

    @property
    def started(self) -> bool:
        return self._process is not None

    def start(self, *options: str) -> None:
        with self._log.open("ab") as log:
            command = [self._binary, "up", "--data", str(self.folder), *options]
            self._process = subprocess.Popen(command, env=self._environment, stdout=log, stderr=log)

    def wait_until_ready(self) -> None:
        def ready() -> bool:
            self._check_running()
            return (self.folder / "endpoints.json").exists()

        wait_until(f"{self.folder.name} is ready", ready)

    def _check_running(self) -> None:
        if self._process is None or self._process.poll() is not None:
            raise RuntimeError(f"{self.folder.name} is not running:\n{self.log_tail()}")

    def stop(self) -> None:
        """Shuts the node down and checks that it exits cleanly."""
        process, self._process = self._process, None
        if process is None:
            return
        process.terminate()
        try:
            status = process.wait(TIMEOUT)
        finally:
            process.kill()
        if status != 0:
            raise RuntimeError(f"{self.folder.name} exited with status {status}:\n{self.log_tail()}")

    def kill(self) -> None:
        """Ends the node as a crash would, so that it merges and archives nothing."""
        self._check_running()
        process, self._process = self._process, None
        assert process is not None
        process.kill()
        process.wait(TIMEOUT)

        # These describe the dead process, by its ports, its ID and its folder.
        for name in ("endpoints.json", "process.json"):
            (self.folder / name).unlink()

    def endpoints(self) -> Any:
        return json.loads((self.folder / "endpoints.json").read_bytes())

    def devices(self) -> list[Path]:
        return sorted(file.parent for file in self.folder.glob("*/identity"))

    def log_text(self) -> str:
        return self._log.read_text(errors="replace") if self._log.exists() else ""

    def log_tail(self) -> str:
        """For failure reports only: what fits depends on the length of paths."""
        return self.log_text()[-4000:]


class Host(Node):
    """A hypervisor host that has joined the nodes' cloud."""

    def wait_until_ready(self) -> None:
        def connected() -> bool:
            self._check_running()
            with suppress(RuntimeError):
                return bool(self.cli("host", "status"))
            return False

        wait_until(f"{self.folder.name} is connected", connected)


class Deployment:
    """Nodes, hosts and remote sites whose data folders are side by side in `root`. The caller starts the last two."""

    def __init__(
        self, root: Path, names: Collection[str], clock: Clock, hosts: Collection[str] = (), sites: Collection[str] = ()
    ) -> None:
        self.root = root
        self.nodes = {name: Node(root / name, clock) for name in names}
        self.hosts = {name: Host(root / name, clock) for name in hosts}
        self.sites = {name: Node(root / name, clock) for name in sites}
        self.first = next(iter(self.nodes.values()))

    def start(self) -> None:
        """Starts the nodes that are stopped and waits until the deployment is healthy."""
        stopped = [node for node in self.nodes.values() if not node.started]
        for node in stopped:
            node.start()
            node.wait_until_ready()
        if stopped and len(self.nodes) > 1:
            self.wait_until_settled()

    def wait_until_settled(self) -> None:
        def settled() -> bool:
            status = json.loads(self.first.cli("cluster", "status", "--json"))
            members = status["members"]
            return (
                status["to_move"] == 0
                and all(node["up"] and node["partitions"] and node["epoch"] == status["epoch"] for node in members)
                and not any(device["missing"] for node in members for device in node["devices"])
            )

        wait_until("all nodes are up and backfill is complete", settled)

    def close(self) -> None:
        """Stops every node, even if one of them fails to stop."""
        with ExitStack() as stack:
            for node in (*self.sites.values(), *self.nodes.values(), *self.hosts.values()):
                stack.callback(node.stop)
