"""A release that recorded no database ID: its database can be migrated, and its loss is noticed."""

import re
import sqlite3
from contextlib import closing

import pytest
from dataset import assert_same_bytes
from dataset.images import DATA
from harness import postgres
from harness.client import Client
from harness.system import MissingFacility, wait_until

pytestmark = [pytest.mark.once, pytest.mark.long]


@pytest.fixture
def empty_database():
    try:
        with postgres.scratch_database() as url:
            yield url
    except MissingFacility as error:
        pytest.skip(f"missing: {error}")


def assert_refused(node, reason):
    with pytest.raises(RuntimeError, match=reason):
        node.start()
        # A member may serve objects before it has read the store's record.
        wait_until("the node exits", lambda: "Error:" in node.log_text())
        node.stop()
    node.folder.with_suffix(".log").unlink()
    (node.folder / "endpoints.json").unlink(missing_ok=True)


def assert_image_is_served(deployment, manifest):
    deployment.start()
    glance = Client(deployment.first, manifest["credentials"]).glance()
    assert_same_bytes(glance("GET", f"/images/{manifest['images']['active']}/file").content, DATA)


def test_the_stored_database_is_the_only_one_accepted(stopped, scenario, manifest, empty_database):
    if scenario.fixture.is_cluster:
        # This node has no openrc, so only the object store can tell.
        node = stopped.nodes["n3"]
        for other in (stopped.nodes["n1"], stopped.nodes["n2"]):
            other.start()
            other.wait_until_ready()
        config = node.config.read_text()
        node.config.write_text(re.sub(r"postgres://[^\"]*", empty_database, config))
        assert_refused(node, "is empty, but this cloud has had a database")
        node.config.write_text(config)
    else:
        node, file = stopped.first, stopped.first.folder / "control.db"
        stored = file.read_bytes()
        with closing(sqlite3.connect(file)) as database, database:
            database.execute("UPDATE chunk_space SET name = 'another'")
        assert_refused(node, "belongs to another cloud")
        file.unlink()
        assert_refused(node, "is missing or empty")
        file.write_bytes(stored)
        node.cli("database", "migrate", "--to", empty_database)
    assert_image_is_served(stopped, manifest)
    stopped.close()
