"""Clients for the public APIs of one node."""

import json
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from functools import cached_property
from typing import Any
from unittest import mock

import botocore.auth  # type: ignore[import-untyped]
import botocore.awsrequest  # type: ignore[import-untyped]
import botocore.config  # type: ignore[import-untyped]
import botocore.credentials  # type: ignore[import-untyped]
import botocore.session  # type: ignore[import-untyped]
import requests
import urllib3

from .nodes import Node
from .system import TIMEOUT, Clock

#: The project and the password of every user in the data set.
PROJECT = "research"
PASSWORD = "Throw-away-test-password-1"
#: Shared because a session loads the S3 model only once. It ignores the user's AWS profile.
BOTOCORE = botocore.session.Session(
    {"profile": (None, None, None, None), "config_file": (None, None, "/dev/null", None)}
)
# A fixture's certificates are valid only by the nodes' clock. test_stored_tls.py verifies them instead.
urllib3.disable_warnings(urllib3.exceptions.InsecureRequestWarning)


@dataclass(frozen=True)
class Api:
    """An HTTP API at a base URL."""

    url: str
    headers: Mapping[str, str] = field(default_factory=dict)

    def __call__(self, method: str, path: str = "", **options: Any) -> requests.Response:
        """Sends a request that must succeed."""
        response = self._send(method, path, **options)
        if not response.ok:
            raise RuntimeError(f"{method} {response.url} returned {response.status_code}: {response.text[:500]}")
        return response

    def status(self, method: str, path: str = "", **options: Any) -> int:
        return self._send(method, path, **options).status_code

    def create(self, path: str, **body: Mapping[str, Any]) -> Any:
        """Posts an OpenStack envelope such as `user={...}` and unwraps the response."""
        [kind] = body
        return self("POST", path, json=body).json()[kind]

    def with_token(self, token: str) -> "Api":
        return Api(self.url, {**self.headers, "X-Auth-Token": token})

    def _send(self, method: str, path: str, **options: Any) -> requests.Response:
        with requests.Session() as session:
            session.trust_env = False
            session.headers.update(self.headers)
            return session.request(method, self.url + path, timeout=TIMEOUT, verify=False, **options)


class Client:
    """`s3` and `swift` act as the user in kodiak.toml. The OpenStack services act as Keystone users."""

    def __init__(self, node: Node, credentials: Mapping[str, str]) -> None:
        self._credentials = credentials
        self._endpoints = node.endpoints()
        self._tokens: dict[str, str] = {}
        self._config = node.config

    @cached_property
    def identity(self) -> Api:
        if "identity" in self._endpoints:
            return Api(self._endpoints["identity"]["auth_url"])
        # Only the node that has the administrator's password lists identity in endpoints.json.
        config = tomllib.loads(self._config.read_text())
        return Api(f"{'https' if 'tls' in config else 'http'}://{config['identity']['listen']}/v3")

    @cached_property
    def s3(self) -> Any:
        return self.s3_as(self._credentials["access_key"], self._credentials["key"])

    @cached_property
    def iam(self) -> Any:
        return self.aws("iam", self._credentials["access_key"], self._credentials["key"])

    def s3_as(self, access: str, secret: str, token: str | None = None) -> Any:
        return self.aws("s3", access, secret, token)

    def aws(self, service: str, access: str, secret: str, token: str | None = None) -> Any:
        config = botocore.config.Config(proxies={}, read_timeout=TIMEOUT, retries={"max_attempts": 0})
        return BOTOCORE.create_client(
            service,
            endpoint_url=self._endpoints["s3"]["url"],
            region_name=self._endpoints["s3"]["region"],
            aws_access_key_id=access,
            aws_secret_access_key=secret,
            aws_session_token=token,
            config=config,
            verify=False,
        )

    def post_signed(self, path: str, body: Mapping[str, Any]) -> Any:
        return self._call_signed("POST", path, json.dumps(body).encode())

    def get_signed(self, path: str) -> Any:
        return self._call_signed("GET", path, b"")

    def _call_signed(self, method: str, path: str, data: bytes) -> Any:
        """Calls one of Kodiak's own JSON routes on the S3 port."""
        s3 = self._endpoints["s3"]
        keys = botocore.credentials.Credentials(self._credentials["access_key"], self._credentials["key"])

        request = botocore.awsrequest.AWSRequest(method, s3["url"] + path, data=data)
        botocore.auth.S3SigV4Auth(keys, "s3", s3["region"]).add_auth(request)
        return Api(s3["url"], dict(request.headers))(method, path, data=data).json()

    @cached_property
    def swift(self) -> Api:
        login = {"X-Auth-User": self._credentials["user"], "X-Auth-Key": self._credentials["key"]}
        headers = Api(self._endpoints["swift"]["auth_url"], login)("GET").headers
        return Api(headers["X-Storage-Url"]).with_token(headers["X-Auth-Token"])

    def project_account(self, project_id: str, user: str) -> Api:
        return Api(f"{self._endpoints['s3']['url']}/v1/AUTH_{project_id}").with_token(self.token(user))

    def token(self, user: str) -> str:
        if user not in self._tokens:
            response = self.identity("POST", "/auth/tokens", json=self.login_request(user))
            self._tokens[user] = response.headers["X-Subject-Token"]
        return self._tokens[user]

    def login_request(self, user: str) -> dict[str, Any]:
        password, project = (self._credentials["admin_password"], "admin") if user == "admin" else (PASSWORD, PROJECT)
        account = {"name": user, "domain": {"id": "default"}, "password": password}
        scope = {"project": {"name": project, "domain": {"id": "default"}}}
        return {"auth": {"identity": {"methods": ["password"], "password": {"user": account}}, "scope": scope}}

    def keystone(self, user: str = "admin") -> Api:
        return self.identity.with_token(self.token(user))

    def glance(self) -> Api:
        return Api(f"{self._endpoints['image']}/v2").with_token(self.token("writer"))

    def cinder(self, user: str = "writer") -> Api:
        version = {"OpenStack-API-Version": "volume 3.71"}
        return Api(f"{self._endpoints['volume']}/v3", version).with_token(self.token(user))

    def neutron(self) -> Api:
        return Api(f"{self._endpoints['network']}/v2.0").with_token(self.token("writer"))

    def nova(self, user: str = "writer") -> Api:
        version = {"OpenStack-API-Version": "compute 2.96"}
        return Api(f"{self._endpoints['compute']}/v2.1", version).with_token(self.token(user))


@contextmanager
def signing_clock(clock: Clock) -> Iterator[None]:
    """Dates S3 signatures by the nodes' clock, because S3 rejects a skew above 15 minutes."""

    def now(remove_tzinfo: bool = True) -> datetime:
        return clock.now().replace(tzinfo=None) if remove_tzinfo else clock.now()

    with (
        mock.patch("botocore.auth.get_current_datetime", now),
        mock.patch("botocore.crt.auth.get_current_datetime", now),
    ):
        yield
