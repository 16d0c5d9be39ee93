"""Import from a real MinIO, and replication to Kodiak and to MinIO, while both sides are killed at random."""

import json
import random

import pytest
from nodes import Api
from sites import B, Minio, Site, fill
from stores import cluster
from transfer_model import KILLS, SEED, Client, matches

pytestmark = pytest.mark.long


@pytest.fixture
def minio(root):
    store = Minio(root / "minio")
    try:
        yield store.start()
    finally:
        store.kill()


def populate(store, locked, count):
    store.create(locked=locked)
    fill(store, locked)
    draw = random.Random(SEED)
    for _ in range(count):
        key = f"bulk/{draw.randrange(10)}/{draw.randrange(count // 10)}"
        store.put(key, draw.randbytes(20_000))
        if draw.random() < 0.15:
            store.s3.delete_object(**B, Key=key)


@pytest.mark.parametrize(("versioned", "nodes"), [(False, 1), (True, 1), (True, 3)])
def test_an_import_from_minio_equals_the_model(new_node, minio, versioned, nodes):
    populate(minio, versioned, 150 * KILLS)
    minio.put("folder/", b"")
    sites = [Site(node) for node in cluster(new_node)] if nodes > 1 else [Site.standalone(new_node())]
    first, *_ = [site.connect(minio) for site in sites]
    before, client = minio.versions(), Client(sites, minio.contents(), versioned)
    first.run("import start far/data --rate 150KB --detach")

    def progress():
        report = first.report()
        return report["pass"] if report["state"] == "copying" else client.steps

    def finish():
        print("seed", SEED, "after the kills:", first.node.cli("import", "status", check=False).stdout)
        first.run("import start far/data")
        first.run("import finish data --detach")
        first.kill()
        first.start().run("import finish data")

    client.run_with_kills([minio, *sites], progress, finish)
    assert minio.versions() == before
    minio.kill()
    client.assert_equals(sites[-1].contents())


def test_minios_settings_and_null_versions_arrive(new_node, minio):
    minio.create()
    for status in "Enabled", "Suspended":
        minio.put(status, b"1")
        minio.s3.put_bucket_versioning(**B, VersioningConfiguration={"Status": status})
        minio.put(status, b"2")
    minio.put_parts("encrypted", ServerSideEncryption="AES256")
    public = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::data/*"}
    expiry = {"ID": "tmp", "Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": 3}}
    minio.s3.put_bucket_policy(**B, Policy=json.dumps({"Version": "2012-10-17", "Statement": [public]}))
    minio.s3.put_bucket_lifecycle_configuration(**B, LifecycleConfiguration={"Rules": [expiry]})
    site = Site.standalone(new_node()).connect(minio)
    for command in "start far --dry-run", "start far", "finish --all":
        site.run(f"import {command}")
    assert site.contents() == minio.contents()
    assert site.get("Enabled", VersionId="null") == b"1"
    assert Api(site.url)("GET", "/data/Enabled").content == b"2"
    assert site.s3.get_bucket_versioning(**B)["Status"] == "Suspended"
    assert site.s3.get_bucket_lifecycle_configuration(**B)["Rules"] == [expiry]


def portable(version):
    """What any S3 target keeps."""
    if version:
        version["Metadata"].pop("kodiak-version", None)
        del version["LastModified"], version["ETag"]
    return version


@pytest.mark.parametrize("kind", ["far", "minio"])
def test_a_replica_equals_the_model(new_node, request, kind):
    target = request.getfixturevalue(kind)
    target.create(locked=True)
    source = Site.standalone(new_node()).connect(target)
    populate(source, True, 200)
    client = Client([source], source.contents(), versioned=True)
    source.replicate()
    client.run_with_kills([source, target], lambda: target.s3.list_objects_v2(**B).get("Contents"))
    source.catch_up()
    source.run("replication verify data")
    # A newer version that was deleted at the source stays at the target, but is not current.
    contents, copied = source.contents(), target.contents(newest_is_current=False)
    client.assert_equals(contents)
    ids, copied_ids = source.versions(), target.versions(newest_is_current=False)
    visible = target.names()
    for key in {*contents, *copied}:
        wanted, found, erased = contents.get(key, []), copied.get(key, []), client.erased.get(key, [])
        current = target.describe(key) if key in visible else None
        if kind == "minio":
            wanted, found, current = list(map(portable, wanted)), list(map(portable, found)), portable(current)
        elif erased:
            assert set(ids.get(key, [])) <= set(copied_ids.get(key, [])), key
        else:
            assert (found, copied_ids[key]) == (wanted, ids[key]), key
        assert not wanted or current == wanted[0], key
        remaining = iter(found)
        assert all(any(matches(it, version) for it in remaining) for version in wanted if version), (key, found, wanted)
        assert {it["md5"] for it in found if it} <= {it["md5"] for it in wanted + erased if it}, key
