"""Released stores have no fingerprint of their key, so their data has to reveal a wrong one."""

import pytest
from dataset.s3 import OBJECTS
from framework.wrong_files import flipped
from harness.client import Client


@pytest.mark.once
@pytest.mark.long
def test_a_wrong_key_is_refused_and_not_recorded(stopped, manifest):
    node = stopped.first
    with flipped(node.folder / "placement.key"), pytest.raises(RuntimeError, match=r"placement\.key"):
        node.cli("up")

    stopped.start()

    client = Client(node, manifest["credentials"])
    assert client.swift("GET", "/objects/replaced").content == OBJECTS["replaced"]
