"""The first start may migrate the data, so the second start must work too."""

import pytest
from dataset import KIB, assert_same_bytes, content
from dataset.identity import PROJECT_OBJECT
from dataset.s3 import OBJECTS


@pytest.mark.once
def test_old_and_new_data_survive_a_restart(client, runner, manifest):
    body = content("restart", 300 * KIB)
    client.swift("PUT", "/Features/restart", data=body)

    client = runner.restart()

    assert_same_bytes(client.swift("GET", "/Features/restart").content, body)
    assert_same_bytes(client.swift("GET", "/objects/replaced").content, OBJECTS["replaced"])
    account = client.project_account(manifest["identity"]["project"], "writer")
    assert account("GET", "/objects/replaced").content == PROJECT_OBJECT
