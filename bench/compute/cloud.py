"""A cloud of its own for a benchmark, and a small client for it."""

import contextlib
import http.client
import json
import pathlib
import re
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any
from urllib.parse import urlsplit

TIMEOUT = 900


class Cloud:
    """A running cloud. Each thread has its own keep-alive connections to it."""

    def __init__(self, data: pathlib.Path) -> None:
        self.data, self.local, self.token = data, threading.local(), ""
        self.endpoints: dict[str, Any] = json.loads((data / "endpoints.json").read_text())
        login = self.endpoints["identity"]
        user = {"name": "admin", "domain": {"id": "default"}, "password": login["password"]}
        scope = {"project": {"name": "admin", "domain": {"id": "default"}}}
        body = {"auth": {"identity": {"methods": ["password"], "password": {"user": user}}, "scope": scope}}
        response = self.send("POST", login["auth_url"] + "/auth/tokens", json.dumps(body).encode(), {})
        self.token, self.project = response.headers["X-Subject-Token"], json.load(response)["token"]["project"]["id"]

    def send(self, method: str, url: str, body: bytes | Iterable[bytes] | None,
             headers: dict[str, str]) -> http.client.HTTPResponse:
        parts = urlsplit(url)
        connection = self.local.__dict__.setdefault(parts.netloc, http.client.HTTPConnection(parts.netloc))
        usual = {"X-Auth-Token": self.token, "OpenStack-API-Version": "compute 2.96"}
        connection.request(method, url.removeprefix(f"http://{parts.netloc}"), body, usual | headers)
        response: http.client.HTTPResponse = connection.getresponse()
        if response.status >= 300:
            raise RuntimeError(f"{method} {url}: {response.status} {response.read().decode()}")
        return response

    def raw(self, service: str, request: str, body: object = None) -> bytes:
        """Sends `METHOD PATH` and returns the body of the response."""
        method, path = request.split(" ")
        content = None if body is None else json.dumps(body).encode()
        return self.send(method, self.endpoints[service] + path, content, {"Content-Type": "application/json"}).read()

    def call(self, service: str, request: str, body: object = None) -> Any:
        return json.loads(self.raw(service, request, body) or "null")

    def reconnect(self) -> None:
        """Drops this thread's connections, which the server closes after a minute without a request."""
        self.local.__dict__.clear()

    def image(self, mebibytes: int) -> str:
        """Uploads a raw image in which no chunk is zeros, and returns its id."""
        about = {"name": "disk", "disk_format": "raw", "container_format": "bare"}
        image: str = self.call("image", "POST /v2/images", about)["id"]
        chunks = (bytes([number % 251 + 1]) * 2**20 for number in range(mebibytes))
        url = f"{self.endpoints['image']}/v2/images/{image}/file"
        self.send("PUT", url, chunks, {"Content-Type": "application/octet-stream"}).read()
        self.reconnect()
        return image

    def resident_mib(self) -> float:
        status = pathlib.Path(f"/proc/{self.endpoints['pid']}/status").read_text()
        return int(status.partition("VmRSS:")[2].split()[0]) / 1024


def wait(condition: Callable[[], object], pause: float) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("the cloud did not reach the expected state")
        time.sleep(pause)


def seconds(work: Callable[[], object]) -> float:
    started = time.monotonic()
    work()
    return time.monotonic() - started


def with_test_driver(config: str) -> str:
    return re.sub(r'driver = "(qemu|kvm)"', 'driver = "test"', config)


def without_compute_and_network(config: str) -> str:
    return re.sub(r"^\[(compute|network)[].].*?(?=^\[|\Z)", "", config, flags=re.MULTILINE | re.DOTALL)


@contextlib.contextmanager
def running(kodiak: pathlib.Path, edit: Callable[[str], str] = str) -> Iterator[Cloud]:
    """Starts a new cloud whose configuration has passed through `edit`."""
    with tempfile.TemporaryDirectory(prefix="kodiak-compute-") as folder:
        data = pathlib.Path(folder, "data")

        def command(*arguments: str) -> None:
            subprocess.run([kodiak, *arguments, "--data", data], check=True, capture_output=True)

        command("up", "-d", "--devices", "1", "--listen", "127.0.0.1:0")
        command("down")
        config = data / "kodiak.toml"
        config.write_text(edit(config.read_text()))
        command("up", "-d")
        try:
            yield Cloud(data)
        finally:
            command("down")
