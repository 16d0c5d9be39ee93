"""`kodiak bucket rewind` on three nodes, and with import and replication."""

import json
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest
from nodes import wait_until
from sites import B
from stores import cluster

pytestmark = pytest.mark.long


def moment(listed):
    """The latest `LastModified`, once it has passed. Listings round it up to a second."""
    time = max(it["LastModified"] for it in listed)
    wait_until("the next second", lambda: datetime.now(UTC) > time + timedelta(milliseconds=1))
    return time.isoformat()


def test_a_rewind_whose_node_is_killed_is_finished_on_another(new_node):
    first, second, third = cluster(new_node)
    s3, keys = third.s3(), [f"k{number:03}" for number in range(600)]
    s3.create_bucket(Bucket="files")
    s3.put_bucket_versioning(Bucket="files", VersioningConfiguration={"Status": "Enabled"})

    def listed(operation="list_objects_v2", field="Contents"):
        return [it for page in s3.get_paginator(operation).paginate(Bucket="files") for it in page.get(field, [])]

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda key: s3.put_object(Bucket="files", Key=key, Body=key), keys))
        to = moment(before := listed())
        for batch in (keys, ["k300"] * 600, ["k300"] * 600):
            assert "Errors" not in s3.delete_objects(Bucket="files", Delete={"Objects": [{"Key": it} for it in batch]})
        rewind = ("bucket", "rewind", "files", "--to", to, "--json")
        assert json.loads(first.cli(*rewind).stdout.splitlines()[-1])["restored"] == len(keys)
        pool.submit(first.cli, *rewind, "--apply", check=False)
        wait_until("the first restored object", listed)
        first.kill()
    wait_until("a complete rewind", lambda: second.cli(*rewind, "--apply", check=False).returncode == 0)
    assert [(it["Key"], it["ETag"]) for it in listed()] == [(it["Key"], it["ETag"]) for it in before]
    assert len(listed("list_object_versions", "Versions")) == 2 * len(keys)
    assert s3.get_object(Bucket="files", Key="k300")["Body"].read() == b"k300"


def damage(site):
    """Returns the command that undoes it."""
    site.put("deleted")
    site.put_parts("overwritten")
    to = moment(site.s3.list_objects_v2(**B)["Contents"])
    site.s3.delete_object(**B, Key="deleted")
    site.put("overwritten", b"ransom")
    site.put("note")
    return f"bucket rewind data --apply --to {to}"


def assert_undone(site):
    assert site.names() == ["deleted", "overwritten"] and site.get("overwritten").endswith(b"tail")


def test_an_imported_bucket_returns_to_a_time_before_the_import(near, far):
    far.create(versioned=True)
    rewind = damage(far)
    near.run("import start far/data")
    assert "is being imported" in near.fails(rewind)
    near.run("import finish data")
    near.run(rewind)
    assert_undone(near)


@pytest.mark.parametrize("promoted", [False, True])
def test_a_replica_follows_a_rewind_or_is_rewound_once_promoted(near, far, promoted):
    for site in near, far:
        site.create(versioned=True)
    near.replicate()
    rewind = damage(near)
    near.catch_up()
    assert "is a replica" in far.fails(rewind)
    if promoted:
        far.run("replication promote data")
        far.run(rewind)
    else:
        near.run(rewind)
        near.catch_up()
    assert_undone(far)
