"""A pytest plugin, which pytest.ini loads for every suite: the fixtures, and the nodes' logs in failure reports."""

import contextlib
import os
import uuid
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from .cluster import Cluster
from .command import psql
from .file_systems import mounted
from .laptop import Laptop
from .node import Node, open_nodes
from .sandbox import Sandbox


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds the end of each node's log to a failure, also for nodes that a whole module shares."""
    report = yield
    if report.failed:
        for node in sorted(open_nodes, key=lambda node: node.folder):
            if tail := node.log_tail():
                report.sections.append((f"log of {node.name}", tail))
    return report


@pytest.fixture
def sandbox() -> Iterator[Sandbox]:
    with Sandbox() as sandbox:
        yield sandbox


@pytest.fixture
def root(sandbox: Sandbox) -> Path:
    """The test's own folder, which holds the folders of its nodes."""
    return sandbox.folder


@pytest.fixture
def file_system() -> str:
    """The kind of file system that `disk` mounts. Parametrize it with `FILE_SYSTEMS` to run a test on each."""
    return "tmpfs"


@pytest.fixture
def disk(root: Path, file_system: str) -> Iterator[Callable[..., Path]]:
    """`disk("a", 64)` mounts a file system with 64 MiB free and returns its path. Without root it skips the test."""
    with contextlib.ExitStack() as mounts:

        def mount(name: str, size: int, *extra: str) -> Path:
            folder = root / name
            folder.mkdir()
            return mounts.enter_context(mounted(file_system, folder, size, extra))

        yield mount


@pytest.fixture
def new_node(sandbox: Sandbox) -> Callable[..., Node]:
    """`new_node("n1")` returns a node that has no data yet. Its processes end with the test."""
    return sandbox.new_node


@pytest.fixture
def new_laptop(root: Path) -> Callable[..., Laptop]:
    """`new_laptop().log_in(node, "laptop")` returns another computer with a profile for that node's cloud."""
    return lambda name="laptop": Laptop(root / name)


@pytest.fixture
def new_cluster(sandbox: Sandbox) -> Callable[..., Cluster]:
    """`new_cluster(3)` returns a running cluster that has finished its backfill. It takes the options of `Cluster`."""

    def create(count: int = 3, **options: Any) -> Cluster:
        return Cluster(sandbox.new_node, **options).grow(count)

    return create


@pytest.fixture
def new_database() -> Iterator[Callable[[], str]]:
    """`new_database()` returns the URL of an empty PostgreSQL database. The server is on a Unix socket."""
    server: str = os.environ.get("KODIAK_TEST_POSTGRES") or pytest.skip("needs scripts/postgres")
    names: list[str] = []

    def url(name: str) -> str:
        return urlsplit(server)._replace(path=f"/{name}").geturl()

    def create() -> str:
        names.append(f"kodiak_test_{uuid.uuid4().hex}")
        psql(url("postgres"), f"CREATE DATABASE {names[-1]}")
        return url(names[-1])

    yield create
    for name in names:
        psql(url("postgres"), f"DROP DATABASE IF EXISTS {name} WITH (FORCE)")
