"""Gives each test module a control node and three hosts, or the class in its `CLOUD`.

Start these tests with tests/hosts/run.
"""

import os
import socket
import tempfile
import uuid
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from datacenter import Datacenter, sh


@pytest.fixture(scope="module")
def cloud(request):
    if "KODIAK_ISOLATED" not in os.environ or [name for _, name in socket.if_nameindex()] != ["lo"]:
        pytest.fail("start these tests with tests/hosts/run", pytrace=False)
    server, name = urlsplit(os.environ["KODIAK_TEST_POSTGRES"]), f"hosts_{uuid.uuid4().hex}"
    sh("psql", "--command", f"CREATE DATABASE {name}", server._replace(path="/postgres").geturl())
    # pytest's own temporary folders are too deep for the paths of Unix sockets.
    with tempfile.TemporaryDirectory(prefix="kodiak-") as folder:
        kind = getattr(request.module, "CLOUD", Datacenter)
        cloud = request.node.cloud = kind(Path(folder), server._replace(path=f"/{name}").geturl())
        try:
            cloud.start()
            yield cloud
        finally:
            if keep := os.environ.get("KODIAK_KEEP_LOGS"):
                logs = [*cloud.logs(), *cloud.folder.glob("*/host/log"), *cloud.folder.glob("*/*.toml")]
                Path(keep).mkdir(parents=True, exist_ok=True)
                sh("cp", "-r", "--parents", *logs, keep)
            cloud.close()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Adds each process's warnings to the report of a failed test."""
    report = yield
    cloud = getattr(item.getparent(pytest.Module), "cloud", None)
    for log in cloud.logs() if report.failed and cloud else []:
        lines = [line for line in log.read_text().splitlines() if " WARN " in line or " ERROR " in line]
        report.sections.append((f"log of {log.parent.name}", "\n".join(lines[-15:])))
    return report
