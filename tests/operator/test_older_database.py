"""An older copy of the database deletes no chunk, however long it is in use."""

import contextlib
import glob
import json
import random
import shutil
import sqlite3

import pytest
from framework import wait_until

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


def start(node, day, with_database=None):
    """Restarts the node so many days from now."""
    libraries = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1") or pytest.skip("faketime is not installed")
    node.stop()
    if with_database:
        for file in node.folder.glob("control.db-*"):
            file.unlink()
        shutil.copyfile(with_database, node.folder / "control.db")
    node.up(LD_PRELOAD=libraries[0], FAKETIME=f"+{day}d", FAKETIME_DONT_FAKE_MONOTONIC="1")


def held(node):
    findings = json.loads(node.cli("status", "--json", check=False).stdout)["findings"]
    return [finding["message"] for finding in findings if finding["code"] == "cleanup-held"]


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
