"""The compute service on several members of a cluster."""

import json
import re

import pytest
from nodes import FREE_PORT, Api, kodiak, wait_until


def enable_compute(node, roles=None, gateway=False):
    if "unavailable" in node.cli("enable", "compute", check=False).stderr:
        pytest.skip("this build has no libvirt support")
    before, _, section = node.config.read_text().partition("[compute]\n")
    if roles:
        section = re.sub(r"roles = \[[^]]*\]", f"roles = {json.dumps(roles)}", section)
    if gateway:
        section = section.replace("[compute.hosts]\n", f'[compute.hosts]\nlisten = "{FREE_PORT}"\n')
    node.config.write_text(f"{before}[compute]\n{section}")
    return node


@pytest.mark.long
def test_members_run_their_own_roles_under_their_own_names(new_node, new_database):
    first = new_node().init("--replicas", 1, "--part-power", 4, KODIAK_DATABASE=new_database())
    enable_compute(first, ["api", "conductor"])
    checked = kodiak("config", "check", first.config)
    assert "accepts no hosts" in checked.stdout + checked.stderr
    first.up()
    proxy = first.endpoints()["s3"]["url"]
    worker = enable_compute(new_node("n2").join(first, "--roles", "api", "--proxy-url", proxy), ["scheduler"]).up()
    volumes = enable_compute(new_node("n3").join(first, "--roles", "volume"), gateway=True).up()
    wait_until("the volume node has a gateway", lambda: "hosts" in volumes.endpoints())
    assert not {"compute", "console", "hosts"} & worker.endpoints().keys()

    for command in ("enable", "lo", "198.18.1.100-198.18.1.110"), ("disable",):
        assert "runs the built-in OVN" in worker.cli("lan", *command, check=False).stderr

    token = first.admin_token()
    services = Api(first.endpoints()["compute"], {"X-Auth-Token": token})("GET", "/v2.1/os-services").json()
    listed = {(service["binary"], service["host"], service["state"]) for service in services["services"]}
    assert listed == {("nova-conductor", "n1", "up"), ("nova-scheduler", "n2", "up")}
    catalog = first.keystone(token)("GET", "/auth/catalog").json()["catalog"]
    urls = {endpoint["url"] for entry in catalog if entry["type"] == "compute" for endpoint in entry["endpoints"]}
    assert urls == {first.endpoints()["compute"] + "/v2.1"}

    worker.stop()
    before, _, section = worker.config.read_text().partition("[compute]\n")
    worker.config.write_text(before + "[compute]\n" + section.replace('host = "n2"', 'host = "n1"'))
    worker.spawn("up", "--data", worker.folder)
    assert worker.process.wait(120) != 0
    assert "which the node n1 uses" in worker.log_text()


@pytest.mark.long
def test_a_second_node_cannot_run_the_built_in_ovn(new_node, new_database):
    def with_guests(node):
        node.cli("enable", "network")
        enable_compute(node, ["api", "conductor", "compute"])
        node.config.write_text(re.sub(r'driver = "(qemu|kvm)"', 'driver = "test"', node.config.read_text()))
        return node

    first = with_guests(new_node().init("--replicas", 1, "--part-power", 4, KODIAK_DATABASE=new_database())).up()
    second = with_guests(new_node("n2").join(first))
    second.spawn("up", "--data", second.folder)
    assert second.process.wait(120) != 0
    assert "The node n1 already runs the built-in OVN" in second.log_text()
    first.stop()
    first.up()
