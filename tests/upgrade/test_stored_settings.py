"""Bucket settings and undelivered events that a release stored."""

import json

import pytest
from botocore.exceptions import ClientError
from dataset.history import versions
from dataset.settings import EVENTS, ORIGIN, PAGE, POLICY, QUEUE, SETTINGS, WEBHOOK_TOKEN
from harness.client import Api
from harness.system import wait_until

pytestmark = pytest.mark.stores("settings")


def test_settings_are_shown(client):
    for name, (argument, value) in SETTINGS.items():
        response = getattr(client.s3, f"get_{name}")(Bucket="site")
        shown = response.get(argument, response)
        assert {key: shown[key] for key in value} == value
    assert json.loads(client.s3.get_bucket_policy(Bucket="site")["Policy"]) == POLICY
    assert client.s3.get_bucket_notification_configuration(Bucket="events")["QueueConfigurations"] == [QUEUE]


def test_settings_take_effect(client):
    anonymous = Api(client.s3.meta.endpoint_url)
    response = anonymous("GET", "/site/index.html", headers={"Origin": ORIGIN})
    assert (response.content, response.headers["Access-Control-Allow-Origin"]) == (PAGE, ORIGIN)
    assert anonymous("GET", "/", headers={"Host": "site.s3-website.localhost"}).content == PAGE
    assert anonymous.status("GET", "/site/logs/today") == 403
    assert 'rule-id="old"' in client.s3.head_object(Bucket="site", Key="logs/today")["Expiration"]
    assert client.swift.status("DELETE", "/site/index.html") == 403
    with pytest.raises(ClientError, match="AccessControlListNotSupported"):
        client.s3.put_object_acl(Bucket="site", Key="index.html", GrantRead='id="lab:ada"')


def test_object_acl(client):
    grantee = client.swift.with_token(client.token("writer"))
    assert grantee("GET", "/granted/shared").content == PAGE
    assert grantee.status("GET", "/granted/private") == 403


@pytest.mark.once
def test_one_setting_can_change_beside_the_others(client):
    tags = [{"Key": "upgraded", "Value": "yes"}]
    client.s3.put_bucket_tagging(Bucket="site", Tagging={"TagSet": tags})
    assert client.s3.get_bucket_tagging(Bucket="site")["TagSet"] == tags
    test_settings_are_shown(client)


@pytest.mark.once
def test_stored_and_new_events_are_delivered(client, runner):
    client.s3.put_object(Bucket="events", Key="first", Body=b"upgraded")
    expected = [*EVENTS, ("ObjectCreated:Put", "first")]
    wait_until("all events have arrived", lambda: len(runner.events) >= len(expected))
    events = sorted(runner.events.values(), key=lambda event: int(event["s3"]["object"]["sequencer"], 16))
    assert [(event["eventName"], event["s3"]["object"]["key"]) for event in events] == expected
    assert {event["Authorization"] for event in events} == {f"Bearer {WEBHOOK_TOKEN}"}


@pytest.mark.once
@pytest.mark.long
def test_a_stored_rule_expires_stored_versions(client, manifest):
    s3, kept = client.s3, [manifest["settings"]["kept_version"]]
    wait_until("the versions have expired", lambda: versions(s3, "expiring", "report")["versions"] == kept)
    wait_until("the upload is aborted", lambda: "Uploads" not in s3.list_multipart_uploads(Bucket="expiring"))
    assert s3.get_object(Bucket="expiring", Key="report")["Body"].read() == b"current"
