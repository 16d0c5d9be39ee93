"""Kodiak nodes on loopback, driven through the command line."""

import json
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import boto3  # type: ignore[import-untyped]
import requests
from botocore.config import Config  # type: ignore[import-untyped]

#: Seconds that any step may take on a busy machine.
TIMEOUT = 120
FREE_PORT = "127.0.0.1:0"
T = TypeVar("T")


def wait_until(what: str, condition: Callable[[], T], timeout: float = TIMEOUT) -> T:
    """Polls until `condition` returns a true value, and returns that value."""
    deadline = time.monotonic() + timeout
    while not (value := condition()):
        assert time.monotonic() < deadline, f"timed out after {timeout} s waiting until {what}"
        time.sleep(0.05)
    return value


def kodiak(*arguments: object, check: bool = True, **environment: str) -> subprocess.CompletedProcess[str]:
    """Runs a command. The caller's `KODIAK_*` variables do not reach it."""
    command = [os.environ["KODIAK"], *map(str, arguments)]
    done = subprocess.run(command, env=_environment(environment), capture_output=True, text=True, timeout=TIMEOUT)
    if check:
        assert done.returncode == 0, f"{command[1:]} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done


def _environment(extra: dict[str, str]) -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith("KODIAK_")} | extra


class Api:
    """An HTTP API at a base URL."""

    def __init__(self, url: str, headers: dict[str, str] | None = None) -> None:
        self.url = url
        self.headers = headers or {}

    def send(self, method: str, path: str = "", **options: Any) -> requests.Response:
        with requests.Session() as session:
            session.trust_env = False
            session.headers.update(self.headers)
            return session.request(method, self.url + path, **{"timeout": TIMEOUT, **options})

    def __call__(self, method: str, path: str = "", **options: Any) -> requests.Response:
        """Sends a request that must succeed."""
        response = self.send(method, path, **options)
        assert response.ok, f"{method} {response.url} returned {response.status_code}: {response.text[:500]}"
        return response

    def create(self, path: str, **body: dict[str, Any]) -> Any:
        """Posts an envelope such as `volume={...}` and unwraps the response."""
        [kind] = body
        return self("POST", path, json=body).json()[kind]


class Node:
    """A data folder and the process that serves it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.name = folder.name
        self.config = folder / "kodiak.toml"
        self.log = folder.with_suffix(".log")
        self.process: subprocess.Popen[bytes] | None = None

    def cli(self, *arguments: object, check: bool = True, **environment: str) -> subprocess.CompletedProcess[str]:
        """Runs a command with `--data` set to this node's folder."""
        return kodiak(*arguments, "--data", self.folder, check=check, **environment)

    def spawn(self, *arguments: object, **environment: str) -> None:
        """Starts a server with any command line, such as `run --config FILE`, without waiting for it."""
        assert not self.is_running, f"{self.name} is already running"
        with self.log.open("ab") as log:
            command = [os.environ["KODIAK"], *map(str, arguments)]
            self.process = subprocess.Popen(command, env=_environment(environment), stdout=log, stderr=log)

    def up(self, *options: object, **environment: str) -> "Node":
        """Runs `kodiak up` and waits for endpoints.json. A new store gets free ports."""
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
        """Sends SIGTERM and expects a clean exit."""
        assert self.process
        self.process.terminate()
        assert self.process.wait(TIMEOUT) == 0, self.log_tail()

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()

    def init(self, *options: object, **environment: str) -> "Node":
        """Runs `kodiak cluster init` with free ports."""
        self.cli("cluster", "init", *self._identity(), *options, **environment)
        return self

    def join(self, member: "Node", *options: object) -> "Node":
        """Runs `kodiak cluster join` with free ports and a new token from `member`."""
        self.cli("cluster", "join", *self._identity(), *options, KODIAK_TOKEN=member.join_token())
        return self

    def _identity(self) -> tuple[str, ...]:
        return ("--node", self.name, "--listen", FREE_PORT, "--cluster-listen", FREE_PORT)

    def join_token(self) -> str:
        return next(word for word in self.cli("cluster", "token").stdout.split() if word.startswith("kodiak1-"))

    def status(self) -> Any:
        return json.loads(self.cli("cluster", "status", "--json").stdout)

    def endpoints(self) -> Any:
        return json.loads((self.folder / "endpoints.json").read_bytes())

    def log_text(self) -> str:
        return self.log.read_text(errors="replace") if self.log.exists() else ""

    def log_tail(self) -> str:
        """For failure reports only: what fits depends on the length of paths."""
        return self.log_text()[-4000:]

    def s3(self, **other_keys: str) -> Any:
        """A boto3 client for the static administrator. It does not retry."""
        s3 = self.endpoints()["s3"]
        config = Config(proxies={}, connect_timeout=5, read_timeout=30, retries={"max_attempts": 0})
        keys = {"aws_access_key_id": s3["access_key"], "aws_secret_access_key": s3["secret_key"]} | other_keys
        return boto3.client("s3", endpoint_url=s3["url"], region_name=s3["region"], config=config, **keys)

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


def log_in(auth_url: str, user: str, password: str, project: str) -> str:
    """Returns a project-scoped token of a user in the default domain."""
    domain = {"id": "default"}
    identity = {"methods": ["password"], "password": {"user": {"name": user, "domain": domain, "password": password}}}
    request = {"auth": {"identity": identity, "scope": {"project": {"name": project, "domain": domain}}}}
    return Api(auth_url)("POST", "/auth/tokens", json=request).headers["X-Subject-Token"]


def wait_until_available(cinder: Api, kind: str, resource_id: str) -> Any:
    """Waits for a volume, snapshot or backup, and returns it."""

    def available() -> Any:
        resource = cinder("GET", f"/{kind}s/{resource_id}").json()[kind]
        assert not resource["status"].startswith("error"), resource
        return resource if resource["status"] == "available" else None

    return wait_until(f"{kind} {resource_id} is available", available)


def psql(url: str, statement: str) -> str:
    command = ["psql", "--no-psqlrc", "--quiet", "--tuples-only", "--no-align", "--command", statement, url]
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=TIMEOUT).stdout.strip()
