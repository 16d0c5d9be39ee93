"""Highly available servers on libvirt's test driver. Their guests cost nothing, and end with their Kodiak process."""

import contextlib
import itertools
import re
from collections.abc import Sequence
from typing import Any

from framework import Api, wait_until

from . import checks
from .apis import REQUEST_TIMEOUT, Apis, successful
from .cloud import METRICS_PORT, TIMEOUT
from .history import Census
from .machine import Machine

#: The smallest flavor of a new cloud.
FLAVOR = "1"


class Servers:
    """One on each machine."""

    def __init__(self, apis: Apis, machines: Sequence[Machine]) -> None:
        self._apis = apis
        self._machines = machines
        self._numbers = itertools.count()
        #: By name.
        self._ids: dict[str, str] = {}

        host = machines[0].address
        about = {"name": "empty", "disk_format": "raw", "container_format": "bare"}
        self._image = successful(apis.image(host, "POST", "/images", json=about)).json()["id"]
        successful(apis.upload(host, self._image, bytes(1 << 16)))
        self.spread(Census({}, {it.name: 0 for it in machines}))

    def spread(self, census: Census) -> None:
        """Replaces the servers that share a machine, so that the next fault hits one wherever it strikes."""
        if all(census.guests.values()):
            return
        kept = {host: name for name, host in census.hosts.items()}
        for name in census.hosts.keys() - kept.values():
            self._call(self._machines[0], "DELETE", f"/servers/{self._ids.pop(name)}")
        for host in census.guests.keys() - kept.keys():
            self._launch(host)

        census = self.wait_until_running(self._machines)
        problems = list(checks.misplaced_servers(census))
        assert not problems, f"new servers do not start without a fault: {problems}"
        assert all(census.guests.values()), census

    def wait_until_running(self, live: Sequence[Machine]) -> Census:
        """Returns the last census. A timeout is no error here: the checks report it from the history."""
        taken = []

        def is_right() -> bool:
            taken.append(self._census(live))
            return not any(checks.misplaced_servers(taken[-1]))

        with contextlib.suppress(AssertionError):
            wait_until("the servers run", is_right, TIMEOUT, interval=1)
        return taken[-1]

    def _launch(self, host: str) -> None:
        name = f"server-{next(self._numbers)}"
        server = {"name": name, "imageRef": self._image, "flavorRef": FLAVOR, "networks": "none", "host": host}
        body = {"server": server | {"metadata": {"HA_Enabled": "True"}}}
        self._ids[name] = self._call(self._machines[0], "POST", "/servers", json=body)["server"]["id"]

    def _census(self, live: Sequence[Machine]) -> Census:
        hosts = {name: self._host_of(server, live[0]) for name, server in self._ids.items()}
        return Census(hosts, {it.name: _running_guests(it) for it in live})

    def _host_of(self, server: str, asked: Machine) -> str:
        """The database alone does not prove that a guest runs. Its diagnostics come from the hypervisor."""
        try:
            shown = self._call(asked, "GET", f"/servers/{server}")["server"]
            if (shown["status"], shown["host_status"]) != ("ACTIVE", "UP"):
                return ""
            is_running = self._call(asked, "GET", f"/servers/{server}/diagnostics")["state"] == "running"
        except OSError:
            return ""
        return str(shown["OS-EXT-SRV-ATTR:host"]) if is_running else ""

    def _call(self, asked: Machine, method: str, path: str, **options: Any) -> Any:
        response = successful(self._apis.compute(asked.address, method, path, **options))
        return response.json() if response.content else None


def _running_guests(machine: Machine) -> int | None:
    try:
        metrics = Api(f"http://{machine.address}:{METRICS_PORT}/metrics", {}).send("GET", timeout=REQUEST_TIMEOUT)
    except OSError:
        return None
    found = re.search(r"(?m)^kodiak_compute_running_guests (\d+)", metrics.text)
    return int(found[1]) if found else None
