"""Requests to S3 and the OpenStack APIs, as the administrator. None is retried, and any error is an `OSError`."""

from typing import Any

import requests
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials as Keys
from framework import Api, log_in, wait_until

from .cloud import TIMEOUT, Cloud

BUCKET = "history"
#: Seconds to wait for a connection, and for a response.
REQUEST_TIMEOUT = (2, 10)


class Apis:
    """`host` is the IP address of a machine, or the cloud's one address."""

    def __init__(self, cloud: Cloud) -> None:
        """Logs in, and creates the bucket."""
        self._credentials = cloud.credentials
        host = cloud.machines[0].address

        def login() -> str:
            return log_in(f"http://{host}:5000/v3", "admin", self._credentials.password, "admin")

        self.token = wait_until("a login succeeds", login, TIMEOUT, retry_on=(AssertionError, OSError), interval=1)
        wait_until("the bucket exists", lambda: self.s3(host, "PUT", "").ok, TIMEOUT, retry_on=OSError, interval=1)

    def s3(self, host: str, method: str, key: str, body: bytes = b"", **options: Any) -> requests.Response:
        url = f"http://{host}:8080/{BUCKET}/{key}"
        request = AWSRequest(method, url, data=body)
        keys = Keys(self._credentials.access_key, self._credentials.secret_key)
        S3SigV4Auth(keys, "s3", self._credentials.region).add_auth(request)
        return Api(url, dict(request.headers)).send(method, data=body, **{"timeout": REQUEST_TIMEOUT, **options})

    def identity(self, host: str, method: str, path: str, **options: Any) -> requests.Response:
        return self._openstack(f"http://{host}:5000/v3{path}", method, options)

    def image(self, host: str, method: str, path: str, **options: Any) -> requests.Response:
        return self._openstack(f"http://{host}:9292/v2{path}", method, options)

    def volume(self, host: str, method: str, path: str, **options: Any) -> requests.Response:
        return self._openstack(f"http://{host}:8776/v3{path}", method, options)

    def compute(self, host: str, method: str, path: str, **options: Any) -> requests.Response:
        return self._openstack(f"http://{host}:8774/v2.1{path}", method, options, "compute 2.74")

    def upload(self, host: str, image: str, data: bytes) -> requests.Response:
        octets = {"Content-Type": "application/octet-stream"}
        return self.image(host, "PUT", f"/images/{image}/file", data=data, headers=octets)

    def _openstack(
        self, url: str, method: str, options: dict[str, Any], version: str = "volume 3.71"
    ) -> requests.Response:
        headers = {"X-Auth-Token": self.token, "OpenStack-API-Version": version}
        return Api(url, headers).send(method, **{"timeout": REQUEST_TIMEOUT, **options})


def successful(response: requests.Response) -> requests.Response:
    if not response.ok:
        raise OSError(f"{response.status_code} {response.text[:200]}")
    return response
