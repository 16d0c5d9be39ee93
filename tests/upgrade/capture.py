"""Captures single-node and cluster fixtures with the release binary named by KODIAK. Run under scripts/postgres."""

import argparse
import re
import shutil
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

from dataset import cloud, history, identity, images, protected, s3, settings, swift, volumes
from harness import postgres
from harness.client import Api, Client, signing_clock
from harness.fixture import FIXTURES, Fixture
from harness.nodes import Deployment, Node
from harness.system import Clock, MissingFacility, enter_private_network, require, scratch_folder, wait_until


def capture_single(fixture: Fixture) -> None:
    with new_deployment("n1") as deployment:
        node = deployment.first
        node.start("--listen=127.0.0.1:0", "--tls")
        node.wait_until_ready()
        node.stop()
        configure(node)
        configure_compute(node)
        deployment.start()
        records = populate(deployment)
        deployment.close()
        fixture.save(deployment, records)


def capture_cluster(fixture: Fixture) -> None:
    with postgres.scratch_database() as database, new_deployment("n1", "n2", "n3") as deployment:
        form_cluster(deployment, database)
        first = deployment.first
        first.cli("cluster", "policy", "add", swift.ERASURE_POLICY, "--erasure=2+1")
        deployment.wait_until_settled()
        swift.populate_erasure_coded(Client(first, credentials(first)))
        records = populate(deployment)
        deployment.close()
        fixture.save(deployment, records, database)


@contextmanager
def new_deployment(*names: str) -> Iterator[Deployment]:
    clock = Clock(int(time.time()))
    with scratch_folder() as root, signing_clock(clock), closing(Deployment(root, names, clock, [cloud.HOST])) as it:
        yield it


def form_cluster(deployment: Deployment, database: str) -> None:
    """Every node serves objects, identity, images and volumes. The first also serves networks and compute."""
    for zone, (name, node) in enumerate(deployment.nodes.items(), start=1):
        host = f"127.0.0.{10 + zone}"
        options = [f"--node={name}", f"--zone={zone}", "--devices=1"]
        options += [f"--listen={host}:8080", f"--cluster-listen={host}:8081", f"--metrics={host}:8082"]
        if node is deployment.first:
            node.cli("cluster", "init", *options, "--replicas=3", "--part-power=6", f"--database={database}")
        else:
            [token] = set(re.findall(r"kodiak\d+-\S+", deployment.first.cli("cluster", "token")))
            node.cli("cluster", "join", *options, f"--token={token}")
            (node.folder / "tls").mkdir(exist_ok=True)
            for file in ("tls/ca.crt", "tls/ca.key"):
                shutil.copy(deployment.first.folder / file, node.folder / file)
        configure(node)
        node.start("--tls")
        node.wait_until_ready()
    deployment.wait_until_settled()
    deployment.first.stop()
    deployment.first.cli("enable", "network", "compute")
    configure_compute(deployment.first)
    deployment.start()


def configure(node: Node) -> None:
    """Adds what the data set needs, and otherwise keeps the configuration that the release wrote."""
    config = re.sub(r"(?m)^listing_rows = .*", f"listing_rows = {swift.SPLIT_THRESHOLD}", node.config.read_text())
    # A node that joins gets these sections from the first.
    node.config.write_text(config if "[proxy.webhook" in config else config + settings.CONFIG)


def configure_compute(node: Node) -> None:
    """Accepts hosts, and waits for them for longer than any test runs."""
    config = re.sub(r'driver = "(qemu|kvm)"', 'driver = "test"', node.config.read_text())
    config = re.sub(r"(?m)^host_timeout = .*", "host_timeout = 86400", config)
    node.config.write_text(config.replace("[compute.hosts]\n", f'[compute.hosts]\nlisten = "{cloud.GATEWAY}"\n'))


def credentials(node: Node) -> dict[str, str]:
    endpoints = node.endpoints()
    return {
        "user": endpoints["swift"]["user"],
        "key": endpoints["swift"]["key"],
        "access_key": endpoints["s3"]["access_key"],
        "admin_password": endpoints["identity"]["password"],
    }


def populate(deployment: Deployment) -> dict[str, Any]:
    records: dict[str, Any] = {"credentials": credentials(deployment.first)}
    client = Client(deployment.first, records["credentials"])
    records["identity"] = ids = identity.populate(client)
    records["s3"] = s3.populate(client)
    grantee = f"{ids['project']}:{ids['users']['writer']}"
    records["swift"] = swift.populate(client, grantee)
    wait_until("the listing is split", lambda: any(map(has_split_a_listing, deployment.nodes.values())))
    records["images"] = images.populate(client)
    records["volumes"] = volumes.populate(client, records["images"]["active"])
    records["history"] = history.populate(client)
    records["protected"] = protected.populate(client, deployment.first)
    records["networks"] = cloud.populate_networks(client)
    network = records["networks"]["network"]["id"]
    records["servers"] = cloud.populate_servers(client, deployment, records["images"]["active"], network)
    records["authority"] = (deployment.first.folder / "tls/ca.crt").read_text()
    # Last, because the release must stop before its lifecycle rule is due.
    records["settings"] = settings.populate(client, grantee)
    return records


def has_split_a_listing(node: Node) -> bool:
    metrics = Api(node.endpoints()["metrics"])("GET").text
    return re.search(r"(?m)^kodiak_listing_splits_total [1-9]", metrics) is not None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("release", help="name of the new folder in fixtures/, such as a version or a commit")
    folder = FIXTURES / parser.parse_args().release
    if folder.exists():
        parser.error(f"{folder} already exists")
    try:
        require("tar", "pg_dump", "qemu-io", "qemu-img", "qemu-nbd")
        enter_private_network()
        capture_cluster(Fixture(folder / "cluster"))
        capture_single(Fixture(folder / "single"))
    except MissingFacility as error:
        parser.error(f"missing: {error}")


if __name__ == "__main__":
    main()
