"""A cluster of machines for the tests of this folder."""

import os
import pathlib
import sys
import tempfile

import pytest

sys.path.insert(0, str(pathlib.Path(__file__).parent))

from machines import KODIAK, Cluster  # noqa: E402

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


def pytest_configure(config):
    config.addinivalue_line("markers", "machines(count, with_database, binary, devices, erasure): the nodes of a test")
    print(f"KODIAK_SEED={SEED}")
