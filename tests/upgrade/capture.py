"""Captures single-node and cluster fixtures with the release binary named by KODIAK. Run under scripts/postgres."""

import argparse
import re
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

from dataset import identity, images, s3, swift, volumes
from harness import postgres
from harness.client import Api, Client, signing_clock
from harness.fixture import FIXTURES, Fixture
from harness.nodes import Deployment, Node
from harness.system import Clock, MissingFacility, enter_private_network, require, scratch_folder, wait_until

#: The cluster keeps its volumes in the object store. The single node covers the default file back end.
CLUSTER_VOLUME_CONFIG = """
[volume]
listen = "127.0.0.11:8776"

[volume.backend.store]
driver = "object"
"""


def capture_single(fixture: Fixture) -> None:
    with new_deployment("n1") as deployment:
        node = deployment.first
        node.start("--listen=127.0.0.1:0")
        node.wait_until_ready()
        node.stop()
        configure(node)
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
    with scratch_folder() as root, signing_clock(clock), closing(Deployment(root, names, clock)) as deployment:
        yield deployment


def form_cluster(deployment: Deployment, database: str) -> None:
    """Every node serves objects, identity and images. The first also serves volumes."""
    for zone, (name, node) in enumerate(deployment.nodes.items(), start=1):
        host = f"127.0.0.{10 + zone}"
        options = [f"--node={name}", f"--zone={zone}", "--devices=1"]
        options += [f"--listen={host}:8080", f"--cluster-listen={host}:8081", f"--metrics={host}:8082"]
        services = f'\n[image]\nlisten = "{host}:9292"\n'
        if node is deployment.first:
            node.cli("cluster", "init", *options, "--replicas=3", "--part-power=6", f"--database={database}")
            services += CLUSTER_VOLUME_CONFIG
        else:
            [token] = set(re.findall(r"kodiak\d+-\S+", deployment.first.cli("cluster", "token")))
            node.cli("cluster", "join", *options, f"--token={token}")
        configure(node, services)
        node.start()
        node.wait_until_ready()
    deployment.wait_until_settled()


def configure(node: Node, extra_sections: str = "") -> None:
    """Lowers the threshold for splitting listings, and otherwise keeps the configuration that the release wrote."""
    config = re.sub(r"(?m)^listing_rows = .*", f"listing_rows = {swift.SPLIT_THRESHOLD}", node.config.read_text())
    node.config.write_text(config + extra_sections)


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
    records["swift"] = swift.populate(client, grantee=f"{ids['project']}:{ids['users']['writer']}")
    wait_until("the listing is split", lambda: any(map(has_split_a_listing, deployment.nodes.values())))
    records["images"] = images.populate(client)
    records["volumes"] = volumes.populate(client, records["images"]["active"])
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
