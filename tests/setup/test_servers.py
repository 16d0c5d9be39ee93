"""What `kodiak status` says about highly available servers, compared with the failure of a machine."""

import json
import re
from pathlib import Path
from typing import Any

import requests
from failover.machine import Lan, Machine
from framework import wait_until
from site_machines import ADDRESS, CLOUD, Client, boot, setup, status, three_machines, wait_until_protected

#: The default of `compute.reserved_memory`, in MiB.
RESERVED = 1024
#: Seconds for a failover on a busy machine.
FAILOVER = 400


class Servers:
    """Servers on libvirt's test driver, whose sizes are shares of one machine's memory."""

    def __init__(self, first: Machine, folder: Path) -> None:
        self.client = Client(first, folder)
        self.catalog = self.client.log_in(ADDRESS)
        about = {"name": "empty", "disk_format": "raw", "container_format": "bare"}
        self.image = self.client.call("POST", f"{self.catalog['image']}/v2/images", json=about).json()["id"]
        octets = {"Content-Type": "application/octet-stream"}
        url = f"{self.catalog['image']}/v2/images/{self.image}/file"
        self.client.call("PUT", url, data=bytes(1 << 16), headers=octets)
        self.memory = self.call("GET", "/os-hypervisors/detail")["hypervisors"][0]["memory_mb"] - RESERVED
        self.call("PUT", "/os-quota-class-sets/default", quota_class_set={"ram": -1})

    def call(self, method: str, path: str, version: str = "2.74", **body: Any) -> Any:
        headers = {"OpenStack-API-Version": f"compute {version}"}
        response = self.client.call(method, self.catalog["compute"] + path, json=body or None, headers=headers)
        return response.json() if response.content else None

    def all(self) -> dict[str, Any]:
        return {server["name"]: server for server in self.call("GET", "/servers/detail")["servers"]}

    def hosts(self) -> dict[str, str]:
        """The host of each server that runs."""
        return {
            name: server["OS-EXT-SRV-ATTR:host"]
            for name, server in self.all().items()
            if (server["status"], server["host_status"]) == ("ACTIVE", "UP")
        }

    def launch(self, name: str, share: float, **hints: str) -> None:
        flavor = {"name": name, "ram": int(self.memory * share), "vcpus": 1, "disk": 1}
        flavor = self.call("POST", "/flavors", flavor=flavor)["flavor"]["id"]
        server = {"name": name, "imageRef": self.image, "flavorRef": flavor, "networks": "none"}
        server["metadata"] = {"HA_Enabled": "True"}
        self.call("POST", "/servers", **{"server": server, "os:scheduler_hints": hints})
        wait_until(f"{name} runs", lambda: name in self.hosts(), FAILOVER, interval=1)

    def set_hosts(self, state: str, *names: str) -> None:
        for service in self.call("GET", "/os-services?binary=nova-compute")["services"]:
            if service["host"] in names:
                self.call("PUT", f"/os-services/{service['id']}", status=state)

    def wait_for_recovery(self, names: set[str], dead: Machine) -> None:
        def have_left(hosts: dict[str, str]) -> bool:
            return hosts.keys() == names and dead.name not in hosts.values()

        failure = requests.RequestException
        wait_until(f"{names} run", self.hosts, FAILOVER, accept=have_left, retry_on=failure, interval=2)


def messages(report: dict[str, Any], code: str) -> list[str]:
    return [finding["message"] for finding in report["findings"] if finding["code"] == code]


def assert_needed(machine: Machine, hosts: list[str], cause: str) -> dict[str, Any]:
    """Checks that `status` and `may-stop` spare exactly the other machines."""
    report = wait_until(
        f"{hosts} have no spare",
        lambda: status(machine),
        FAILOVER,
        accept=lambda it: it["health"] == "unprotected" and it["servers"]["hosts_without_spare"] == hosts,
        interval=2,
    )
    print(machine.kodiak("status").stdout)
    assert report["may_fail"]["without_outage"]["nodes"] == 0
    assert report["may_fail"]["without_data_loss"]["nodes"] > 0
    assert [cause in message for message in messages(report, "no-spare-host")] == [True] * len(hosts)

    for name in "n1", "n2", "n3":
        verdict = json.loads(machine.kodiak("node", "may-stop", name, "--json", check=False).stdout)
        assert any("highly available" in reason for reason in verdict["reasons"]) == (name in hosts), verdict
    return dict(report)


def check_disabled_hosts_and_groups(servers: Servers, machine: Machine) -> None:
    group = servers.call("POST", "/os-server-groups", server_group={"name": "apart", "policy": "anti-affinity"})
    servers.launch("a", 0.35, group=group["server_group"]["id"])
    host = servers.hosts()["a"]
    others = sorted({"n1", "n2", "n3"} - {host})
    servers.set_hosts("disabled", *others)
    assert_needed(machine, [host], '"service up and enabled"')
    assert re.search(rf"^{others[0]} +up +no +0", machine.kodiak("host", "list").stdout, re.M)
    servers.set_hosts("enabled", *others)

    for name in "bc":
        servers.launch(name, 0.35, group=group["server_group"]["id"])
    assert_needed(machine, ["n1", "n2", "n3"], '"server group"')
    servers.call("DELETE", f"/os-server-groups/{group['server_group']['id']}")


def test_servers_restart_exactly_where_the_status_says_so(lan: Lan, tmp_path: Path) -> None:
    machines = {machine.name: machine for machine in three_machines(lan, *CLOUD)}
    first, second, _ = machines.values()
    wait_until_protected(second)
    assert "servers" not in status(second)
    servers = Servers(first, tmp_path)
    check_disabled_hosts_and_groups(servers, second)

    # Each machine has one server, and room for a second.
    wait_until_protected(second)
    assert status(second)["servers"] == {"highly_available": 3, "running": 3, "hosts_without_spare": []}
    first.power_off()
    servers.wait_for_recovery({"a", "b", "c"}, first)
    assert re.search(r"^n1 +down +yes +0", second.kodiak("host", "list").stdout, re.M)
    setup(boot(first))
    wait_until_protected(second)

    # The machine that has two servers can now pass on only one.
    servers.launch("large", 0.7)
    report = assert_needed(second, ["n1", "n2", "n3"], '"free memory"')
    hosts = list(servers.hosts().values())
    victim = machines[max(hosts, key=hosts.count)]
    [stranded] = re.findall(rf'Without host {victim.name}, .*? "(\w+)"', "\n".join(messages(report, "no-spare-host")))
    shown = first.kodiak("server", "show", stranded).stdout
    assert "yes, but no other host can take it" in shown, shown

    victim.power_off()
    servers.wait_for_recovery({"a", "b", "c", "large"} - {stranded}, victim)
    [message] = wait_until(
        "one server is down",
        lambda: messages(status(first), "ha-server-down"),
        # A late heartbeat of a second host gives another reason for a moment.
        accept=lambda it: len(it) == 1 and "most enabled hosts" not in it[0],
        interval=2,
    )
    print(first.kodiak("status", check=False).stdout, first.kodiak("server", "list").stdout)
    assert f'"{stranded}"' in message and f"Its host {victim.name} is down" in message and "free memory" in message
    assert re.search(rf"^{stranded} +UNKNOWN \(host down\)", first.kodiak("server", "list").stdout, re.M)
    assert "ACTIVE" not in first.kodiak("server", "show", stranded).stdout
    assert "is down" in first.kodiak("server", "start", stranded, check=False).stderr
