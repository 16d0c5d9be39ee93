"""A cloud serves only its own database, and deletes nothing because of another one."""

import re
import shutil
import sqlite3
import subprocess
from contextlib import closing

import pytest
from database_clouds import IMAGE, add_image, read_image, refusal, set_url, sqlite, user_names
from nodes import Api, psql, wait_until
from stores import findings

EMPTY = "this cloud has had a database"


def metric(node, name):
    found = re.search(rf"^{name} (\S+)$", Api(node.endpoints()["metrics"])("GET").text, re.MULTILINE)
    return float(found[1]) if found else None


def stop_with_backup(node):
    """Each start backs the database up."""
    node.stop()
    node.up()
    wait_until("the database is backed up", lambda: metric(node, "kodiak_state_copied_seconds"))
    node.stop()


def test_after_a_clean_stop_the_database_file_has_every_commit(new_node):
    node = new_node().up()
    # While another connection is open, SQLite keeps the log when the server's connections close.
    with closing(sqlite3.connect(node.folder / "control.db")) as other:
        assert other.execute("SELECT id FROM images").fetchall() == []
        image = add_image(node)
        node.stop()
        shutil.copy(node.folder / "control.db", node.folder / "copy.db")
    assert sqlite(node, "SELECT id FROM images", file="copy.db") == [(image,)]


def test_a_damaged_database_is_reported_and_restored(new_node):
    node = new_node().up()
    image = add_image(node)
    stop_with_backup(node)
    [(page,)] = sqlite(node, "SELECT rootpage FROM sqlite_master WHERE name = 'images'")
    [(size,)] = sqlite(node, "PRAGMA page_size")
    with (node.folder / "control.db").open("r+b") as file:
        file.seek((page - 1) * size)
        file.write(b"\xff")

    node.up()
    message = wait_until("status reports it", lambda: findings(node).get("database-damaged"))
    assert "control.db" in message and "kodiak identity restore" in message

    node.stop()
    node.cli("identity", "restore")
    node.up()
    assert read_image(node, image) == IMAGE
    assert "database-damaged" not in findings(node)


def test_a_missing_database_is_noticed_and_restored(new_node):
    node = new_node().up()
    image = add_image(node)
    stop_with_backup(node)
    for name in ("control.db", "database.id", "openrc"):
        (node.folder / name).unlink()

    message = refusal(node)

    assert EMPTY in message and "kodiak identity restore" in message and "kodiak database adopt" in message
    assert not (node.folder / "control.db").exists()
    node.cli("identity", "restore")
    assert read_image(node.up(), image) == IMAGE


@pytest.mark.long
def test_setting_the_url_is_noticed_and_migrate_completes_the_move(new_node, new_database):
    node, url = new_node().up(), new_database()
    image = add_image(node)
    node.stop()
    set_url(node, url)
    assert "kodiak database migrate" in refusal(node)
    assert EMPTY in node.cli("database", "prune", "--delete", check=False).stderr
    assert EMPTY in node.cli("queue", "list", check=False).stderr
    # Without the node's record, as in an earlier release, this creates empty tables.
    (node.folder / "database.id").unlink()
    node.cli("queue", "list")
    node.cli("database", "migrate", "--to", url)
    assert read_image(node.up(), image) == IMAGE


@pytest.mark.long
def test_another_clouds_database_is_refused_even_with_its_key(new_node):
    node, other = new_node().up(), new_node("other").up()
    node.stop()
    other.stop()
    shutil.copy(other.folder / "control.db", node.folder)
    assert "identity.key" in node.cli("database", "adopt", check=False).stderr
    for name in ("identity.key", "database.id"):
        shutil.copy(other.folder / name, node.folder)
        assert "belongs to another cloud: its ID is" in refusal(node)


@pytest.mark.long
def test_starting_over_deletes_nothing_and_can_be_undone(new_node):
    node = new_node().up()
    image = add_image(node)
    stop_with_backup(node)
    (node.folder / "control.db").rename(node.folder / "old.db")

    node.cli("database", "adopt")
    assert node.up().glance(node.admin_token())("GET", "/images").json()["images"] == []
    stop_with_backup(node)
    assert "lists every chunk" in node.cli("database", "prune", "--delete").stdout

    (node.folder / "old.db").rename(node.folder / "control.db")
    assert "belongs to another cloud" in refusal(node)
    node.cli("database", "adopt")
    # The newest backup is of the database in between.
    node.cli("identity", "restore")
    assert read_image(node.up(), image) == IMAGE


@pytest.mark.long
def test_chunks_newer_than_a_restored_backup_stay_until_they_are_pruned(new_node):
    node = new_node().up()
    old = add_image(node)
    stop_with_backup(node)
    shutil.copy(node.folder / "control.db", node.folder / "old.db")
    add_image(node.up(), IMAGE[::-1])
    node.stop()
    (node.folder / "old.db").rename(node.folder / "control.db")
    node.cli("database", "adopt")
    node.up().stop()

    assert "does not list 1 objects" in node.cli("database", "prune").stdout
    assert "Deleted 1 objects" in node.cli("database", "prune", "--delete").stdout
    assert "lists every chunk" in node.cli("database", "prune").stdout
    assert read_image(node.up(), old) == IMAGE


def wait_for_mismatch(node, expected):
    wait_until(f"the mismatch is {expected}", lambda: metric(node, "kodiak_database_mismatch") == expected)


@pytest.mark.long
def test_a_file_that_is_moved_away_accepts_no_writes(new_node):
    node = new_node().up()
    keystone = node.keystone(node.admin_token())
    (node.folder / "control.db").rename(node.folder / "away.db")
    wait_for_mismatch(node, 1)
    assert keystone.send("POST", "/users", json={"user": {"name": "lost"}}).status_code == 503
    (node.folder / "away.db").rename(node.folder / "control.db")
    wait_for_mismatch(node, 0)
    keystone.create("/users", user={"name": "kept"})
    node.stop()
    assert sorted(sqlite(node, "SELECT name FROM users")) == [("admin",), ("kept",)]


@pytest.mark.long
def test_a_database_that_is_emptied_or_swapped_suspends_only_the_control_plane(new_node, new_database):
    url = new_database()
    node = new_node().init("--database", url).up()
    image, glance = add_image(node), node.glance(node.admin_token())
    dump = subprocess.run(["pg_dump", url], check=True, capture_output=True).stdout
    empty = "DROP SCHEMA public CASCADE; CREATE SCHEMA public"

    for damage in ("UPDATE chunk_space SET name = 'another'", empty):
        psql(url, damage)
        wait_for_mismatch(node, 1)
        assert glance.send("GET", "/images").status_code == 503
        assert node.s3().list_buckets()["Buckets"] == []
        psql(url, empty)
        subprocess.run(["psql", "--single-transaction", url], input=dump, check=True, capture_output=True)
        wait_for_mismatch(node, 0)
        assert read_image(node, image) == IMAGE


@pytest.mark.long
def test_members_start_together_on_a_new_database_once_they_have_a_quorum(new_node, new_database):
    first = new_node().init().up()
    nodes = [first, *(new_node(name).join(first).up() for name in ("n2", "n3"))]
    first.cli("cluster", "watch")
    url = new_database()
    for node in nodes:
        node.stop()
        (node.folder / "identity.key").write_text("ab" * 32)
        node.config.write_text(node.config.read_text() + '\n[identity]\nlisten = "127.0.0.1:0"\n')
        set_url(node, url)

    first.up()
    wait_until("it waits", lambda: "until the object store has a quorum" in first.log.read_text())
    assert psql(url, "SELECT to_regclass('chunk_space')") == ""
    for node in nodes[1:]:
        node.spawn("up", "--data", node.folder)

    records = [node.folder / "database.id" for node in nodes]
    wait_until("every node has recorded the ID", lambda: all(record.exists() for record in records))
    database_id = psql(url, "SELECT name FROM chunk_space")
    assert database_id and all(database_id in record.read_text() for record in records)
    assert all(node.is_running for node in nodes)

    # Without a quorum, the node's own record decides.
    wait_until("admin exists", lambda: all("identity service started" in node.log.read_text() for node in nodes))
    for node in nodes:
        node.stop()
    owner = next(node for node in nodes if (node.folder / "openrc").exists())
    set_url(owner, new_database())
    assert EMPTY in refusal(owner)
    set_url(owner, url)
    assert user_names(owner.up()) == {"admin"}
