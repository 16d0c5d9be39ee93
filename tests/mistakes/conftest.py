"""Each cloud is built at its first use. For the cases of test_files.py, that is while pytest collects them."""

import os
import zlib

import pytest
from clouds import CLOUDS, Cloud
from framework import Sandbox
from mistakes import discover, kind

SELECTED = pytest.StashKey[dict[str, Cloud]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cloud", choices=CLOUDS, help="run only this cloud's cases")
    parser.addoption("--shard", default="1/1", metavar="N/M", help="run only part N of M of the cases")


def pytest_configure(config: pytest.Config) -> None:
    if not os.environ.get("KODIAK_ISOLATED"):
        raise pytest.UsageError("Start these tests with tests/mistakes/run.")

    config.stash[SELECTED] = {}
    for name, cloud in CLOUDS.items():
        if config.getoption("cloud") in (None, name):
            sandbox = Sandbox()
            config.add_cleanup(sandbox.__exit__)
            config.stash[SELECTED][name] = cloud(sandbox)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "wrong_file" not in metafunc.fixturenames:
        return
    cases = [
        pytest.param(name, mistake, id=f"{name}-{kind(mistake.path)}-{mistake.change}")
        for name, cloud in metafunc.config.stash[SELECTED].items()
        for mistake in discover(cloud)
    ]
    metafunc.parametrize(("cloud", "wrong_file"), cases, indirect=["cloud"])


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    """Shards by name, because each process discovers the files of clouds of its own."""
    shard, shards = map(int, config.getoption("shard").split("/"))
    items[:] = [
        item
        for item in items
        if item.callspec.params["cloud"] in config.stash[SELECTED]
        and zlib.crc32(item.name.encode()) % shards == shard - 1
    ]


@pytest.fixture
def cloud(request: pytest.FixtureRequest) -> Cloud:
    """Takes the cloud's name as its parameter."""
    return request.config.stash[SELECTED][request.param]
