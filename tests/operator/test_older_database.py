"""An older copy of the database is refused. Once it is adopted, it deletes no chunk however long it is in use."""

import contextlib
import glob
import json
import random
import shutil
import sqlite3
import subprocess

import pytest
from database_clouds import IMAGE, add_image, read_image
from framework import wait_until
from nodes import psql

MIB = 1 << 20
CONTENT = random.Random(1).randbytes(8 * MIB)
OCTETS = {"Content-Type": "application/octet-stream"}
ABANDONED = f"chunks WHERE freed >= {1 << 62}"


def database(node):
    return contextlib.closing(sqlite3.connect(node.folder / "control.db", timeout=30))


def count(node, rows):
    with database(node) as connection:
        return connection.execute(f"SELECT COUNT(*) FROM {rows}").fetchone()[0]


def save(node, file):
    with database(node) as source, contextlib.closing(sqlite3.connect(file)) as target:
        source.backup(target)


def put_back(node, file):
    for companion in node.folder.glob("control.db-*"):
        companion.unlink()
    shutil.copyfile(file, node.folder / "control.db")


def start(node, day, with_database=None):
    """Restarts the node so many days from now."""
    libraries = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1") or pytest.skip("faketime is not installed")
    node.stop()
    if with_database:
        put_back(node, with_database)
        node.cli("database", "adopt")
    node.up(LD_PRELOAD=libraries[0], FAKETIME=f"+{day}d", FAKETIME_DONT_FAKE_MONOTONIC="1")


def messages(node, code):
    findings = json.loads(node.cli("status", "--json", check=False).stdout)["findings"]
    return [finding["message"] for finding in findings if finding["code"] == code]


def held(node):
    return messages(node, "cleanup-held")


def assert_refused(node, token):
    [message] = wait_until("the control plane is down", lambda: messages(node, "control-plane-down"))
    assert "older copy" in message and "kodiak database adopt" in message
    assert node.glance(token).send("GET", "/images").status_code == 503
    assert node.s3().list_buckets()["Buckets"] == []


def test_an_older_file_is_refused_until_it_is_adopted(new_node, root):
    node = new_node().up("--services", "image")
    token = node.admin_token()
    older, newer = root / "older.db", root / "newer.db"
    save(node, older)
    image = add_image(node)
    node.stop()
    save(node, newer)

    # As after a restore of the whole data directory, only the store can tell.
    put_back(node, older)
    (node.folder / "database.generation").unlink()
    assert_refused(node.up(), token)
    node.stop()
    assert "older copy" in node.cli("database", "prune", "--delete", check=False).stderr

    node.cli("database", "adopt")
    assert node.up().glance(token)("GET", "/images").json()["images"] == []
    node.stop()

    # The consent was for that copy alone, and the two have diverged.
    put_back(node, newer)
    assert_refused(node.up(), token)
    node.stop()
    node.cli("database", "adopt")
    assert read_image(node.up(), image) == IMAGE


@pytest.mark.long
def test_an_older_file_that_overwrites_the_running_one_is_noticed(new_node, new_database, root):
    node = new_node().up("--services", "image")
    token = node.admin_token()
    node.stop()
    older = shutil.copyfile(node.folder / "control.db", root / "older.db")
    image = add_image(node.up())
    node.stop()
    newer = shutil.copyfile(node.folder / "control.db", root / "newer.db")

    def generation(file):
        """That of the file alone, without its log."""
        with contextlib.closing(sqlite3.connect(f"file:{file}?immutable=1", uri=True)) as connection:
            return connection.execute("SELECT number FROM generation").fetchone()

    node.up()
    wait_until("a checkpoint", lambda: generation(node.folder / "control.db") > generation(newer))
    shutil.copyfile(older, node.folder / "control.db")
    assert_refused(node, token)
    node.stop()
    put_back(node, older)
    assert "older copy" in node.cli("database", "migrate", "--to", new_database(), check=False).stderr

    put_back(node, newer)
    assert read_image(node.up(), image) == IMAGE


@pytest.mark.long
def test_damage_that_a_request_finds_is_reported(new_node):
    node = new_node().up("--services", "image")
    add_image(node)
    node.restart()
    wait_until("a backup", lambda: "kodiak_state_copied_seconds" in node.health("/metrics").text)
    token = node.admin_token()
    with database(node) as connection:
        [(size,)] = connection.execute("PRAGMA page_size")
        sql = "SELECT rootpage FROM sqlite_master WHERE tbl_name = 'images' AND rootpage"
        pages = connection.execute(sql).fetchall()
    with open(node.folder / "control.db", "r+b") as file:
        for (page,) in pages:
            file.seek((page - 1) * size)
            file.write(bytes(size))

    wait_until("a request fails", lambda: node.glance(token).send("GET", "/images").status_code == 500)
    assert "kodiak identity restore" in "".join(messages(node, "database-damaged"))


@pytest.mark.long
def test_a_second_restore_keeps_the_current_database(new_node):
    node = new_node().up("--services", "image")
    wait_until("a backup", lambda: "kodiak_state_copied_seconds" in node.health("/metrics").text)
    image = add_image(node)
    node.stop()

    assert "are not in this backup" in node.cli("identity", "restore").stderr
    assert "control.db.replaced.1" in node.cli("identity", "restore").stderr

    (node.folder / "control.db.replaced.1").rename(node.folder / "control.db")
    node.cli("database", "adopt")
    assert read_image(node.up(), image) == IMAGE


@pytest.mark.long
def test_an_older_dump_is_refused_by_running_and_starting_members(new_node, new_database):
    url = new_database()
    first = new_node().init("--database", url).up()
    nodes = [first, *(new_node(name).join(first).up() for name in ("n2", "n3"))]
    first.cli("cluster", "watch")
    token = first.admin_token()

    def dump():
        return subprocess.run(["pg_dump", "--clean", url], check=True, capture_output=True).stdout

    def restore(script):
        command = ["psql", "--single-transaction", "--set=ON_ERROR_STOP=1", url]
        # It can deadlock with the nodes' queries.
        wait_until("the restore", lambda: subprocess.run(command, input=script, capture_output=True).returncode == 0)

    def recorded(node):
        return int((node.folder / "database.generation").read_text().split()[0])

    older = dump()
    generation = int(psql(url, "SELECT number FROM generation"))
    image = add_image(first)
    wait_until("a later generation is recorded", lambda: all(recorded(node) > generation for node in nodes), 150)
    newer = dump()

    restore(older)
    for node in nodes:
        wait_until("it is suspended", lambda node=node: node.glance(token).send("GET", "/images").status_code == 503)
    wait_until("the status explains it", lambda: "older copy" in "".join(messages(first, "control-plane-down")))

    # Without a quorum, the node's own record decides.
    for node in nodes:
        node.stop()
    first.up()
    assert "is an older copy" in first.endpoints()["control_plane"]
    for node in nodes[1:]:
        node.up()

    restore(newer)
    for node in nodes:
        wait_until("it resumes", lambda node=node: node.glance(token).send("GET", "/images").status_code == 200)
        assert node.glance(token)("GET", f"/images/{image}/file").content == IMAGE


def run_until_held(node, day, older):
    start(node, day, with_database=older)
    wait_until("the upload is marked", lambda: count(node, "orphans"))
    assert not held(node)
    start(node, day + 30)
    return wait_until("the cleanup is held", lambda: held(node))


@pytest.mark.long
def test_an_image_survives_a_database_from_the_middle_of_its_upload(new_node, root):
    node = new_node().up("--services", "image")
    node.configure("chunks", free_after=0).restart()
    older, newer = root / "older.db", root / "newer.db"

    def body():
        yield CONTENT[: 4 * MIB]
        wait_until("chunks are stored", lambda: count(node, "chunks WHERE stored > 0") >= 2)
        save(node, older)
        yield CONTENT[4 * MIB :]

    glance = node.glance(node.admin_token())
    image = glance("POST", "/images", json={"disk_format": "raw", "container_format": "bare"}).json()["id"]
    glance("PUT", f"/images/{image}/file", data=body(), headers=OCTETS)
    save(node, newer)

    [message] = run_until_held(node, 1, older)
    assert "the chunks of unfinished uploads" in message and "as an older copy would" in message
    start(node, 32, with_database=newer)
    assert node.glance(node.admin_token())("GET", f"/images/{image}/file").content == CONTENT
    assert not held(node)

    run_until_held(node, 33, older)
    assert "the chunks of unfinished uploads" in node.cli("check", "--confirm-cleanup").stdout
    assert not held(node)
    start(node, 64)
    wait_until("the chunks are freed", lambda: not count(node, ABANDONED))
    start(node, 65)
    wait_until("the chunks are deleted", lambda: not count(node, "chunks"))
