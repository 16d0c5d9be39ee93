"""pgBackRest, which speaks only HTTPS, with a real PostgreSQL server."""

import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from framework import wait_until

# PostgreSQL refuses to run as root.
USER = {"user": "postgres", "group": "postgres", "extra_groups": []} if os.geteuid() == 0 else {}
CONFIGURATION = """
[global]
repo1-type=s3
repo1-path=/main
repo1-s3-bucket=postgres
repo1-s3-endpoint=localhost
repo1-storage-port={port}
repo1-storage-ca-file={folder}/ca.crt
repo1-s3-uri-style=path
repo1-s3-region={store.region}
repo1-s3-key={store.access_key}
repo1-s3-key-secret={store.secret_key}
repo1-retention-full=1
repo1-bundle=y
start-fast=y
lock-path={folder}
spool-path={folder}
log-level-file=off

[main]
pg1-path={folder}/data
pg1-socket-path={folder}
pg1-user=postgres
"""
SERVER = """
listen_addresses = ''
unix_socket_directories = '{folder}'
fsync = off
hot_standby = off
archive_mode = on
archive_command = 'pgbackrest --stanza=main archive-push %p'
"""
DIGEST = "SELECT count(*), md5(string_agg(body, '' ORDER BY id)) FROM notes"


def until(condition):
    wait_until("the recovery has finished", condition, 300, interval=0.1)


@pytest.fixture
def folder():
    """Unlike pytest's folders, one that the user `postgres` can enter."""
    with tempfile.TemporaryDirectory() as path:
        if USER:
            shutil.chown(path, "postgres")
        yield Path(path)


def test_a_database_is_restored_from_backups_and_archived_wal(tls_store, run, folder):
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: float(path.parent.name))
    environment = {"PATH": f"{programs}:{os.environ['PATH']}", "PGDATA": f"{folder}/data", "PGHOST": str(folder)}
    environment["PGBACKREST_CONFIG"] = f"{folder}/pgbackrest.conf"

    def call(*command):
        return run(*command, env=environment, cwd=folder, **USER)

    def pgbackrest(*arguments):
        return call("pgbackrest", "--stanza=main", *arguments)

    def sql(statement):
        return call("psql", "-XAt", "-U", "postgres", "-c", statement).strip()

    def insert(count):
        sql(f"INSERT INTO notes (body) SELECT sha512(n::text::bytea) FROM generate_series(1, {count}) n")

    tls_store.s3.create_bucket(Bucket="postgres")
    (folder / "ca.crt").write_text(Path(tls_store.ca_file).read_text())
    settings = CONFIGURATION.format(store=tls_store, folder=folder, port=urlsplit(tls_store.url).port)
    (folder / "pgbackrest.conf").write_text(settings)
    call("initdb", "-U", "postgres", "-A", "trust", "--no-sync")
    with (folder / "data/postgresql.conf").open("a") as file:
        file.write(SERVER.format(folder=folder))
    call("pg_ctl", "-l", "log", "-t", "300", "start")
    try:
        pgbackrest("stanza-create")
        sql("CREATE TABLE notes (id serial, body text)")
        pgbackrest("backup", "--type=full")
        insert(100_000)
        pgbackrest("backup", "--type=full")
        insert(1000)
        pgbackrest("backup", "--type=incr")
        # These rows are only in the archived WAL. `check` switches the segment and waits for its upload.
        insert(10)
        pgbackrest("check")
        expected = sql(DIGEST)
        assert expected.startswith("101010|")
        backups = json.loads(pgbackrest("info", "--output=json"))[0]["backup"]
        assert [backup["type"] for backup in backups] == ["full", "incr"]
        stored = {name.split("/")[3] for name in tls_store.sizes("postgres") if name.endswith("/backup.manifest")}
        assert stored == {backup["label"] for backup in backups}

        call("pg_ctl", "-m", "immediate", "stop")
        shutil.rmtree(folder / "data")
        pgbackrest("restore")
        call("pg_ctl", "-l", "log", "-t", "300", "start")
        until(lambda: subprocess.run([programs / "pg_isready", "-q"], env=environment).returncode == 0)
        assert sql(DIGEST) == expected
    finally:
        subprocess.run([programs / "pg_ctl", "-m", "immediate", "stop"], env=environment, cwd=folder, **USER)
