"""Networks, servers, unfinished actions and a joined host that a release stored."""

import pytest
from dataset.cloud import HOST, LARGE, METADATA, PUBLIC_KEY, collection, create_server, show, wait_for_status
from harness.system import wait_until

pytestmark = pytest.mark.stores("networks", "servers")


@pytest.mark.first_node
def test_networks(client, manifest):
    for kind, stored in manifest["networks"].items():
        shown = client.neutron()("GET", f"{collection(kind)}/{stored['id']}").json()[kind]
        assert {name: shown[name] for name in stored} == stored


@pytest.mark.once
def test_a_stored_subnet_allocates_only_free_addresses(client, manifest):
    neutron, stored = client.neutron(), manifest["networks"]["port"]
    fields = {"network_id": stored["network_id"]}
    assert neutron.status("POST", "/ports", json={"port": {**fields, "fixed_ips": stored["fixed_ips"]}}) == 409
    neutron.create("/ports", port=fields)
    ports = neutron("GET", "/ports", params=fields).json()["ports"]
    addresses = [address["ip_address"] for port in ports for address in port["fixed_ips"]]
    assert len(set(addresses)) == len(ports)


@pytest.mark.first_node
def test_servers(client, manifest):
    nova = client.nova()
    assert nova("GET", "/os-keypairs/writer").json()["keypair"]["public_key"] == PUBLIC_KEY
    for name, server in manifest["servers"].items():
        shown = show(nova, server)
        assert (shown["name"], shown["metadata"], shown["key_name"]) == (name, METADATA, "writer")
        assert list(shown["addresses"]) == ["web"]


@pytest.mark.once
def test_the_host_reconnects_and_the_actions_finish(client, deployment, manifest):
    nova, ids, host = client.nova(), manifest["servers"], deployment.hosts[HOST]
    statuses = {name: show(nova, server)["status"] for name, server in ids.items()}
    assert statuses == {"stopped": "SHUTOFF", "resizing": "RESIZE", "building": "BUILD"}
    host.start()
    host.wait_until_ready()

    wait_for_status(nova, ids["building"], "ACTIVE")
    wait_for_status(nova, ids["resizing"], "VERIFY_RESIZE")
    nova("POST", f"/servers/{ids['resizing']}/action", json={"confirmResize": None})
    wait_for_status(nova, ids["resizing"], "ACTIVE")
    assert show(nova, ids["resizing"])["flavor"]["original_name"] == LARGE
    nova("POST", f"/servers/{ids['stopped']}/action", json={"os-start": None})
    wait_for_status(nova, ids["stopped"], "ACTIVE")

    new = create_server(nova, "new", manifest["images"]["active"], manifest["networks"]["network"]["id"])
    wait_for_status(nova, new, "ACTIVE")
    assert show(client.nova("admin"), new)["OS-EXT-SRV-ATTR:host"] == HOST
    nova("DELETE", f"/servers/{new}")
    wait_until("the new server is gone", lambda: nova.status("GET", f"/servers/{new}") == 404)
    host.stop()
