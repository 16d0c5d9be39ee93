"""Clouds with all services. Their servers use libvirt's test driver."""

import json
import re
import tomllib
from pathlib import Path

import pytest
import requests
from failover.machine import DATA, UID, Lan, Machine
from framework import kodiak, wait_until
from site_machines import (
    ADDRESS,
    CLOUD,
    DISK,
    RANGE,
    Client,
    kill_after,
    lines,
    new_machine,
    rebuild,
    refusal,
    setup,
    status,
    three_machines,
    wait_until_protected,
    write_kit,
)


def hypervisors(client: Client, catalog: dict[str, str]) -> list[str]:
    services = client.call("GET", f"{catalog['compute']}/os-services?binary=nova-compute").json()["services"]
    return sorted(service["host"] for service in services if service["state"] == "up")


def create_network(client: Client, name: str) -> None:
    catalog = client.log_in(ADDRESS)
    client.call("POST", f"{catalog['network']}/v2.0/networks", json={"network": {"name": name}})


def files_of_other_users(machine: Machine) -> str:
    return machine.run("find", DATA, "-xdev", "!", "-uid", UID, user="root").stdout


def test_three_machines_survive_the_first_and_replace_it(lan: Lan, tmp_path: Path) -> None:
    first, second, third = (new_machine(lan) for _ in range(3))
    printed = setup(first, *CLOUD)
    client = Client(first, tmp_path)
    assert f"Dashboard  https://{ADDRESS}:8088" in printed and "recovery create" in printed
    create_network(client, "with-one-machine")

    for machine, line in zip((second, third), lines(printed), strict=True):
        setup(machine, line)
    wait_until_protected(second)
    print(second.kodiak("status").stdout)

    catalog = client.log_in(ADDRESS)
    assert len(catalog) >= 6 and all(url.startswith(f"https://{ADDRESS}:") for url in catalog.values()), catalog
    wait_until("all run guests", lambda: hypervisors(client, catalog), accept=lambda it: it == ["n1", "n2", "n3"])
    for machine in first, second, third:
        client.log_in(machine.address)
        assert tomllib.loads(machine.path(DATA / "kodiak.toml").read_text())["cluster"]["ovn_failover"]
        assert "Floating IPs are" in machine.kodiak("lan", "show").stdout
        assert files_of_other_users(machine) == ""

    [token] = re.findall(r"kodiak login (\S+)", printed)
    laptop = {"HOME": str(tmp_path), "XDG_CONFIG_HOME": str(tmp_path / "config")}
    kodiak("login", token, check=True, **laptop)
    assert "3 of 3 nodes" in kodiak("status", check=False, **laptop).stdout

    client.s3(ADDRESS).create_bucket(Bucket="notes")
    client.s3(ADDRESS).put_object(Bucket="notes", Key="first", Body=b"kept")
    assert "it is running" in refusal(second, "--replace", "n1")
    wait_until_protected(second)
    first.power_off()
    failure = requests.RequestException
    wait_until("a change succeeds", lambda: create_network(client, "without-n1") or True, 300, retry_on=failure)

    [line] = lines(setup(second, "--replace", "n1"))
    successor = new_machine(lan)
    assert "take the place of a dead machine" in setup(successor, line)
    wait_until_protected(second)
    assert client.s3(successor.address).get_object(Bucket="notes", Key="first")["Body"].read() == b"kept"
    wait_until("all run guests", lambda: hypervisors(client, catalog), accept=lambda it: it == ["n1", "n2", "n3"])


def test_a_cloud_uses_the_operators_own_database(lan: Lan, tmp_path: Path) -> None:
    server = new_machine(lan)
    programs, folder = max(Path("/usr/lib/postgresql").glob("*/bin")), "/srv/postgres"
    server.run(programs / "initdb", "--no-sync", "--username", "owner", folder)
    server.write(Path(folder, "pg_hba.conf"), "host all all all trust\n")
    server.run(programs / "pg_ctl", "start", "-D", folder, "-l", "/srv/log", "-o", f"-h {server.address} -k /tmp")

    machines = three_machines(lan, *CLOUD, "--database", f"postgres://owner@{server.address}/postgres")
    create_network(Client(machines[0], tmp_path), "kept-outside")

    names = server.run("psql", "-h", server.address, "-U", "owner", "-Atc", "SELECT name FROM networks", "postgres")
    assert "kept-outside" in names.stdout
    for machine in machines:
        assert "patroni" not in machine.run("ps", "-eo", "args").stdout
    # The database's machine is no node, so a node may fail. The missing standby is a finding.
    report = wait_until(
        "a node may fail",
        lambda: status(machines[2]),
        accept=lambda it: it["may_fail"]["without_outage"]["nodes"] == 1,
        interval=2,
    )
    assert (report["database"]["managed"], report["database"]["primary"]) == (False, server.address)
    assert "database-unprotected" in [finding["code"] for finding in report["findings"]]


def test_the_first_machines_kit_rebuilds_another_machine(lan: Lan) -> None:
    first = new_machine(lan)
    printed = setup(first, *CLOUD, "--disk", DISK)
    kit = write_kit(first)
    for line in lines(printed):
        setup(new_machine(lan), line, "--disk", DISK)
    third = lan.machines[-1]
    wait_until_protected(third)

    rebuild(third, kit)
    setup(third)
    third.kodiak("lan", "enable", "eth0", RANGE)
    setup(third)

    wait_until_protected(third)
    assert not status(third)["needs_recovery_kit"]


def create_server(client: Client, catalog: dict[str, str]) -> str:
    """Returns the path of an active server in the compute API."""
    formats = {"disk_format": "raw", "container_format": "bare"}
    image = client.call("POST", f"{catalog['image']}/v2/images", json={"name": "empty", **formats}).json()["id"]
    octets = {"Content-Type": "application/octet-stream"}
    client.call("PUT", f"{catalog['image']}/v2/images/{image}/file", data=bytes(1 << 16), headers=octets)
    flavor = {"name": "least", "ram": 64, "vcpus": 1, "disk": 1}
    flavor = client.call("POST", f"{catalog['compute']}/flavors", json={"flavor": flavor}).json()["flavor"]

    server = {"name": "old", "imageRef": image, "flavorRef": flavor["id"]}
    server = client.call("POST", f"{catalog['compute']}/servers", json={"server": server}).json()["server"]
    path = f"/servers/{server['id']}"
    wait_until_active(client, catalog["compute"] + path)
    return path


def wait_until_active(client: Client, url: str) -> None:
    wait_until(
        "the server is active",
        lambda: client.call("GET", url).json()["server"],
        accept=lambda server: server["status"] == "ACTIVE",
        interval=1,
    )


def test_a_standalone_node_grows_with_its_data_servers_and_credentials(lan: Lan, tmp_path: Path) -> None:
    first = new_machine(lan)
    first.kodiak("up", "--detach", "--tls", "--listen", f"{first.address}:8080")
    first.kodiak("down")
    config = DATA / "kodiak.toml"
    first.write(config, re.sub(r'driver = "(qemu|kvm)"', 'driver = "test"', first.path(config).read_text()))
    first.kodiak("up", "--detach")
    client = Client(first, tmp_path)
    server = create_server(client, client.log_in(first.address))
    client.s3(first.address).create_bucket(Bucket="notes")
    client.s3(first.address).put_object(Bucket="notes", Key="first", Body=b"kept" * 100_000)

    assert "would drop" in refusal(first, "--object-storage-only")
    for line in lines(setup(first, *CLOUD)):
        setup(new_machine(lan), line)
    _, second, third = lan.machines
    # The server's disk is still on the first machine alone.
    wait_until_protected(second, "objects_may_fail")

    catalog = client.log_in(ADDRESS)
    assert all(url.startswith(f"https://{ADDRESS}:") for url in catalog.values()), catalog
    wait_until_active(client, catalog["compute"] + server)
    assert hypervisors(client, catalog) == ["local", "n2", "n3"]

    first.power_off()
    assert client.s3(third.address).get_object(Bucket="notes", Key="first")["Body"].read() == b"kept" * 100_000


@pytest.mark.parametrize("file", ["database", "kodiak.log"])
def test_an_interrupted_creation_can_be_repeated(lan: Lan, tmp_path: Path, file: str) -> None:
    machine = new_machine(lan)
    kill_after(machine, file, *CLOUD)
    setup(machine, *CLOUD)
    create_network(Client(machine, tmp_path), "after")


@pytest.mark.parametrize("file", ["cluster/register", "database"])
def test_an_interrupted_growth_from_loopback_can_be_repeated(lan: Lan, tmp_path: Path, file: str) -> None:
    machine = new_machine(lan)
    machine.kodiak("up", "--detach")
    before = json.loads(machine.path(DATA / "endpoints.json").read_text())

    kill_after(machine, file, *CLOUD)
    setup(machine, *CLOUD)

    client = Client(machine, tmp_path)
    assert client.endpoints["identity"]["password"] == before["identity"]["password"]
    create_network(client, "after")
