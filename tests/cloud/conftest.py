"""Gives each test module a cloud of its own. Start these tests with tests/cloud/run."""

import json
import os
import socket
import subprocess
import tempfile
from pathlib import Path

import pytest
from harness import KODIAK, Cloud


@pytest.fixture(scope="session")
def machine():
    """Guests and the uplink must not reach a real network."""
    if "KODIAK_ISOLATED" not in os.environ or [name for _, name in socket.if_nameindex()] != ["lo"]:
        pytest.fail("start these tests with tests/cloud/run", pytrace=False)
    report = json.loads(subprocess.run([KODIAK, "doctor", "--json"], capture_output=True).stdout)
    if not report["ok"]:
        pytest.skip("; ".join(check["problem"] for check in report["checks"] if not check["ok"]))


@pytest.fixture(scope="module")
def cloud(machine, request):
    # pytest's own temporary folders are too deep for the paths of Unix sockets.
    with tempfile.TemporaryDirectory(prefix="kodiak-") as folder:
        cloud, failed = Cloud(Path(folder)), request.session.testsfailed
        cloud.data.mkdir(mode=0o700)
        (cloud.data / "novnc").symlink_to(os.environ["KODIAK_NOVNC"])
        request.node.cloud = cloud
        cloud.up()
        try:
            yield cloud
        finally:
            if request.session.testsfailed > failed and (keep := os.environ.get("KODIAK_KEEP_LOGS")):
                Path(keep).mkdir(parents=True, exist_ok=True)
                subprocess.run(["cp", "-r", cloud.data / "kodiak.log", cloud.data / "host/log", keep])
            cloud.down()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Adds the server's warnings to the report of a failed test."""
    report = yield
    cloud = getattr(item.getparent(pytest.Module), "cloud", None)
    if report.failed and cloud and (log := cloud.data / "kodiak.log").exists():
        lines = [line for line in log.read_text().splitlines() if " WARN " in line or " ERROR " in line]
        report.sections.append(("kodiak.log", "\n".join(lines[-40:])))
    return report
