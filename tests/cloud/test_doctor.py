"""`kodiak doctor` reports what the node finds, which can differ from what the operator's shell finds."""

import json
import os
import subprocess

from harness import KODIAK


def failed_checks(cloud):
    done = subprocess.run([KODIAK, "doctor", "--json", "--data", cloud.data], capture_output=True)
    failed = [check["name"] for check in json.loads(done.stdout)["checks"] if not check["ok"]]
    assert done.returncode == bool(failed)
    return failed


def test_a_qemu_that_fails_only_for_the_node_is_reported(cloud, monkeypatch):
    assert failed_checks(cloud) == []
    cloud.down()
    qemu = cloud.folder / "broken/bin/qemu-system-x86_64"
    qemu.parent.mkdir(parents=True)
    qemu.write_text("#!/bin/sh\nexit 1\n")
    qemu.chmod(0o755)
    with monkeypatch.context() as patch:
        patch.setenv("PATH", str(qemu.parent), prepend=os.pathsep)
        cloud.up()
    assert failed_checks(cloud) == ["a test guest starts"]


def test_an_invalid_configuration_is_reported(cloud):
    config = cloud.data / "kodiak.toml"
    valid = config.read_text()
    config.write_text(valid + "[")
    try:
        assert failed_checks(cloud) == ["configuration"]
    finally:
        config.write_text(valid)
