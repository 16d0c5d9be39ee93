"""The object store starts, serves and stops while PostgreSQL is down."""

import json
import time
from urllib.parse import urlsplit

import pytest
from nodes import Api, psql, wait_until
from probes import Administrator, health, list_status, s3_client
from relay import Relay

pytestmark = pytest.mark.long
#: Seconds for a start or a stop during an outage. The server needs about half of this.
PROMPT = 15


@pytest.fixture
def database(new_database):
    return new_database()


@pytest.fixture
def relay(database):
    with Relay.to_database(database) as relay:
        yield relay


@pytest.fixture
def node(new_node, relay):
    return new_node().init("--replicas", 1, "--part-power", 4, KODIAK_DATABASE=relay.url)


def promptly(action):
    begun = time.monotonic()
    action()
    assert time.monotonic() - begun < PROMPT


def wait_for_state(node, state):
    def has_state():
        published = node.endpoints().get("control_plane", "running").split(":")[0]
        return published == health(node, "/readyz/control-plane").json()["state"] == state

    wait_until(f"the control plane is {state}", has_state, 40)


def assert_degraded(node):
    ready, alive = health(node, "/readyz"), health(node, "/healthz")
    assert (ready.status_code, ready.json()["control_plane"]["state"]) == (200, "unavailable")
    assert alive.status_code == 200 and alive.text.startswith("degraded")
    assert health(node, "/readyz/control-plane").status_code == 503
    assert "kodiak_control_plane_up 0" in health(node, "/metrics").text


@pytest.mark.parametrize("outage", ["refuse", "silence"])
def test_a_restart_during_an_outage(node, relay, outage):
    admin = Administrator(node.up())
    node.s3().create_bucket(Bucket="photos")
    key = json.loads(node.cli("key", "create", "--bucket", "photos", "--json").stdout)

    getattr(relay, outage)()
    promptly(node.stop)
    promptly(node.up)
    assert node.endpoints()["control_plane"].startswith("unavailable")
    assert_degraded(node)
    node.s3().put_object(Bucket="photos", Key="a", Body=b"static")
    limited = s3_client(node, key["access_key"], key["secret_key"])
    assert limited.get_object(Bucket="photos", Key="a")["Body"].read() == b"static"
    assert admin.statuses(node) == (503, 503)
    for name in ["identity_url", "image", "volume", "dashboard"]:
        assert Api(node.endpoints()[name]).send("GET", timeout=5).status_code == 503
    promptly(node.stop)

    node.up()
    relay.resume()
    wait_for_state(node, "running")
    assert admin.statuses(node) == (200, 200)
    assert node.glance(node.admin_token())("GET", "/images").json()["images"] == []
    assert health(node, "/healthz").text == "ok\n"
    promptly(node.stop)


@pytest.mark.parametrize("outage", ["refuse", "silence", "abandon"])
def test_an_outage_while_serving(node, relay, outage):
    admin = Administrator(node.up())
    getattr(relay, outage)()
    if outage != "abandon":
        wait_for_state(node, "unavailable")
        assert_degraded(node)
        assert admin.statuses(node) == (503, 503)
        assert list_status(node.s3()) == 200
        relay.resume()
    wait_until("identity's users are served", lambda: admin.statuses(node) == (200, 200), 60)
    wait_for_state(node, "running")
    promptly(node.stop)


def test_a_new_cloud_is_created_when_its_database_appears(node, relay):
    relay.refuse()
    assert "identity" not in node.up().endpoints()
    node.s3().create_bucket(Bucket="early")
    relay.resume()
    wait_for_state(node, "running")
    assert Administrator(node).statuses(node) == (200, 200)


@pytest.mark.parametrize("statement", [b"token_keys", b"volume_types"])
def test_an_outage_in_the_middle_of_a_start_is_retried(node, relay, statement):
    admin = Administrator(node.up())
    node.stop()
    relay.silence_after(statement)
    node.up()
    assert relay.triggered.is_set()
    assert list_status(node.s3()) == 200
    relay.refuse()
    relay.resume()
    wait_for_state(node, "running")
    assert node.cinder(admin.token)("GET", "/volumes").json()["volumes"] == []
    promptly(node.stop)


def test_permanent_errors_are_loud(node, relay, database):
    node.up().stop()
    config = node.config.read_text()
    node.config.write_text(config.replace(f"//{urlsplit(relay.url).username}@", "//nobody:hunter2@"))
    failed = node.cli("up", check=False)
    assert failed.returncode != 0 and "nobody" in failed.stderr and "hunter2" not in failed.stderr
    node.config.write_text(config)

    psql(database, "INSERT INTO migrations (service, version) VALUES ('image', 9999)")
    failed = node.cli("up", check=False)
    assert failed.returncode != 0 and "9999" in failed.stderr

    # Found only after the start, the same error must not take the object store down.
    relay.refuse()
    node.up()
    relay.resume()
    wait_for_state(node, "failed")
    alive = health(node, "/healthz")
    assert alive.status_code == 503 and "9999" in alive.text
    assert "ERROR" in node.log_text()
    assert list_status(node.s3()) == 200
    psql(database, "DELETE FROM migrations WHERE version = 9999")
    wait_for_state(node, "running")
    assert Administrator(node).statuses(node) == (200, 200)


def test_a_node_without_object_roles_is_not_ready_during_an_outage(node, new_node, relay):
    worker = new_node("worker").join(node.up(), "--roles", "volume").up()
    assert health(worker, "/readyz").status_code == 200
    relay.refuse()
    wait_until("the worker is not ready", lambda: health(worker, "/readyz").status_code == 503, 40)
    relay.resume()
    wait_until("the worker is ready", lambda: health(worker, "/readyz").ok, 40)


def test_a_database_that_is_emptied_under_a_running_node_is_reported(node, database):
    node.up()
    psql(database, "ALTER SCHEMA public RENAME TO away; CREATE SCHEMA public")
    wait_for_state(node, "failed")
    assert health(node, "/healthz").status_code == 503
    assert list_status(node.s3()) == 200
    psql(database, "DROP SCHEMA public; ALTER SCHEMA away RENAME TO public")
    wait_for_state(node, "running")
