"""A store of its own for the tests of this folder, and the clients that talk to it."""

import collections
import contextlib
import dataclasses
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys

import pytest
from framework import wait_until

KODIAK = os.environ["KODIAK"]
BIN = pathlib.Path(sys.executable).parent
HERE = pathlib.Path(__file__).parent
# Seconds after which something has not happened. The machine may do other things, too.
PATIENCE = 180


def until(happened, complaint="it has not happened"):
    """Waits for something."""
    wait_until(f"this is no longer true: {complaint}", happened, PATIENCE)


def kodiak(*arguments, **options):
    """Runs `kodiak`; what it printed."""
    done = subprocess.run([KODIAK, *map(str, arguments)], text=True, capture_output=True, **options)
    assert done.returncode == 0, f"{arguments}: {done.stderr}"
    return done.stdout


def up(data, *arguments, listen="127.0.0.1:0", **options):
    """Starts a store, on free ports unless told otherwise; how it is reached."""
    kodiak("up", "--data", data, "--listen", listen, "-d", *arguments, **options)
    return json.loads((data / "endpoints.json").read_text())


def down(data):
    kodiak("down", "--data", data)


@dataclasses.dataclass
class Store:
    """A running store."""

    data: pathlib.Path
    endpoints: dict

    @property
    def environment(self):
        """What the command-line clients read, and nothing of the caller's own configuration."""
        swift, s3 = self.endpoints["swift"], self.endpoints["s3"]
        ca_file = self.endpoints.get("ca_file")
        return {
            **({"AWS_CA_BUNDLE": ca_file, "OS_CACERT": ca_file} if ca_file else {}),
            "PATH": f"{HERE / 'bin'}:{BIN}:{os.environ['PATH']}",
            "STARTED_OPENSTACK": os.environ["STARTED_OPENSTACK"],
            "HOME": str(self.data),
            "ST_AUTH": swift["auth_url"],
            "ST_USER": swift["user"],
            "ST_KEY": swift["key"],
            "AWS_ENDPOINT_URL": s3["url"],
            "AWS_ACCESS_KEY_ID": s3["access_key"],
            "AWS_SECRET_ACCESS_KEY": s3["secret_key"],
            "AWS_DEFAULT_REGION": s3["region"],
            "AWS_EC2_METADATA_DISABLED": "true",
            "RCLONE_CONFIG_S3_TYPE": "s3",
            "RCLONE_CONFIG_S3_PROVIDER": "Other",
            "RCLONE_CONFIG_S3_ENDPOINT": s3["url"],
            "RCLONE_CONFIG_S3_ACCESS_KEY_ID": s3["access_key"],
            "RCLONE_CONFIG_S3_SECRET_ACCESS_KEY": s3["secret_key"],
            "RCLONE_CONFIG_SWIFT_TYPE": "swift",
            "RCLONE_CONFIG_SWIFT_AUTH": swift["auth_url"],
            "RCLONE_CONFIG_SWIFT_USER": swift["user"],
            "RCLONE_CONFIG_SWIFT_KEY": swift["key"],
        }

    @property
    def administrator(self):
        """What `openstack` reads to be the administrator."""
        login = self.endpoints["identity"]
        return {
            "OS_AUTH_URL": login["auth_url"],
            "OS_USERNAME": login["user"],
            "OS_PASSWORD": login["password"],
            "OS_PROJECT_NAME": login["project"],
            "OS_USER_DOMAIN_ID": "default",
            "OS_PROJECT_DOMAIN_ID": "default",
            "OS_IDENTITY_API_VERSION": "3",
        }

    def run(self, *command, check=True, cwd=None, timeout=300):
        """Runs a client; what it printed."""
        done = subprocess.run(
            [str(part) for part in command],
            env=self.environment,
            cwd=cwd,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=timeout,
        )
        if check:
            assert done.returncode == 0, f"{command}: {done.stdout}"
        return done.stdout


@pytest.fixture(scope="session", autouse=True)
def started_openstack(tmp_path_factory):
    """The `openstack` that `bin/openstack` asks, in place of one that starts for each command."""
    socket = tmp_path_factory.mktemp("openstack") / "socket"
    os.environ["STARTED_OPENSTACK"] = str(socket)
    quiet = {"PATH": os.environ["PATH"], "HOME": str(socket.parent)}
    command = [sys.executable, HERE / "started.py", socket]
    with subprocess.Popen(command, env=quiet, stdout=subprocess.PIPE, text=True) as started:
        assert started.stdout.readline() == "ready\n"
        yield
        started.terminate()


@pytest.fixture(scope="session")
def qemu_utils():
    """Skips a test that attaches, encrypts or converts disks if QEMU's tools are missing."""
    if not all(shutil.which(program) for program in ("qemu-img", "qemu-io", "qemu-nbd")):
        pytest.skip("qemu-utils is not installed")


def connect(login):
    """An openstacksdk connection as the administrator, whatever the environment says."""
    import openstack

    return openstack.connect(
        load_yaml_config=False,
        load_envvars=False,
        auth_url=login["auth_url"],
        username=login["user"],
        password=login["password"],
        project_name=login["project"],
        user_domain_id="default",
        project_domain_id="default",
        region_name="RegionOne",
    )


@contextlib.contextmanager
def configured(data, settings):
    """A store with these settings besides those that it makes for itself."""
    up(data)
    down(data)
    text = (data / "kodiak.toml").read_text()
    for section in re.findall(r"^\[.*\]$", settings, re.MULTILINE):
        text = re.sub(rf"^{re.escape(section)}\n([^\[\n].*\n|\n)*", "", text, flags=re.MULTILINE)
    (data / "kodiak.toml").write_text(text + settings)
    if file := re.search(r'^file = "(.*control\.db)"$', settings, re.MULTILINE):
        # A cloud refuses to start without its database.
        shutil.move(data / "control.db", data / file[1])
    yield Store(data, up(data))
    down(data)


@pytest.fixture(scope="session")
def store(tmp_path_factory):
    """A store that lives as long as the tests. Those of identity also run against one that is there already."""
    if url := os.environ.get("IDENTITY_URL"):
        login = {"auth_url": url, "user": "admin", "password": os.environ["IDENTITY_PASSWORD"], "project": "admin"}
        unused = collections.defaultdict(str)
        yield Store(tmp_path_factory.mktemp("identity"), {"identity": login, "swift": unused, "s3": unused})
        return
    data = tmp_path_factory.mktemp("kodiak") / "data"
    yield Store(data, up(data))
    down(data)


@pytest.fixture(scope="session")
def tls_store(tmp_path_factory):
    """A store that serves HTTPS. Clients must trust `endpoints["ca_file"]`."""
    data = tmp_path_factory.mktemp("kodiak-tls") / "data"
    yield Store(data, up(data, "--tls"))
    down(data)


@pytest.fixture
def openstack(store):
    """Runs `openstack` as the administrator, or as somebody else; what it answers in JSON."""

    def run(*command, prints=True, check=True, **changed):
        settings = {**store.administrator, **changed}
        variables = [f"{name}={value}" for name, value in settings.items() if value is not None]
        output = store.run("env", *variables, "openstack", *command, *(["-f", "json"] if prints else []), check=check)
        return json.loads(output) if prints and check else output

    return run


@pytest.fixture
def s3(store):
    """A boto3 client with its default settings."""
    import boto3

    s3 = store.endpoints["s3"]
    return boto3.client(
        "s3",
        endpoint_url=s3["url"],
        aws_access_key_id=s3["access_key"],
        aws_secret_access_key=s3["secret_key"],
        region_name=s3["region"],
    )


@pytest.fixture
def bucket(s3, request):
    """A new bucket."""
    import hashlib
    import re

    # Long names of parametrized tests differ at their ends, and files have tests of the same name.
    digest = hashlib.md5(request.node.nodeid.encode()).hexdigest()[:8]
    name = re.sub("[^a-z0-9]+", "-", request.node.name.lower())[:50].strip("-") + "-" + digest
    s3.create_bucket(Bucket=name)
    return name


@pytest.fixture
def swift(store):
    """A python-swiftclient connection."""
    import swiftclient

    swift = store.endpoints["swift"]
    return swiftclient.Connection(authurl=swift["auth_url"], user=swift["user"], key=swift["key"], retries=0)
