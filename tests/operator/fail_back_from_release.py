"""Fail-backs of what the binary named by KODIAK_RELEASED has replicated. Only `make rolling-upgrade` runs this file."""

import os

import pytest
from framework import wait_until
from sites import B, Site

TAGGING = {"TagSet": [{"Key": "edited", "Value": "after the failover"}]}


def released(node):
    node.binary = os.environ["KODIAK_RELEASED"]
    return Site.standalone(node)


def upgrade(*sites):
    for site in sites:
        site.node.binary = None
        site.start()


@pytest.fixture
def sites(new_node):
    """A source, and its replica with two versions that the source has permanently deleted."""
    near = released(new_node("near"))
    far = released(new_node("far")).connect(near)
    near.connect(far)
    for site in near, far:
        site.create(versioned=True)
    near.replicate()
    versions = {key: near.put(key) for key in ("edited", "erased", "kept")}
    near.catch_up()
    for key in "edited", "erased":
        near.s3.delete_object(**B, Key=key, VersionId=versions[key])
    near.catch_up()
    return near, far


def fail_over(far):
    far.run("replication promote data")
    far.put("new")
    far.s3.put_object_tagging(**B, Key="edited", Tagging=TAGGING)


def fail_back(near, far):
    near.run("replication demote data")
    far.replicate()
    far.catch_up()
    far.run("replication demote data")
    return far.run("replication verify data")


@pytest.mark.parametrize("upgraded_first", [False, True])
def test_a_deleted_version_stays_deleted_until_a_refill(sites, upgraded_first):
    near, far = sites
    if upgraded_first:
        upgrade(far, near)
        near.run("replication verify data")
        fail_over(far)
    else:
        near.kill()
        fail_over(far)
        upgrade(far, near)
        wait_until("the old source has contacted its target", lambda: "promoted" in str(near.report()["error"]))

    output = fail_back(near, far)
    assert near.names() == ["edited", "kept", "new"]
    assert 'not sent back: 1 version\n  "erased"' in output and "may have deleted" not in output
    far.run("replication refill data")
    assert near.versions() == far.versions()


@pytest.mark.parametrize("cause", ["the rules are gone", "the source is not upgraded"])
def test_a_version_whose_source_is_unknown_is_sent_and_named(sites, cause):
    near, far = sites
    if cause == "the rules are gone":
        near.s3.delete_bucket_replication(**B)
        upgrade(near)
    upgrade(far)
    fail_over(far)

    [(version, _)] = far.versions()["erased"]
    assert f'on purpose: "erased" ({version}).' in fail_back(near, far)
    assert near.versions() == far.versions()


def test_a_bucket_that_was_created_again_gets_everything(sites):
    near, far = sites
    upgrade(far, near)
    near.run("replication verify data")
    fail_over(far)
    [(version, _)] = near.versions()["kept"]
    near.s3.delete_object(**B, Key="kept", VersionId=version)
    near.s3.delete_bucket(**B)
    near.create(versioned=True)

    assert "deleted" not in fail_back(near, far)
    assert near.versions() == far.versions()
