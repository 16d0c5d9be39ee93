"""The current build restores from a release's recovery kits and checkpoint, and reads around its lost disks."""

import shutil
import tomllib
from contextlib import closing

import pytest
from dataset import (
    assert_same_bytes,
    change_log,
    iam,
    images,
    layout,
    move,
    object_volumes,
    protected,
    s3,
    site,
    volumes,
)
from dataset.cloud import METADATA, show
from harness import block
from harness.client import Client
from harness.fixture import DATABASE_PLACEHOLDER, ROOT_PLACEHOLDER, replace_in_configs
from harness.nodes import Deployment

pytestmark = [pytest.mark.once, pytest.mark.long, pytest.mark.stores("checkpoint"), pytest.mark.usefixtures("qemu")]


def assert_objects(client, manifest):
    assert s3.listing(client.s3, "objects") == manifest["s3"]["listing"]
    for key, body in s3.OBJECTS.items():
        assert_same_bytes(client.s3.get_object(Bucket="objects", Key=key)["Body"].read(), body)

    # These need the node's keys as well as its disks.
    for key in ("block", "kms"):
        assert_same_bytes(client.s3.get_object(Bucket="encrypted", Key=key)["Body"].read(), protected.body(key))
    analyst = client.s3_as(**manifest["iam"]["callers"]["analyst"])
    assert iam.readable_keys(analyst) == iam.READABLE["analyst"]
    if "credential_key" in manifest:
        assert iam.readable_keys(client.s3_as(**manifest["credential_key"]["callers"]["user"])) == iam.KEYS


def assert_cloud(client, manifest, attached_volume):
    """`attached_volume` is the expected content of the volume that had unmerged writes."""
    users = {user["name"]: user["id"] for user in client.keystone()("GET", "/users").json()["users"]}
    assert users.items() >= manifest["identity"]["users"].items()

    port = manifest["networks"]["port"]
    assert client.neutron()("GET", f"/ports/{port['id']}").json()["port"]["fixed_ips"] == port["fixed_ips"]
    assert show(client.nova(), manifest["servers"]["stopped"])["metadata"] == METADATA

    image = client.glance()("GET", f"/images/{manifest['images']['active']}/file")
    assert_same_bytes(image.content, images.DATA)

    cinder = client.cinder()
    ids = manifest["object_volumes"]
    block.assert_contains(cinder, ids["shared"], object_volumes.SHARED)
    block.assert_contains(cinder, ids["journaled"], attached_volume)
    if "scattered" in ids:
        block.assert_contains(cinder, ids["scattered"], object_volumes.SCATTERED)
    if "layout" in manifest:
        block.assert_contains(client.cinder("admin"), manifest["layout"]["volume"], [layout.VOLUME_EXTENT])

    restored = block.create(cinder, "volume", size=1, backup_id=manifest["volumes"]["incremental_backup"])
    block.assert_contains(cinder, restored, volumes.extents_at("incremental_backup"))


def rebuild_from_kit(node, kit):
    """Loses the node's data folder, but not its disks."""
    mounts = node.folder.with_name(f"{node.folder.name}-disks")
    mounts.mkdir()
    disks = [device.rename(mounts / device.name) for device in node.devices()]
    shutil.rmtree(node.folder)

    node.cli("recovery", "restore", kit, *disks)


def test_the_recovery_kits_rebuild_every_node(stopped, scenario, manifest):
    fixture = scenario.fixture
    database = tomllib.loads(stopped.first.config.read_text())["database"]

    for name, node in stopped.nodes.items():
        rebuild_from_kit(node, fixture.kit(name))
    replace_in_configs(stopped, ROOT_PLACEHOLDER, str(stopped.root))
    if fixture.is_cluster:
        replace_in_configs(stopped, DATABASE_PLACEHOLDER, database["url"])
    stopped.start()

    client = Client(stopped.first, manifest["credentials"])
    assert_objects(client, manifest)

    if "move" in manifest:
        move.assert_contents(client.s3, manifest["move"]["versions"])
    if "change_log" in manifest:
        block.assert_contains(client.cinder("admin"), manifest["change_log"]["volume"], [change_log.EXTENT])

    if fixture.is_cluster or "change_log" in manifest:
        # PostgreSQL or SQLite's change log has survived, and with it the attachment and the journal's position.
        ids = manifest["object_volumes"]
        block.detach(client.cinder(), ids["journaled"], ids["attachment"])
        assert_cloud(client, manifest, object_volumes.JOURNALED)
    else:
        # SQLite has returned to its last backup.
        assert_cloud(client, manifest, object_volumes.MERGED)
    stopped.close()


def test_the_checkpoint_restores_the_cloud_at_another_site(stopped, scenario, manifest):
    for node in stopped.nodes.values():
        shutil.rmtree(node.folder)

    remote = stopped.sites[site.NAME]
    remote.start()
    remote.wait_until_ready()

    with closing(Deployment(stopped.root, ["restored"], remote.clock)) as cloud:
        options = ["--listen=127.0.0.1:0", "--devices=1"]
        output = cloud.first.cli("checkpoint", "restore", scenario.fixture.kit("n1"), *options)
        assert manifest["checkpoint"] in output
        cloud.start()

        assert_cloud(Client(cloud.first, manifest["credentials"]), manifest, object_volumes.MERGED)
    stopped.close()


@pytest.mark.stores("erasure")
def test_stored_parity_replaces_two_lost_disks(stopped, manifest):
    for device in stopped.first.devices()[:2]:
        shutil.rmtree(device)
    stopped.start()

    assert_objects(Client(stopped.first, manifest["credentials"]), manifest)
    stopped.close()
