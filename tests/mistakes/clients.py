"""Clients of one node, with the credentials that the cloud had before the mistake."""

import datetime
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import Any
from unittest import mock

import requests
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from clock import Clock
from framework import Api, Node, log_in, wait_until

# botocore has one clock for all threads.
_signing = threading.Lock()


class Clients:
    """Create new ones after a restart, and after the clock has jumped."""

    def __init__(self, node: Node, credentials: Any, clock: Clock, timeout: float) -> None:
        """`credentials` is the first node's endpoints.json."""
        self.node = node
        self.timeout = timeout
        self._credentials = credentials
        self._clock = clock
        self._endpoints = node.endpoints()

    def s3(self, method: str, path: str, data: bytes = b"", **options: Any) -> requests.Response:
        """Signs with the node's time."""
        keys = self._credentials["s3"]
        url = self._endpoints["s3"]["url"]
        request = AWSRequest(method, url + path, data=data, headers=options.pop("headers", {}))

        now = datetime.datetime.fromtimestamp(self._clock.now(), datetime.UTC)
        with _signing, mock.patch("botocore.auth.get_current_datetime", return_value=now):
            S3SigV4Auth(Credentials(keys["access_key"], keys["secret_key"]), "s3", keys["region"]).add_auth(request)
        return Api(url, dict(request.headers)).send(method, path, data=data, timeout=self.timeout, **options)

    @cached_property
    def swift(self) -> Api:
        login = self._credentials["swift"]
        secret = {"X-Auth-User": login["user"], "X-Auth-Key": login["key"]}
        headers = Api(self._endpoints["swift"]["auth_url"], secret)("GET").headers
        return Api(headers["X-Storage-Url"], {"X-Auth-Token": headers["X-Auth-Token"]})

    @cached_property
    def _token(self) -> str:
        assert self._endpoints.get("identity_url"), "the node has no identity service"
        return log_in(self._endpoints["identity_url"], "admin", self._credentials["identity"]["password"], "admin")

    @cached_property
    def glance(self) -> Api:
        return self.node.glance(self._token)

    @cached_property
    def cinder(self) -> Api:
        return self.node.cinder(self._token)

    def wait_until_available(self, kind: str, resource_id: str) -> str:
        def status() -> str:
            status: str = self.cinder("GET", f"/{kind}s/{resource_id}").json()[kind]["status"]
            assert not status.startswith("error"), f"the new {kind} has the status {status}"
            return status

        wait_until(f"the new {kind} is available", status, self.timeout, accept=lambda it: it == "available")
        return resource_id

    def create(self, kind: str, **fields: object) -> str:
        """Creates a volume or a backup."""
        return self.wait_until_available(kind, self.cinder.create(f"/{kind}s", **{kind: fields})["id"])

    def qemu_io(self, volume: str, *commands: str) -> subprocess.CompletedProcess[str]:
        with self._attached(volume) as url:
            words = ["qemu-io", "--format=raw", *(f"--cmd={command}" for command in commands), url]
            return subprocess.run(words, capture_output=True, text=True, timeout=self.timeout)

    @contextmanager
    def _attached(self, volume: str) -> Iterator[str]:
        # An earlier read may have failed before it could detach.
        for left in self.cinder("GET", "/attachments", params={"volume_id": volume}).json()["attachments"]:
            self.cinder("DELETE", f"/attachments/{left['id']}", timeout=self.timeout)

        request = {"attachment": {"volume_uuid": volume, "connector": {"host": "client"}}}
        attachment = self.cinder("POST", "/attachments", json=request, timeout=self.timeout).json()["attachment"]
        yield "nbd+unix:///{export}?socket={socket}".format_map(attachment["connection_info"])
        self.cinder("DELETE", f"/attachments/{attachment['id']}", timeout=self.timeout)
