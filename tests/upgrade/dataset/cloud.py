"""A project's networks, and servers on a joined host. Two of the servers are in the middle of an action."""

import json
from typing import Any

from harness.client import Api, Client
from harness.nodes import Deployment
from harness.system import wait_until

HOST, ZONE = "hv1", "rack2"
GATEWAY = "127.0.0.11:8775"
#: The flavor of new servers, and the target of the resize.
SMALL, LARGE = "small", "large"
PUBLIC_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8g"
METADATA = {"purpose": "upgrade"}


def populate_networks(client: Client) -> dict[str, Any]:
    """Returns each resource as the release showed it, by kind."""
    neutron = client.neutron()
    [public] = neutron("GET", "/networks?name=public").json()["networks"]
    ids: dict[str, str] = {}

    def create(kind: str, **fields: Any) -> None:
        ids[kind] = neutron.create(collection(kind), **{kind: fields})["id"]

    create("network", name="web")
    create("subnet", network_id=ids["network"], ip_version=4, cidr="10.1.0.0/24", dns_nameservers=["192.0.2.53"])
    create("router", name="web", external_gateway_info={"network_id": public["id"]})
    neutron("PUT", f"/routers/{ids['router']}/add_router_interface", json={"subnet_id": ids["subnet"]})
    create("security_group", name="ssh")
    ssh = {"direction": "ingress", "protocol": "tcp", "port_range_min": 22, "port_range_max": 22}
    create("security_group_rule", security_group_id=ids["security_group"], **ssh)
    pairs = [{"ip_address": "10.1.0.200"}]
    create("port", network_id=ids["network"], security_groups=[ids["security_group"]], allowed_address_pairs=pairs)
    create("floatingip", floating_network_id=public["id"], port_id=ids["port"])
    return {kind: neutron("GET", f"{collection(kind)}/{ids[kind]}").json()[kind] for kind in ids}


def collection(kind: str) -> str:
    return f"/{kind.replace('_', '-')}s"


def populate_servers(client: Client, deployment: Deployment, image: str, network: str) -> dict[str, str]:
    """Leaves the host stopped, so that the last two actions wait for it."""
    host, nova = deployment.hosts[HOST], client.nova()
    token = json.loads(deployment.first.cli("host", "token", HOST, "--json"))["token"]
    host.cli("host", "join", "--driver=test", f"--zone={ZONE}", f"--token={token}")
    host.start()
    host.wait_until_ready()
    for name, ram in {SMALL: 64, LARGE: 128}.items():
        client.nova("admin").create("/flavors", flavor={"id": name, "name": name, "ram": ram, "vcpus": 1, "disk": 1})
    nova.create("/os-keypairs", keypair={"name": "writer", "public_key": PUBLIC_KEY})

    ids = {name: create_server(nova, name, image, network) for name in ("stopped", "resizing")}
    for server in ids.values():
        wait_for_status(nova, server, "ACTIVE")
    nova("POST", f"/servers/{ids['stopped']}/action", json={"os-stop": None})
    wait_for_status(nova, ids["stopped"], "SHUTOFF")

    host.stop()
    nova("POST", f"/servers/{ids['resizing']}/action", json={"resize": {"flavorRef": LARGE}})
    ids["building"] = create_server(nova, "building", image, network)
    wait_until("the new server has its port", lambda: bool(show(nova, ids["building"])["addresses"]))
    return ids


def create_server(nova: Api, name: str, image: str, network: str) -> str:
    fields = {"name": name, "imageRef": image, "flavorRef": SMALL, "networks": [{"uuid": network}]}
    fields |= {"availability_zone": ZONE, "key_name": "writer"}
    return str(nova.create("/servers", server={**fields, "metadata": METADATA})["id"])


def show(nova: Api, server: str) -> Any:
    return nova("GET", f"/servers/{server}").json()["server"]


def wait_for_status(nova: Api, server: str, status: str) -> None:
    def has_status() -> bool:
        shown = show(nova, server)
        if shown["status"] == "ERROR":
            raise RuntimeError(f"server {shown['name']} failed: {shown.get('fault')}")
        return bool(shown["status"] == status and shown["OS-EXT-STS:task_state"] is None)

    wait_until(f"server {server} is {status}", has_status)
