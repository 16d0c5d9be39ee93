"""`kodiak database migrate`."""

import os
import random
import shutil
import subprocess
from urllib.parse import urlsplit

import pytest
from database_clouds import IMAGE, add_image, read_image, refusal, set_url, sqlite, user_names
from nodes import TIMEOUT, psql, wait_until, wait_until_available
from relay import Relay

TABLES = "SELECT count(*) FROM pg_tables WHERE schemaname = 'public'"


def migrate(node, url, *options, check=True):
    return node.cli("database", "migrate", *options, check=check, KODIAK_DATABASE=url)


def error_of(node, url, *options):
    """The message of a migration that must fail and leave the node as it was."""
    config = node.config.read_text()
    done = migrate(node, url, *options, check=False)
    assert done.returncode == 1 and node.config.read_text() == config and (node.folder / "control.db").exists()
    return done.stderr


def schema(url):
    dump = subprocess.run(["pg_dump", "--schema-only", url], check=True, capture_output=True, text=True).stdout
    return [line for line in dump.splitlines() if not line.startswith("\\")]


@pytest.fixture
def stopped(new_node):
    node = new_node().up()
    node.stop()
    return node


def test_a_node_that_was_killed_moves_with_all_its_data(new_node, new_database):
    node, url = new_node().up(), new_database().replace("kodiak@", "kodiak:hunter2@")
    token, image = node.admin_token(), add_image(node)
    node.keystone(token).create("/users", user={"name": "zoë\\n\t"})
    users = user_names(node)
    volume = node.cinder(token).create("/volumes", volume={"size": 1})["id"]
    wait_until_available(node.cinder(token), "volume", volume)
    assert "is running" in error_of(node, url)
    node.kill()
    node.config.write_text(node.config.read_text() + "# A comment.\n")

    done = migrate(node, url)

    assert "Copying rows" in done.stderr and "Verifying rows" in done.stderr
    assert "hunter2" not in done.stdout + done.stderr
    assert "# A comment." in node.config.read_text()
    assert [file.name for file in node.folder.glob("control.db*") if "copy" not in file.name] == ["control.db.migrated"]
    assert "already uses" in migrate(node, url).stdout
    node.up()
    assert user_names(node) == users and read_image(node, image) == IMAGE
    assert node.cinder(token)("GET", f"/volumes/{volume}").json()["volume"]["status"] == "available"
    node.stop()
    set_url(node, None)
    assert "was migrated to PostgreSQL" in refusal(node)


@pytest.mark.long
def test_the_copy_has_the_schema_of_a_new_database_even_for_disabled_services(stopped, new_node, new_database):
    migrated, new = new_database(), new_database()
    sqlite(stopped, "DELETE FROM compute_flavors WHERE id = '1'")
    config = stopped.config.read_text()
    sections = config.split("\n[")
    stopped.config.write_text("\n[".join(text for text in sections if not text.startswith("compute")))
    migrate(stopped, migrated)
    assert psql(migrated, "SELECT count(*) FROM compute_flavors") == "4"
    # The volume service installs its triggers at the first start on the copy.
    stopped.up().stop()

    stopped.config.write_text(config)
    set_url(stopped, new)
    stopped.cli("database", "adopt")
    stopped.up().stop()
    assert schema(migrated) == schema(new)


@pytest.mark.long
def test_an_unsuitable_target_is_refused_and_left_alone(stopped, new_node, new_database):
    foreign, taken, active = new_database(), new_database(), new_database()
    psql(foreign, "CREATE TABLE migrations (name text)")
    assert "other tables (migrations)" in error_of(stopped, foreign)
    assert psql(foreign, TABLES) == "1"

    other = new_node("other").up()
    other.stop()
    migrate(other, taken)
    assert "holds another cloud" in error_of(stopped, taken)
    assert "invalid PostgreSQL URL" in error_of(stopped, "mysql://kodiak:hunter2@localhost/kodiak")
    missing = urlsplit(taken)._replace(path="/missing", netloc="kodiak:hunter2@localhost").geturl()
    assert "does not exist" in (message := error_of(stopped, missing)) and "hunter2" not in message

    migrate(stopped, active)
    shutil.copy(stopped.folder / "control.db.migrated", stopped.folder / "control.db")
    assert "may be newer" in error_of(stopped, active)
    assert "different database.url" in error_of(stopped, new_database())


@pytest.mark.long
def test_rows_that_postgresql_cannot_store_are_named(stopped, new_database):
    url = new_database()
    insert = "INSERT INTO groups VALUES ('g1', ?, ?, ?, '{}')"
    for values, expected in [
        ((random.Random(1).randbytes(4000).hex(), "default", ""), ["table groups", "id = 'g1'", "index row"]),
        (("staff", "default", b"\xff"), ["table groups", "id = 'g1'", "description is not UTF-8 text"]),
        (("staff", "gone", ""), ["table groups", "(domain_id)=(gone)"]),
        (("staff", "default", "a\0b"), ["column description of table groups", "id = 'g1'", "--replace-nul"]),
    ]:
        sqlite(stopped, "DELETE FROM groups")
        sqlite(stopped, insert, *values)
        message = error_of(stopped, url)
        assert all(part in message for part in expected), message
        assert psql(url, TABLES) == "0"

    migrate(stopped, url, "--replace-nul")
    assert psql(url, "SELECT description = U&'a\\FFFDb' FROM groups") == "t"


@pytest.mark.long
def test_a_server_with_another_configuration_file_is_noticed(stopped, new_database, root):
    stopped.up()
    config = root / "elsewhere.toml"
    config.write_text(stopped.config.read_text().replace('"control.db"', f'"{stopped.folder}/control.db"'))
    assert "another process is using the SQLite database" in error_of(stopped, new_database(), "--config", config)
    assert user_names(stopped) == {"admin"}


def kill_after(node, relay, statement):
    """Kills a migration that has just sent `statement`."""
    relay.silence_after(statement)
    node.spawn("database", "migrate", "--data", node.folder, KODIAK_DATABASE=relay.url)
    assert relay.triggered.wait(TIMEOUT), node.log_tail()
    node.kill()
    relay.resume()


@pytest.mark.long
def test_it_can_be_killed_at_each_step_and_the_node_used_in_between(stopped, new_database):
    node, url, users = stopped, new_database(), {"admin"}

    def use_node():
        node.up()
        assert user_names(node) == users
        users.add(node.keystone(node.admin_token()).create("/users", user={"name": f"u{len(users)}"})["name"])
        node.stop()

    with Relay.to_database(url) as relay:
        for statement in (b'COPY "users"', b"ANALYZE"):
            kill_after(node, relay, statement)
            assert psql(url, TABLES) == "0"
            use_node()

        kill_after(node, relay, b"COMMIT\0")
        wait_until("the copy is committed", lambda: psql(url, TABLES) != "0")
        use_node()
        set_url(node, url)
        assert "unfinished copy" in refusal(node)
        set_url(node, None)

        # No statement separates the renaming of the file from the change of the configuration.
        (node.folder / "control.db").rename(node.folder / "control.db.migrating")
        use_node()

        kill_after(node, relay, b"DELETE FROM migrations")
        assert relay.url in node.config.read_text()
        use_node()
        assert "already uses" in migrate(node, relay.url).stdout
    assert psql(url, "SELECT count(*) FROM users") == str(len(users))
    assert sorted(file.name for file in node.folder.glob("control.db.migrat*")) == ["control.db.migrated"]


@pytest.mark.long
def test_memory_does_not_grow_with_the_database(stopped, new_database):
    url, rows = new_database(), 30_000
    sqlite(
        stopped,
        """WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?)
           INSERT INTO answers SELECT i, hex(zeroblob(5000)), i FROM n""",
        rows,
    )
    # A child inherits its parent's peak memory, so a small process must start the command.
    command = ["time", "--format=%M", os.environ["KODIAK"], "database", "migrate", "--data", stopped.folder]
    done = subprocess.run(command, env={"KODIAK_DATABASE": url}, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert psql(url, "SELECT count(*) FROM answers") == str(rows)
    assert int(done.stderr.split()[-1]) * 1024 < (stopped.folder / "control.db.migrated").stat().st_size / 2


@pytest.mark.long
def test_a_cluster_member_moves_and_passes_the_database_on(new_node, new_database):
    first = new_node().up()
    image = add_image(first)
    first.stop()
    first.cli("cluster", "convert", "--cluster-listen", "127.0.0.1:0")
    first.up().stop()

    migrate(first, new_database())

    second = new_node("n2").join(first.up()).up()
    assert second.glance(first.admin_token())("GET", f"/images/{image}/file").content == IMAGE
