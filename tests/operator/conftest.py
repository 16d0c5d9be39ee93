"""Fixtures for tests of the operator's commands. Run them under scripts/postgres."""

import os
import tempfile
import uuid
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from checkpoints import Offsite
from nodes import Node, psql
from sites import Site


def pytest_configure(config):
    config.addinivalue_line("markers", "long: runs in make test-all, but not in the gate")


@pytest.fixture
def root():
    """A folder with a short path, since Unix sockets are created below it."""
    with tempfile.TemporaryDirectory(prefix="kodiak-") as folder:
        yield Path(folder)


@pytest.fixture
def new_node(root):
    """`new_node("n1")` returns a node that has no data yet. It is killed when the test ends."""
    nodes = []

    def create(name="n1"):
        nodes.append(Node(root / name))
        return nodes[-1]

    yield create
    for node in nodes:
        node.kill()
        # pytest shows this output only for failed tests.
        print(f"--- log of {node.name}\n{node.log_tail()}")


@pytest.fixture
def far(new_node):
    """An object store at another site."""
    return Site.standalone(new_node("far")).start()


@pytest.fixture
def near(new_node, far):
    """An object store that has `far` as a remote."""
    return Site.standalone(new_node("near")).connect(far)


@pytest.fixture
def new_database():
    """`new_database()` returns the URL of an empty PostgreSQL database. The server is on a Unix socket."""
    server = os.environ.get("KODIAK_TEST_POSTGRES") or pytest.skip("needs scripts/postgres")
    names = []

    def url(name):
        return urlsplit(server)._replace(path=f"/{name}").geturl()

    def create():
        names.append(f"operator_{uuid.uuid4().hex}")
        psql(url("postgres"), f"CREATE DATABASE {names[-1]}")
        return url(names[-1])

    yield create
    for name in names:
        psql(url("postgres"), f"DROP DATABASE IF EXISTS {name} WITH (FORCE)")


@pytest.fixture
def offsite(new_node):
    """A remote for checkpoints."""
    with Offsite(new_node("far").up("--services", "none", "--devices", 1)) as remote:
        yield remote
