"""The audit trail and the access logs that a release stored."""

import pytest
from dataset.audit import LOGGED_BUCKET, LOGGING, SPOOLED_BUCKET, is_logged, search
from harness.system import wait_until

pytestmark = [pytest.mark.stores("audit"), pytest.mark.first_node]


def test_every_entry_is_listed_once_and_in_order(deployment, manifest):
    stored = manifest["audit"]["ids"]
    listed = [entry["id"] for entry in search(deployment.first)]

    assert listed[-len(stored) :] == stored


def test_entries_keep_their_fields(deployment, manifest):
    for terms, entries in manifest["audit"]["entries"].items():
        found = {entry["id"]: entry for entry in search(deployment.first, *terms.split())}
        for entry in entries:
            assert {name: found[entry["id"]][name] for name in entry} == entry


def test_an_entry_in_the_spool_reaches_the_trail(deployment, scenario):
    if scenario.grown:
        assert not list(deployment.first.folder.glob("audit/*.jsonl"))

    terms = ["action=CreateBucket", SPOOLED_BUCKET]
    wait_until("the entry is in the trail", lambda: bool(search(deployment.first, *terms)))

    [entry] = search(deployment.first, *terms)
    assert (entry["resource"], entry["result"]) == (SPOOLED_BUCKET, "success")


@pytest.mark.once
def test_bucket_logging_continues(client):
    shown = client.s3.get_bucket_logging(Bucket=LOGGED_BUCKET)["LoggingEnabled"]
    assert {name: shown[name] for name in LOGGING} == LOGGING
    assert is_logged(client.s3, "before")

    client.s3.put_object(Bucket=LOGGED_BUCKET, Key="after")
    wait_until("the new request is in an access log", lambda: is_logged(client.s3, "after"))
