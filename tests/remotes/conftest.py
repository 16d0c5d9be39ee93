"""Fixtures for tests against other real stores. Run them with tests/remotes/run."""

import itertools

import pytest
from servers import SERVERS, running
from sites import B, Site

NUMBERS = itertools.count()


def pytest_configure(config):
    config.addinivalue_line("markers", "only(*stores): the other stores lack what the test needs")


def pytest_collection_modifyitems(items):
    def applies(item):
        return all(item.callspec.params["remote"] in mark.args for mark in item.iter_markers("only"))

    items[:] = filter(applies, items)


@pytest.fixture(scope="module", params=SERVERS)
def remote(request):
    """Only one store runs at a time."""
    with running(request.param) as store:
        yield store


@pytest.fixture
def bucket(monkeypatch):
    """An unused name, which becomes the default bucket of the helpers in `sites`."""
    monkeypatch.setitem(B, "Bucket", f"data{next(NUMBERS)}")
    return B["Bucket"]


@pytest.fixture(params=[1, 3], ids=["one_node", "three_nodes"])
def nodes(request):
    return request.param


@pytest.fixture
def site(new_node, remote):
    return Site.standalone(new_node()).connect(remote, region=remote.region)


@pytest.fixture
def sites(request, new_cluster, remote, nodes):
    if nodes == 1:
        return [request.getfixturevalue("site")]
    return [Site(node).connect(remote, region=remote.region) for node in new_cluster(nodes)]
