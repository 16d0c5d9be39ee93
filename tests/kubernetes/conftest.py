"""Fixtures for the chart's tests. Run them with tests/kubernetes/run."""

import os

import images
import lab
import pytest
from release import SELECTOR, Release


@pytest.fixture(scope="session", autouse=True)
def kubernetes():
    lab.start()
    if binary := os.environ["KODIAK"]:
        images.load_binary(binary, "current")
    else:
        images.load_archive(os.environ["KODIAK_IMAGE"], "current")


@pytest.fixture
def release():
    with Release() as release:
        yield release


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    if report.failed and "KODIAK_LAB" in os.environ:
        for command in ["get", "pods,pvc"], ["events", "--types=Warning"], ["logs", SELECTOR, "--prefix", "--tail=40"]:
            report.sections.append((f"kubectl {command[0]}", lab.kubectl(*command, check=False).stdout))
    return report
