"""Each cloud is built at its first use. For the cases of test_files.py, that is while pytest collects them."""

import os

import pytest
from clouds import Cloud, Cluster, Standalone
from framework import Sandbox
from mistakes import discover, kind

CLOUDS = pytest.StashKey[dict[str, Cloud]]()


def pytest_configure(config: pytest.Config) -> None:
    if not os.environ.get("KODIAK_ISOLATED"):
        raise pytest.UsageError("Start these tests with tests/mistakes/run.")

    config.stash[CLOUDS] = {}
    for cloud in (Standalone, Cluster):
        sandbox = Sandbox()
        config.add_cleanup(sandbox.__exit__)
        config.stash[CLOUDS][cloud.name] = cloud(sandbox)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "wrong_file" not in metafunc.fixturenames:
        return
    cases = [
        pytest.param(name, mistake, id=f"{name}-{kind(mistake.path)}-{mistake.change}")
        for name, cloud in metafunc.config.stash[CLOUDS].items()
        for mistake in discover(cloud)
    ]
    metafunc.parametrize(("cloud", "wrong_file"), cases, indirect=["cloud"])


@pytest.fixture
def cloud(request: pytest.FixtureRequest) -> Cloud:
    """Takes the cloud's name as its parameter."""
    return request.config.stash[CLOUDS][request.param]
