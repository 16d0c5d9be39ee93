"""HTTP clients for Swift, the OpenStack APIs and the metrics listener."""

from typing import Any

import requests

from .wait import TIMEOUT, wait_until


class Api:
    """An HTTP API at a base URL. It ignores the environment's proxy settings."""

    def __init__(self, url: str, headers: dict[str, str] | None = None) -> None:
        self.url = url
        self.headers = headers or {}

    def send(self, method: str, path: str = "", **options: Any) -> requests.Response:
        """Sends a request, and returns the response whatever its status is."""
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


def log_in(auth_url: str, user: str, password: str, project: str) -> str:
    """Returns a project-scoped token of a user in the default domain."""
    domain = {"id": "default"}
    identity = {"methods": ["password"], "password": {"user": {"name": user, "domain": domain, "password": password}}}
    request = {"auth": {"identity": identity, "scope": {"project": {"name": project, "domain": domain}}}}
    return Api(auth_url)("POST", "/auth/tokens", json=request).headers["X-Subject-Token"]


def wait_until_available(cinder: Api, kind: str, resource_id: str) -> Any:
    """Waits for a volume, snapshot or backup, and returns it. An error status fails at once."""

    def fetch() -> Any:
        resource = cinder("GET", f"/{kind}s/{resource_id}").json()[kind]
        assert not resource["status"].startswith("error"), resource
        return resource

    return wait_until(f"{kind} {resource_id} is available", fetch, accept=lambda it: it["status"] == "available")
