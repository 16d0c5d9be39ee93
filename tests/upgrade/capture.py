"""Captures the fixtures of a release with its binary, which KODIAK names. Run under scripts/postgres."""

import argparse
import re
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

from dataset import (
    applied,
    audit,
    change_log,
    cloud,
    credential_key,
    history,
    iam,
    identity,
    images,
    layout,
    move,
    object_volumes,
    protected,
    s3,
    settings,
    site,
    swift,
    transfers,
    volumes,
)
from dataset.layout import FAST_POLICY, FIRST_POLICY, Layout
from harness import postgres
from harness.client import Api, Client, signing_clock
from harness.fixture import FIXTURES, Fixture
from harness.nodes import Deployment, Node
from harness.system import Clock, MissingFacility, enter_private_network, require, scratch_folder, wait_until

BACKUPS_ON = "copy_every = 3600"
BACKUPS_OFF = "copy_every = 0"

SINGLE = Layout(devices_per_node=4, metadata_class="any", raised_policy=FIRST_POLICY, record_replicas=4)
ERASURE = Layout(devices_per_node=6, metadata_class="ssd", raised_policy=FAST_POLICY, record_replicas=5)
CLUSTER = Layout(devices_per_node=2, metadata_class="any", raised_policy=FIRST_POLICY, record_replicas=5)


def capture_single(fixture: Fixture) -> None:
    with new_deployment("n1") as deployment:
        start_standalone(deployment, f"--devices={SINGLE.devices_per_node}", "--replicas=3")
        records = populate(deployment, SINGLE)
        deployment.close()
        fixture.save(deployment, records)


def capture_erasure(fixture: Fixture) -> None:
    with new_deployment("n1") as deployment:
        start_standalone(deployment, f"--devices={ERASURE.devices_per_node}", "--erasure=4+2")
        node = deployment.first
        node.cli("cluster", "policy", "add", swift.ERASURE_POLICY, "--erasure=2+1")
        swift.populate_erasure_coded(Client(node, credentials(node)))
        records = populate(deployment, ERASURE)
        deployment.close()
        fixture.save(deployment, {"erasure": "4+2", **records})


def capture_cluster(fixture: Fixture) -> None:
    with postgres.scratch_database() as database, new_deployment("n1", "n2", "n3") as deployment:
        form_cluster(deployment, database)
        first = deployment.first
        first.cli("cluster", "policy", "add", swift.ERASURE_POLICY, "--erasure=2+1")
        deployment.wait_until_settled()
        swift.populate_erasure_coded(Client(first, credentials(first)))
        records = populate(deployment, CLUSTER)
        deployment.close()
        fixture.save(deployment, records, database)


@contextmanager
def new_deployment(*names: str) -> Iterator[Deployment]:
    clock = Clock(int(time.time()))
    with (
        scratch_folder() as root,
        signing_clock(clock),
        closing(Deployment(root, names, clock, [cloud.HOST], [site.NAME])) as deployment,
    ):
        yield deployment


def start_standalone(deployment: Deployment, *options: str) -> None:
    node = deployment.first
    node.start("--listen=127.0.0.1:0", "--tls", *options)
    node.wait_until_ready()
    node.stop()
    configure(node)
    configure_compute(node)
    # Otherwise no volume would be in a file.
    node.config.write_text(node.config.read_text().replace('placement = "auto"', 'placement = "local"'))
    deployment.start()


def form_cluster(deployment: Deployment, database: str) -> None:
    """Every node serves objects, identity, images and volumes. The first also serves networks and compute."""
    for zone, (name, node) in enumerate(deployment.nodes.items(), start=1):
        host = f"127.0.0.{10 + zone}"
        options = [f"--node={name}", f"--zone={zone}", f"--devices={CLUSTER.devices_per_node}"]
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
    # Database backups are encrypted and do not compress, so only the last start makes one.
    config = config.replace(BACKUPS_ON, BACKUPS_OFF)
    # A node that joins gets these sections from the first.
    node.config.write_text(config if "[proxy.webhook" in config else config + settings.CONFIG)


def configure_compute(node: Node) -> None:
    """Accepts hosts, and waits for them for longer than any test runs."""
    config = re.sub(r'driver = "(qemu|kvm)"', 'driver = "test"', node.config.read_text())
    config = re.sub(r"(?m)^host_timeout = .*", "host_timeout = 86400", config)
    node.config.write_text(config.replace("[compute.hosts]\n", f'[compute.hosts]\nlisten = "{cloud.GATEWAY}"\n'))


def restart_with(deployment: Deployment, edit: Callable[[str], str]) -> Client:
    """Restarts all nodes with an edited configuration, and returns a client for the new ports."""
    for node in deployment.nodes.values():
        node.stop()
        node.config.write_text(edit(node.config.read_text()))
    deployment.start()
    return Client(deployment.first, credentials(deployment.first))


def store_credentials(node: Node) -> dict[str, str]:
    endpoints = node.endpoints()
    return {
        "user": endpoints["swift"]["user"],
        "key": endpoints["swift"]["key"],
        "access_key": endpoints["s3"]["access_key"],
    }


def credentials(node: Node) -> dict[str, str]:
    return {**store_credentials(node), "admin_password": node.endpoints()["identity"]["password"]}


def populate(deployment: Deployment, rings: Layout) -> dict[str, Any]:
    """Leaves the first node killed."""
    first = deployment.first
    is_cluster = len(deployment.nodes) > 1
    records: dict[str, Any] = {"layout": layout.populate(Client(first, credentials(first)), deployment, rings)}
    records |= populate_services(deployment)

    remote_node = deployment.sites[site.NAME]
    site.create(remote_node)
    records["site"] = store_credentials(remote_node)
    remote = Client(remote_node, records["site"])
    remote.s3.create_bucket(Bucket=site.CHECKPOINT_BUCKET)

    sections = site.remote_config(remote_node) + iam.CONFIG + audit.CONFIG
    client = restart_with(deployment, lambda config: config + sections)
    records["applied"] = applied.populate(client, first)
    records["iam"] = iam.populate(client, first)
    records["credential_key"] = credential_key.populate(client, first, records["iam"]["callers"])
    # A cluster's first policy survives more than the bucket's records could on three SSDs.
    records["move"] = move.populate(client, to=swift.ERASURE_POLICY if is_cluster else FIRST_POLICY)
    records["object_volumes"] = object_volumes.populate(client, first, has_journals=is_cluster)

    sections = site.CHECKPOINT_CONFIG + layout.VOLUME_CONFIG
    client = restart_with(deployment, lambda config: config.replace(BACKUPS_OFF, BACKUPS_ON) + sections)
    records["layout"]["volume"] = layout.populate_volume(client, deployment)
    [records["checkpoint"]] = re.findall(r"Checkpoint (\S+)", first.cli("checkpoint", "create"))
    if not is_cluster:
        wait_until("the database has a backup", lambda: "kodiak_state_copied_seconds " in metrics(first))
        records["change_log"] = change_log.populate(client)

    records["transfers"] = transfers.populate(client, first, remote, remote_node)
    transfers.assert_unfinished(client)
    records["audit"] = audit.populate(client, first)

    # Late, because the release must stop before its lifecycle rule is due.
    records["settings"] = settings.populate(client, grantee(records["identity"]))

    crash(client, first, records)
    return records


def crash(client: Client, first: Node, records: dict[str, Any]) -> None:
    """Kills the node during a move. A clean stop would merge the volume's writes and empty the audit spool."""
    move.start(client, first, records["move"]["to"])
    volume_ids = records["object_volumes"]
    volume_ids["attachment"] = object_volumes.write_unmerged(client, volume_ids["journaled"])
    move.assert_unfinished(client, records["move"]["to"])
    client.s3.create_bucket(Bucket=audit.SPOOLED_BUCKET)
    first.kill()

    audit.assert_spooled(first)
    object_volumes.leave_one_copy(first)
    if "change_log" in records:
        change_log.assert_only_logged(first, records["change_log"]["volume"])


def populate_services(deployment: Deployment) -> dict[str, Any]:
    """Stores the data that needs no remote site and no further configuration."""
    records: dict[str, Any] = {"credentials": credentials(deployment.first)}
    client = Client(deployment.first, records["credentials"])
    records["identity"] = ids = identity.populate(client)
    records["s3"] = s3.populate(client)
    records["swift"] = swift.populate(client, grantee(ids))
    wait_until("the listing is split", lambda: any(map(has_split_a_listing, deployment.nodes.values())))
    records["images"] = images.populate(client)
    records["volumes"] = volumes.populate(client, records["images"]["active"])
    records["history"] = history.populate(client)
    records["protected"] = protected.populate(client, deployment.first)
    records["networks"] = cloud.populate_networks(client)
    network = records["networks"]["network"]["id"]
    records["servers"] = cloud.populate_servers(client, deployment, records["images"]["active"], network)
    records["authority"] = (deployment.first.folder / "tls/ca.crt").read_text()
    return records


def grantee(ids: dict[str, Any]) -> str:
    return f"{ids['project']}:{ids['users']['writer']}"


def metrics(node: Node) -> str:
    return Api(node.endpoints()["metrics"])("GET").text


def has_split_a_listing(node: Node) -> bool:
    return re.search(r"(?m)^kodiak_listing_splits_total [1-9]", metrics(node)) is not None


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
        capture_erasure(Fixture(folder / "erasure"))
        capture_single(Fixture(folder / "single"))
    except MissingFacility as error:
        parser.error(f"missing: {error}")


if __name__ == "__main__":
    main()
