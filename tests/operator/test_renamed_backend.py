"""Volumes name their backend, so `kodiak status` must notice when the configuration no longer has it."""

import json

import pytest
from framework import wait_until, wait_until_available


def backend_down(node):
    findings = json.loads(node.cli("status", "--json", check=False).stdout)["findings"]
    return [finding["message"] for finding in findings if finding["code"] == "backend-down"]


@pytest.mark.long
def test_volumes_of_a_renamed_host_are_a_finding_until_that_is_undone(new_node):
    node = new_node().up()
    cinder = node.cinder(node.admin_token())
    volume = cinder("POST", "/volumes", json={"volume": {"size": 1}}).json()["volume"]["id"]
    wait_until_available(cinder, "volume", volume)
    assert not backend_down(node)
    original = node.config.read_text()

    node.configure("volume", host="renamed").restart()

    [message] = wait_until("the old backend is down", lambda: backend_down(node))
    assert "its 1 volume cannot be used" in message and "volume.host" in message
    node.config.write_text(original)
    node.restart()
    wait_until("the finding ends", lambda: not backend_down(node))
