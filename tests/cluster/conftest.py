"""A cluster of machines for the tests of this folder."""

import os
import pathlib
import sys
import tempfile

import pytest

sys.path.insert(0, str(pathlib.Path(__file__).parent))

from machines import KODIAK, Cluster, Machine, add_bridge, sh  # noqa: E402

SEED = int(os.environ.get("KODIAK_SEED", "1"))
#: A database of the PostgreSQL server that `scripts/postgres` has started for this run.
DATABASE = os.environ["KODIAK_TEST_POSTGRES"].replace("?", "/postgres?", 1)


@pytest.fixture
def cluster(request):
    """As many machines as the test's `machines` mark says; five otherwise."""
    mark = request.node.get_closest_marker("machines")
    folder = pathlib.Path(tempfile.mkdtemp(prefix="kodiak-cluster-"))
    init = ("--database", DATABASE) if mark and mark.kwargs.get("with_database") else ()
    binary = mark.kwargs.get("binary", KODIAK) if mark else KODIAK
    layout = {key: value for key, value in mark.kwargs.items() if key in ("devices", "erasure")} if mark else {}
    cluster = Cluster(folder, mark.args[0] if mark else 5, init=init, binary=binary, **layout)
    failed = request.session.testsfailed
    yield cluster
    if request.session.testsfailed > failed:
        for machine in cluster.machines:
            print(f"--- {machine.name}\n{machine.log.read_text()[-4000:]}" if machine.log.exists() else machine.name)
    cluster.close()


@pytest.fixture
def machines(root):
    """The network namespace of each node, by the node's name."""
    add_bridge()
    machines = {f"n{number}": Machine(number, root) for number in (1, 2, 3)}
    yield machines
    for machine in machines.values():
        machine.remove_network()
    sh("ip", "link", "del", "cluster")


@pytest.fixture
def new_node_in_namespace(machines, new_node):
    """Like `new_node` of tests/framework, for the names in `machines`."""

    def create(name):
        node = new_node(name)
        node.wrapper = ("ip", "netns", "exec", machines[name].name)
        node.listen = f"{machines[name].address}:0"
        return node

    return create


def pytest_configure(config):
    config.addinivalue_line("markers", "machines(count, with_database, binary, devices, erasure): the nodes of a test")
    print(f"KODIAK_SEED={SEED}")
