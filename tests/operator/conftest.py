"""Fixtures for tests of the operator's commands. Run them under scripts/postgres. tests/framework has the rest."""

import pytest
from checkpoints import Offsite
from sites import Site


def pytest_configure(config):
    config.addinivalue_line("markers", "long: runs in make test-all, but not in the gate")


@pytest.fixture
def far(new_node):
    """An object store at another site."""
    return Site.standalone(new_node("far")).start()


@pytest.fixture
def near(new_node, far):
    """An object store that has `far` as a remote."""
    return Site.standalone(new_node("near")).connect(far)


@pytest.fixture
def offsite(new_node):
    """A remote for checkpoints."""
    with Offsite(new_node("far").up("--services", "none", "--devices", 1)) as remote:
        yield remote
