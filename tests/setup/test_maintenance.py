"""Maintenance, reboots, a rolling restart and a shutdown of three machines, with servers on libvirt's test driver."""

import json
import os
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests
from failover.machine import DATA, KODIAK, Lan
from framework import kodiak, wait_until
from reboots import Traffic, reboot, run_for_long, shut_down
from site_machines import CLOUD, boot_cloud_member, lines, new_machine, setup, status, wait_until_protected
from test_servers import FAILOVER, Servers, messages

NOTHING = {"servers": 0, "volumes": 0, "routers": False, "database_primary": False, "address": False}


class Cloud:
    """One server on each machine. The first machine has the routers, the primary and the address."""

    def __init__(self, lan, folder):
        self.machines = [new_machine(lan) for _ in range(3)]
        printed = setup(self.machines[0], *CLOUD)
        for machine, line in zip(self.machines[1:], lines(printed), strict=True):
            setup(machine, line)
        self.laptop = {"HOME": str(folder), "XDG_CONFIG_HOME": str(folder / "config")}
        kodiak("login", *re.findall(r"kodiak login (\S+)", printed), **self.laptop)
        wait_until_protected(self.machines[0])
        self.servers = Servers(self.machines[0], folder)
        for name in "abc":
            self.servers.launch(name, 0.2)
        self.homes = self.servers.hosts()
        assert sorted(self.homes.values()) == ["n1", "n2", "n3"]

    def run(self, *arguments, status=0):
        """Runs a command on the operator's computer."""
        environment = ["env", *(f"{name}={value}" for name, value in self.laptop.items())]
        return run_for_long([*environment, os.environ["KODIAK"], *arguments], f"$ kodiak {' '.join(arguments)}", status)

    def nodes(self):
        shown = json.loads(kodiak("maintenance", "status", "--json", **self.laptop).stdout)
        return {node["node"]: node for node in shown["nodes"]}

    def volume_hosts(self):
        """The node that serves each server's root volume. A volume lists no attachment while it is handed over."""
        volumes = self.servers.client.call("GET", f"{self.servers.catalog['block-storage']}/volumes/detail").json()
        names = {server["id"]: name for name, server in self.servers.all().items()}
        return {
            names[attachment["server_id"]]: volume["os-vol-host-attr:host"].split("@")[0]
            for volume in volumes["volumes"]
            for attachment in volume["attachments"]
        }

    def actions(self):
        return [
            (action["action"], action["message"])
            for server in self.servers.all().values()
            for action in self.servers.call("GET", f"/servers/{server['id']}/os-instance-actions")["instanceActions"]
        ]

    def wait_until_all_is_home(self):
        def look():
            phases = {(node["phase"], node["unready"]) for node in self.nodes().values()}
            return phases, self.servers.hosts(), self.volume_hosts()

        home = {(None, None)}, self.homes, self.homes
        failures = (requests.RequestException, AssertionError)
        wait_until("all is home", look, FAILOVER, accept=lambda now: now == home, retry_on=failures, interval=2)


@pytest.fixture(scope="module")
def cloud(tmp_path_factory):
    folder = tmp_path_factory.mktemp("maintenance")
    with Lan(folder) as lan:
        try:
            yield Cloud(lan, folder)
        finally:
            for machine in lan.machines:
                if machine.is_on:
                    machine.save_logs()
    for image in folder.glob("*.img"):
        image.unlink()


def test_maintenance_moves_everything_outlasts_a_reboot_and_brings_the_guests_back(cloud):
    first, second, _ = cloud.machines
    assert cloud.volume_hosts() == cloud.homes
    assert cloud.nodes()["n1"]["serves"] == {**dict.fromkeys(NOTHING, True), "servers": 1, "volumes": 0}
    assert "It serves 1 server, the routers" in cloud.run("node", "may-stop", "n1")
    assert 'no machine "n9"' in cloud.run("maintenance", "start", "n9", status=1)

    with Traffic(cloud.servers.client) as traffic:
        assert "n1 is in maintenance, and may stop" in cloud.run("maintenance", "start", "n1")
        cloud.run("maintenance", "status")
        assert cloud.nodes()["n1"]["serves"] == NOTHING and not first.holds("10.93.0.240")
        hosts = cloud.servers.hosts()
        assert hosts.keys() == cloud.homes.keys() and "n1" not in hosts.values() and cloud.volume_hosts() == hosts
        # The former primary takes a moment to follow the new one.
        wait_until("every standby is ready", lambda: not messages(status(second), "standby-unready"), interval=1)
        assert messages(status(second), "maintenance")
        assert "cannot spare n2 too" in cloud.run("maintenance", "start", "n2", status=1)

        shut_down(first)
        assert "n1 does not respond, and the cluster cannot" in cloud.run("maintenance", "start", "n2", status=1)
        assert cloud.nodes()["n2"]["phase"] is None
        assert "It is in maintenance" in messages(status(second), "node-down")[0]
        boot_cloud_member(first)
        wait_until_protected(second)
        assert (cloud.nodes()["n1"]["phase"], cloud.nodes()["n1"]["serves"]) == ("maintenance", NOTHING)
        assert "n1 is in service" in cloud.run("maintenance", "end", "n1")
        assert cloud.servers.hosts() == cloud.homes
        cloud.wait_until_all_is_home()

    assert traffic.failures == []
    assert not messages(status(second), "maintenance")


def test_two_maintenances_that_start_together_are_not_both_accepted(cloud):
    def start(name):
        return kodiak("maintenance", "start", name, check=False, **cloud.laptop)

    for _ in range(3):
        cloud.wait_until_all_is_home()
        with ThreadPoolExecutor() as pool:
            results = list(pool.map(start, ["n2", "n3"]))
        assert any("cannot spare" in result.stderr for result in results), results
        assert [node["phase"] for node in cloud.nodes().values()].count("maintenance") < 2
        for name in "n2", "n3":
            cloud.run("maintenance", "end", name)


def test_a_guest_that_cannot_move_is_named_and_keeps_its_node_from_stopping(cloud):
    cloud.wait_until_all_is_home()
    cloud.servers.set_hosts("disabled", "n1", "n2")

    printed = cloud.run("maintenance", "start", "n3", status=1)
    [name] = [name for name, host in cloud.homes.items() if host == "n3"]
    assert re.search(rf'have not moved:\n  Server "{name}" .*No valid host', printed)
    assert "still serves 1 server" in cloud.run("node", "may-stop", "n3", status=2)

    cloud.run("maintenance", "end", "n3")
    cloud.servers.set_hosts("enabled", "n1", "n2")


def test_all_machines_reboot_in_turn_and_no_request_fails(cloud):
    cloud.wait_until_all_is_home()
    with Traffic(cloud.servers.client) as traffic:
        for machine in cloud.machines:
            assert f"{machine.name} may reboot" in reboot(machine)
            # The next reboot has to wait for the rest by itself.
            wait_until("the node responds", lambda it=machine: cloud.nodes()[it.name]["process"], FAILOVER, interval=1)
        cloud.wait_until_all_is_home()

    assert traffic.failures == []
    assert set(cloud.actions()) == {("create", None), ("live-migration", None)}


def test_a_drained_host_stays_disabled_after_a_reboot(cloud):
    def state():
        services = cloud.servers.call("GET", "/os-services?host=n3&binary=nova-compute")["services"]
        return services[0]["status"]

    cloud.wait_until_all_is_home()
    [name] = [name for name, host in cloud.homes.items() if host == "n3"]
    cloud.run("host", "drain", "n3")
    reboot(cloud.machines[2])
    wait_until_protected(cloud.machines[0])
    wait_until("n3 is in service", lambda: cloud.nodes()["n3"]["phase"] is None, FAILOVER, interval=1)
    assert state() == "disabled"

    cloud.run("maintenance", "end", "n3")
    assert state() == "enabled"
    move = {"os-migrateLive": {"host": "n3", "block_migration": "auto"}}
    cloud.servers.call("POST", f"/servers/{cloud.servers.all()[name]['id']}/action", **move)


def test_a_rolling_restart_fails_no_request_and_stops_at_a_wrong_setting(cloud):
    cloud.wait_until_all_is_home()
    before = cloud.nodes()
    with Traffic(cloud.servers.client) as traffic:
        assert "Every node has restarted" in cloud.run("cluster", "restart")
    assert traffic.failures == []
    after = cloud.nodes()
    assert all(after[name]["process"] != before[name]["process"] for name in before)

    first, _, third = cloud.machines
    config = first.path(DATA / "kodiak.toml").read_text()
    first.write(DATA / "kodiak.toml", f"typo = 1\n{config}")
    printed = run_for_long(third.command(KODIAK, "cluster", "restart", "--data", DATA), "with a typo on n1", status=1)
    first.write(DATA / "kodiak.toml", config)
    assert "stopped at n1, before n2, n3" in printed and "typo" in printed
    assert [it["process"] for it in cloud.nodes().values()] == [it["process"] for it in after.values()]


def test_machines_that_shut_down_together_move_nothing(cloud):
    cloud.wait_until_all_is_home()
    before = cloud.actions()

    with ThreadPoolExecutor() as pool:
        assert all("is stopping too" in printed for printed in pool.map(shut_down, cloud.machines))
    for machine in cloud.machines:
        boot_cloud_member(machine)

    cloud.wait_until_all_is_home()
    assert [it for it in cloud.actions() if it[0] != "recover"] == [it for it in before if it[0] != "recover"]


def test_a_shutdown_of_the_cloud_stops_everything_without_a_failover(cloud):
    cloud.wait_until_all_is_home()
    wait_until_protected(cloud.machines[0])
    log = DATA / "database/log/patroni.log"
    promotions = [it.path(log).read_text().count("promoted self") for it in cloud.machines]
    assert "add --yes" in cloud.run("cluster", "shutdown", status=1)
    for machine in cloud.machines:
        machine.hold_service("kodiak")

    assert "The cloud is shut down" in cloud.run("cluster", "shutdown", "--yes")

    for machine, before in zip(cloud.machines, promotions, strict=True):
        daemons = "postgres|patroni|etcd|ovn-|ovs|libvirtd|qemu"
        assert machine.run("pgrep", "-l", "-r", "R,S,D", daemons, check=False).stdout == ""
        wait_until("its exit", lambda it=machine: not it.run("pgrep", "-f", "^[^ ]*kodiak up", check=False).stdout)
        assert machine.path(log).read_text().count("promoted self") == before
    for machine in cloud.machines:
        machine.run("sync", user="root")
        machine.power_off()
        boot_cloud_member(machine)
    cloud.wait_until_all_is_home()
    assert "evacuate" not in dict(cloud.actions())
