"""One Kodiak node on loopback, driven through its command line."""

import json
import os
import re
import subprocess
import weakref
from pathlib import Path
from typing import Any

import boto3  # type: ignore[import-untyped]
import requests
from botocore.config import Config  # type: ignore[import-untyped]

from .api import Api, log_in
from .command import run, spawn
from .ports import FREE_PORT
from .wait import TIMEOUT, wait_until

#: Characters of a log that a failure report shows.
LOG_TAIL = 4000

#: The nodes whose logs `fixtures` adds to the report of a failed test.
open_nodes: "weakref.WeakSet[Node]" = weakref.WeakSet()


class Node:
    """A data folder and the process that serves it. Get one from `new_node` or a `Sandbox`, which also end it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.name = folder.name
        self.config = folder / "kodiak.toml"
        self.log = folder.with_suffix(".log")
        self.process: subprocess.Popen[bytes] | None = None
        #: Another binary than $KODIAK for this node's next commands, such as that of an earlier release.
        self.binary: str | Path | None = None
        #: The command that Kodiak runs under, such as `ip netns exec NAME`.
        self.wrapper: tuple[str, ...] = ()
        #: Where `init` and `join` make the node listen.
        self.listen = FREE_PORT
        #: The same for the other nodes. It must be set if `listen` has a fixed port.
        self.cluster_listen: str | None = None
        open_nodes.add(self)

    # Commands

    def cli(self, *arguments: object, check: bool = True, **environment: str) -> subprocess.CompletedProcess[str]:
        """Runs a command with `--data` set to this node's folder."""
        return run(*self.wrapper, self._program(), *arguments, "--data", self.folder, check=check, **environment)

    def spawn(self, *arguments: object, **environment: str) -> None:
        """Starts a server with any command line, such as `run --config FILE`, without waiting for it."""
        assert not self.is_running, f"{self.name} is already running"
        self.process = spawn(*self.wrapper, self._program(), *arguments, log=self.log, environment=environment)

    def _program(self) -> str | Path:
        return self.binary or os.environ["KODIAK"]

    # Starting and stopping

    def up(self, *options: object, **environment: str) -> "Node":
        """Runs `kodiak up` and waits until the node serves. A new store gets free ports."""
        ports = () if self.config.exists() or "--listen" in options else ("--listen", FREE_PORT)
        (self.folder / "endpoints.json").unlink(missing_ok=True)
        self.spawn("up", "--data", self.folder, *ports, *options, **environment)

        def is_up() -> bool:
            assert self.is_running, f"{self.name} exited:\n{self.log_tail()}"
            return (self.folder / "endpoints.json").exists()

        wait_until(f"{self.name} is up", is_up)
        return self

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def stop(self) -> None:
        """Sends SIGTERM and expects a clean exit. Guests keep running."""
        assert self.process, f"{self.name} was never started"
        self.process.terminate()
        self._expect_clean_exit()

    def down(self) -> None:
        """Runs `kodiak down`, which also shuts the guests down, and expects a clean exit."""
        was_running = self.is_running
        self.cli("down")
        if was_running:
            self._expect_clean_exit()

    def kill(self) -> None:
        """Sends SIGKILL, like a crash. A node that is not running is left alone."""
        if self.process:
            self.process.kill()
            self.process.wait()

    def restart(self, *options: object, **environment: str) -> "Node":
        """Stops the node if it runs, and starts it. Free ports change, so create new clients afterwards."""
        if self.is_running:
            self.stop()
        return self.up(*options, **environment)

    def close(self) -> None:
        """Ends every process of this node, whatever state the test has left it in."""
        open_nodes.discard(self)
        self.kill()

        # A server from `up -d`, libvirt, OVN and volume exports are not children of the test process.
        if self.config.exists():
            self.cli("down", check=False)

    def _expect_clean_exit(self) -> None:
        assert self.process
        status = self.process.wait(TIMEOUT)
        assert status == 0, f"{self.name} exited with {status}:\n{self.log_tail()}"

    # Configuration and membership

    def configure(self, section: str, **keys: object) -> "Node":
        """Sets keys in one section of kodiak.toml, which the first start creates. They apply from the next start.

        A value is a string, a number, a boolean or a list of those.
        """
        heading = f"[{section}]\n"
        sections = re.split(r"^(?=\[)", self.config.read_text(), flags=re.MULTILINE)
        old = next((text for text in sections if text.startswith(heading)), heading)

        lines = [line for line in old.splitlines() if line.split(" = ")[0] not in keys]
        lines += [f"{key} = {json.dumps(value)}" for key, value in keys.items()]

        self.config.write_text("".join(text for text in sections if text != old) + "\n".join([*lines, ""]))
        return self

    def init(self, *options: object, **environment: str) -> "Node":
        """Runs `kodiak cluster init` with free ports."""
        self.cli("cluster", "init", *self._identity(), *options, check=True, **environment)
        return self

    def join(self, member: "Node", *options: object) -> "Node":
        """Runs `kodiak cluster join` with free ports and a new token from `member`."""
        self.cli("cluster", "join", *self._identity(), *options, KODIAK_TOKEN=member.join_token())
        return self

    def _identity(self) -> tuple[str, ...]:
        return ("--node", self.name, "--listen", self.listen, "--cluster-listen", self.cluster_listen or self.listen)

    def join_token(self) -> str:
        return next(word for word in self.cli("cluster", "token").stdout.split() if word.startswith("kodiak1-"))

    # State

    def status(self) -> Any:
        """The output of `kodiak cluster status --json`, which a standalone node also answers."""
        return json.loads(self.cli("cluster", "status", "--json").stdout)

    def endpoints(self) -> Any:
        """The addresses and credentials in endpoints.json."""
        return json.loads((self.folder / "endpoints.json").read_bytes())

    def health(self, path: str) -> requests.Response:
        """Requests a path of the metrics listener, such as `/readyz` or `/metrics`."""
        return Api(self.endpoints()["metrics"].removesuffix("/metrics")).send("GET", path)

    def log_text(self) -> str:
        """What the node has printed in all its runs."""
        return self.log.read_text(errors="replace") if self.log.exists() else ""

    def log_tail(self) -> str:
        """For failure reports only: what fits depends on the length of paths. It includes the log of `up -d`."""
        detached = self.folder / "kodiak.log"
        text = detached.read_text(errors="replace") if os.access(detached, os.R_OK) else ""
        return text[-LOG_TAIL:] + self.log_text()[-LOG_TAIL:]

    # Clients

    def s3(self, **other_keys: str) -> Any:
        """A boto3 client for the static administrator. It does not retry."""
        s3 = self.endpoints()["s3"]
        config = Config(proxies={}, connect_timeout=5, read_timeout=30, retries={"max_attempts": 0})
        keys = {"aws_access_key_id": s3["access_key"], "aws_secret_access_key": s3["secret_key"]} | other_keys
        return boto3.client("s3", endpoint_url=s3["url"], region_name=s3["region"], config=config, **keys)

    def swift(self) -> Api:
        """The Swift API of the static administrator's account. Paths start with the container."""
        login = self.endpoints()["swift"]
        credentials = {"X-Auth-User": login["user"], "X-Auth-Key": login["key"]}
        headers = Api(login["auth_url"], credentials)("GET").headers
        return Api(headers["X-Storage-Url"], {"X-Auth-Token": headers["X-Auth-Token"]})

    def admin_token(self) -> str:
        """Logs in to identity. Only the first node knows the administrator's password."""
        login = self.endpoints()["identity"]
        return log_in(login["auth_url"], "admin", login["password"], "admin")

    def keystone(self, token: str) -> Api:
        return Api(self.endpoints()["identity"]["auth_url"], {"X-Auth-Token": token})

    def glance(self, token: str) -> Api:
        return Api(f"{self.endpoints()['image']}/v2", {"X-Auth-Token": token})

    def cinder(self, token: str) -> Api:
        headers = {"X-Auth-Token": token, "OpenStack-API-Version": "volume 3.71"}
        return Api(f"{self.endpoints()['volume']}/v3", headers)
