"""Event notifications, with a real HTTP receiver."""

import concurrent.futures
import itertools
import os
import re
import signal
import subprocess

import boto3
import pytest
import requests
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from conftest import KODIAK, configured, until, up
from receiver import Receiver
from signing import UNSIGNED, Signer

TOKEN = "token-of-the-receiver"
CHANGES = ["s3:ObjectCreated:*", "s3:ObjectRemoved:*", "s3:ObjectTagging:*", "s3:LifecycleExpiration:*",
           "s3:ObjectAcl:Put", "s3:ObjectRetention:Put"]
WEBHOOKS = {
    "main": f'token = "{TOKEN}"', "second": "", "hanging": "", "flaky": f'token = "{TOKEN}"', "moved": "",
    "small": "max_backlog = 3", "foreign": 'accounts = ["AUTH_other"]',
}


@pytest.fixture(scope="module")
def receiver():
    with Receiver() as receiver:
        yield receiver


def sections(receiver, names):
    return "".join(f'\n[proxy.webhook.{name}]\nurl = "{receiver.url}/{name}"\n{WEBHOOKS[name]}\n' for name in names)


@pytest.fixture(scope="module")
def store(tmp_path_factory, receiver):
    with configured(tmp_path_factory.mktemp("events") / "data", sections(receiver, WEBHOOKS)) as store:
        yield store


def client(endpoints):
    """Without retries, so that a test sees each failure."""
    s3 = endpoints["s3"]
    return boto3.client("s3", endpoint_url=s3["url"], aws_access_key_id=s3["access_key"], region_name=s3["region"],
                        aws_secret_access_key=s3["secret_key"], config=Config(retries={"total_max_attempts": 1}))


def rule(webhook="main", events=CHANGES, **filters):
    rules = [{"Name": name.title(), "Value": value} for name, value in filters.items()]
    rule = {"QueueArn": f"arn:aws:sqs:us-east-1::{webhook}", "Events": events}
    return rule | ({"Filter": {"Key": {"FilterRules": rules}}} if rules else {})


def subscribe(s3, bucket, *rules, **options):
    configuration = {"QueueConfigurations": list(rules)}
    s3.put_bucket_notification_configuration(Bucket=bucket, NotificationConfiguration=configuration, **options)


def configuration(s3, bucket):
    response = s3.get_bucket_notification_configuration(Bucket=bucket)
    return {name: value for name, value in response.items() if name != "ResponseMetadata"}


def error(call, *arguments, **options):
    with pytest.raises(ClientError) as raised:
        call(*arguments, **options)
    return raised.value.response["Error"]["Code"]


def metric(endpoints, name, *labels):
    lines = requests.get(endpoints["metrics"]).text.splitlines()
    chosen = [line for line in lines if line.startswith(name) and all(f'"{label}"' in line for label in labels)]
    return sum(float(line.split()[-1]) for line in chosen)


@pytest.fixture
def events(store, receiver, bucket):
    """Waits for at least `count` events and an empty queue, and returns all the bucket's events in order of time."""

    def events(count):
        until(lambda: len(receiver.records(bucket)) >= count, f"fewer than {count} events arrived")
        until(lambda: metric(store.endpoints, "kodiak_notification_backlog", "main") == 0)
        sent = sorted(receiver.requests, key=lambda request: request.headers["x-kodiak-event-id"])
        own = receiver.records(bucket)
        return [record for request in sent for record in request.message.get("Records", []) if record in own]

    return events


def summary(records):
    return [(record["eventName"], record["s3"]["object"]["key"]) for record in records]


def test_an_event_has_the_structure_of_amazon_s3(s3, bucket, receiver, events):
    subscribe(s3, bucket, rule() | {"Id": "uploads"})
    (test,) = [request for request in receiver.requests if request.message.get("Bucket") == bucket]
    assert (test.message["Event"], test.message["Service"]) == ("s3:TestEvent", "Amazon S3")
    put = s3.put_object(Bucket=bucket, Key="a b/é+.txt", Body=b"12345")
    (record,) = events(1)
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", record["eventTime"])
    assert re.fullmatch("[0-9A-F]{24}", sequencer := record["s3"]["object"]["sequencer"])
    request_id, user = put["ResponseMetadata"]["RequestId"], s3.list_buckets()["Owner"]["ID"]
    assert record == {
        "eventVersion": "2.1", "eventSource": "aws:s3", "awsRegion": "us-east-1", "eventTime": record["eventTime"],
        "eventName": "ObjectCreated:Put", "userIdentity": {"principalId": user},
        "requestParameters": {"sourceIPAddress": "127.0.0.1"},
        "responseElements": {"x-amz-request-id": request_id, "x-amz-id-2": request_id},
        "s3": {
            "s3SchemaVersion": "1.0", "configurationId": "uploads",
            "bucket": {"name": bucket, "ownerIdentity": {"principalId": user.split(":")[0]},
                       "arn": f"arn:aws:s3:::{bucket}"},
            "object": {"key": "a+b/%C3%A9%2B.txt", "size": 5, "eTag": put["ETag"].strip('"'), "sequencer": sequencer},
        },
    }
    headers = receiver.requests[-1].headers
    assert (headers["authorization"], headers["content-type"]) == (f"Bearer {TOKEN}", "application/json")


def test_every_change_through_s3_has_one_event_and_a_failed_one_has_none(s3, bucket, events):
    subscribe(s3, bucket, rule())
    s3.put_object(Bucket=bucket, Key="put", Body=b"1")
    assert error(s3.copy_object, Bucket=bucket, Key="put", CopySource=f"{bucket}/put", MetadataDirective="REPLACE",
                 IfMatch='"0"') == "PreconditionFailed"
    assert error(s3.delete_object, Bucket=bucket, Key="put", IfMatch='"0"') == "PreconditionFailed"
    assert error(s3.put_object, Bucket=bucket, Key="bad", Body=b"1", ContentMD5="A" * 22 + "==") == "BadDigest"
    s3.delete_object(Bucket=bucket, Key="missing")
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/put")
    form = s3.generate_presigned_post(bucket, "post")
    assert requests.post(form["url"], data=form["fields"], files={"file": b"1"}).status_code == 204
    upload = {"Bucket": bucket, "Key": "parts"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    parts = [{"PartNumber": 1, "ETag": s3.upload_part(PartNumber=1, Body=b"123", **upload)["ETag"]}]
    s3.complete_multipart_upload(MultipartUpload={"Parts": parts}, **upload)
    s3.put_object_tagging(Bucket=bucket, Key="put", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    s3.delete_object_tagging(Bucket=bucket, Key="put")
    s3.delete_object(Bucket=bucket, Key="put")
    s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "copy"}]})
    assert summary(records := events(8)) == [
        ("ObjectCreated:Put", "put"), ("ObjectCreated:Copy", "copy"), ("ObjectCreated:Post", "post"),
        ("ObjectCreated:CompleteMultipartUpload", "parts"), ("ObjectTagging:Put", "put"),
        ("ObjectTagging:Delete", "put"), ("ObjectRemoved:Delete", "put"), ("ObjectRemoved:Delete", "copy"),
    ]
    objects = [record["s3"]["object"] for record in records]
    assert objects[0]["sequencer"] < objects[6]["sequencer"] and objects[6].keys() == {"key", "sequencer"}
    assert objects[3]["size"] == 3 and objects[4] == {"key": "put", "eTag": objects[0]["eTag"]}


def test_events_name_versions_and_delete_markers(s3, bucket, events):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    subscribe(s3, bucket, rule(events=["s3:ObjectCreated:Put", "s3:ObjectRemoved:Delete"]),
              rule(events=["s3:ObjectRemoved:DeleteMarkerCreated"]))
    version = s3.put_object(Bucket=bucket, Key="k", Body=b"1")["VersionId"]
    marker = s3.delete_object(Bucket=bucket, Key="k")["VersionId"]
    s3.delete_object(Bucket=bucket, Key="k", VersionId=marker)
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Suspended"})
    s3.delete_object(Bucket=bucket, Key="k")
    assert [(record["eventName"], record["s3"]["object"]["versionId"]) for record in events(4)] == [
        ("ObjectCreated:Put", version), ("ObjectRemoved:DeleteMarkerCreated", marker),
        ("ObjectRemoved:Delete", marker), ("ObjectRemoved:DeleteMarkerCreated", "null"),
    ]


def test_a_change_of_an_older_version_names_it(s3, bucket, events):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    old, _ = (s3.put_object(Bucket=bucket, Key="k", Body=body) for body in (b"old", b"new"))
    subscribe(s3, bucket, rule())
    s3.put_object_acl(Bucket=bucket, Key="k", VersionId=old["VersionId"], ACL="private")
    (record,) = events(1)
    assert record["eventName"] == "ObjectAcl:Put"
    assert record["s3"]["object"] == {"key": "k", "versionId": old["VersionId"], "eTag": old["ETag"].strip('"')}


def test_changes_through_swift_have_events(s3, swift, bucket, events):
    subscribe(s3, bucket, rule())
    swift.put_object(bucket, "put", b"123")
    swift.copy_object(bucket, "put", f"/{bucket}/copy")
    swift.put_object(bucket, "large", f'[{{"path": "/{bucket}/put"}}]', query_string="multipart-manifest=put")
    swift.delete_object(bucket, "copy")
    swift.post_account({}, query_string="bulk-delete", data=f"{bucket}/put")
    swift.put_object(bucket, "brief", b"1", headers={"X-Delete-After": "1"})
    assert summary(records := events(7)) == [
        ("ObjectCreated:Put", "put"), ("ObjectCreated:Copy", "copy"), ("ObjectCreated:Put", "large"),
        ("ObjectRemoved:Delete", "copy"), ("ObjectRemoved:Delete", "put"), ("ObjectCreated:Put", "brief"),
        ("LifecycleExpiration:Delete", "brief"),
    ]
    assert records[2]["s3"]["object"]["size"] == 3


def test_filters_select_keys_and_an_empty_configuration_ends_events(s3, bucket, events):
    subscribe(s3, bucket, rule(prefix="in/", suffix=".jpg"), rule(prefix="day%3D"), rule(prefix="my files/"))
    for key in "in/a.png", "out/a.jpg", "in/a.jpg", "day=1", "my files/a":
        s3.put_object(Bucket=bucket, Key=key, Body=b"")
    subscribe(s3, bucket)
    s3.put_object(Bucket=bucket, Key="in/b.jpg", Body=b"")
    assert [key for _, key in summary(events(3))] == ["in/a.jpg", "day%3D1", "my+files/a"]
    assert configuration(s3, bucket) == {}


def test_a_configuration_is_read_back_and_only_queues_and_topics_are_tested(s3, bucket, receiver):
    whole = {
        "TopicConfigurations": [{"Id": "t", "TopicArn": "arn:aws:sns:us-east-1:123456789012:second",
                                 "Events": ["s3:ObjectRemoved:*"]}],
        "QueueConfigurations": [rule(events=["s3:ObjectCreated:Put"], prefix="<a>", suffix=".b")
                                | {"Id": "q", "QueueArn": "arn:minio:sqs::main:webhook"}],
        "LambdaFunctionConfigurations": [{"Id": "f", "LambdaFunctionArn": "arn:aws:lambda:::function:flaky",
                                          "Events": ["s3:ObjectCreated:Copy", "s3:ObjectRestore:*"]}],
    }
    for skip in True, False:
        s3.put_bucket_notification_configuration(Bucket=bucket, NotificationConfiguration=whole,
                                                 SkipDestinationValidation=skip)
    assert configuration(s3, bucket) == whole
    tested = [request.path for request in receiver.requests if request.message.get("Bucket") == bucket]
    assert sorted(tested) == ["/main", "/second"]


INVALID = {
    "unknown webhook": [rule("nobody")],
    "another account's webhook": [rule("foreign")],
    "a URL": [rule() | {"QueueArn": "http://127.0.0.1/"}],
    "a topic as a queue": [rule() | {"QueueArn": "arn:aws:sns:us-east-1::main"}],
    "another region": [rule() | {"QueueArn": "arn:aws:sqs:eu-west-1::main"}],
    "unknown event": [rule(events=["s3:ObjectCreated:Nothing"])],
    "unknown filter": [rule(regex="a")],
    "two prefixes": [rule(prefix="a", Prefix="b")],
    "long filter": [rule(prefix="a" * 1025)],
    "same id": [rule(prefix="a") | {"Id": "x"}, rule(prefix="b") | {"Id": "x"}],
    "nested prefixes": [rule(prefix="a"), rule("second", ["s3:ObjectCreated:Put"], prefix="ab")],
    "nested suffixes": [rule(suffix=".jpg"), rule(prefix="a", suffix="jpg")],
    "too many": [rule(prefix=f"{number}/") for number in range(101)],
    "too large": [rule(prefix=f"{number}/" * 300) for number in range(60)],
}


def test_an_invalid_configuration_leaves_the_previous_one(s3, bucket, store):
    subscribe(s3, bucket, rule())
    before = configuration(s3, bucket)
    for name, rules in INVALID.items():
        assert error(subscribe, s3, bucket, *rules, SkipDestinationValidation=True) == "InvalidArgument", name
    assert error(subscribe, s3, bucket, rule(events=[])) == "MalformedXML"
    assert error(subscribe, s3, bucket, rule(events=["s3:MultipartUpload:*"])) == "NotImplemented"
    signer, path = Signer(store.endpoints["s3"]), f"/{bucket}?notification"
    for body in b"", b"<Tagging/>", b"<NotificationConfiguration><Url>a</Url></NotificationConfiguration>":
        assert signer.send("PUT", path, signer.headers("PUT", path, UNSIGNED), body).code == "MalformedXML"
    for method in "GET", "PUT":
        assert signer.send(method, path).status == 403
    assert configuration(s3, bucket) == before


def test_reads_cause_minios_events(s3, swift, bucket, events):
    subscribe(s3, bucket, rule(events=["s3:ObjectAccessed:*"]))
    s3.put_object(Bucket=bucket, Key="k", Body=b"12345")
    assert error(s3.get_object, Bucket=bucket, Key="missing") == "NoSuchKey"
    s3.head_object(Bucket=bucket, Key="k")
    s3.get_object(Bucket=bucket, Key="k")["Body"].read()
    swift.get_object(bucket, "k")
    assert summary(records := events(3)) == [(f"ObjectAccessed:{name}", "k") for name in ("Head", "Get", "Get")]
    assert {record["s3"]["object"]["size"] for record in records} == {5}


def test_readers_cannot_fill_the_backlog(s3, bucket, receiver, store):
    once = client(store.endpoints)
    once.put_object(Bucket=bucket, Key="read")
    subscribe(s3, bucket, rule("small", events=["s3:ObjectAccessed:*", "s3:ObjectCreated:*"]))
    receiver.statuses["/small"] = 503
    for _ in range(6):
        once.head_object(Bucket=bucket, Key="read")
    once.put_object(Bucket=bucket, Key="written")
    del receiver.statuses["/small"]
    until(lambda: receiver.keys(bucket) == {"read", "written"})
    until(lambda: metric(store.endpoints, "kodiak_notification_backlog", "small") == 0)


def test_a_redirect_is_a_failure_and_is_not_followed(s3, bucket, receiver):
    receiver.statuses["/moved"] = 307
    assert error(subscribe, s3, bucket, rule("moved")) == "InvalidArgument"
    assert configuration(s3, bucket) == {}
    assert "/redirected" not in [request.path for request in receiver.requests]


def test_events_outlast_an_outage_and_a_dead_webhook_delays_no_other(s3, bucket, receiver, store):
    receiver.statuses |= {"/flaky": 503, "/hanging": 503}
    subscribe(s3, bucket, *(rule(name, prefix=name) for name in ("flaky", "hanging", "main")),
              SkipDestinationValidation=True)
    keys = {f"flaky{number}" for number in range(40)}
    for key in *keys, "hanging", "main":
        s3.put_object(Bucket=bucket, Key=key, Body=b"")
    until(lambda: receiver.keys(bucket) == {"main"})
    assert metric(store.endpoints, "kodiak_notifications_total", "hanging", "failed") == 0, "it has timed out first"
    until(lambda: metric(store.endpoints, "kodiak_notification_backlog", "flaky") == 40)
    assert metric(store.endpoints, "kodiak_notifications_total", "flaky", "failed") > 0
    del receiver.statuses["/flaky"]
    until(lambda: receiver.keys(bucket) == keys | {"main"})
    log = (store.data / "kodiak.log").read_text()
    assert "event delivery failed" in log and TOKEN not in log and receiver.url not in log


def test_a_full_backlog_refuses_changes_until_it_drains(s3, bucket, receiver, store):
    subscribe(s3, bucket, rule("small", prefix="k"))
    receiver.statuses["/small"] = 503
    once = client(store.endpoints)
    for key in "k1", "k2", "k3", "unwatched":
        once.put_object(Bucket=bucket, Key=key, Body=b"")
    assert error(once.put_object, Bucket=bucket, Key="k4", Body=b"") == "SlowDown"
    assert error(once.delete_object, Bucket=bucket, Key="k1") == "SlowDown"
    status = subprocess.run([KODIAK, "status", "--json", "--data", store.data], text=True, capture_output=True)
    assert "the backlog of webhook small was full" in status.stdout
    assert [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket)["Contents"]] == ["k1", "k2", "k3", "unwatched"]
    del receiver.statuses["/small"]
    until(lambda: metric(store.endpoints, "kodiak_notification_backlog", "small") == 0)
    once.put_object(Bucket=bucket, Key="k4", Body=b"")
    until(lambda: receiver.keys(bucket) == {"k1", "k2", "k3", "k4"})


def test_objects_expire_while_the_backlog_is_full(s3, swift, bucket, receiver, store):
    subscribe(s3, bucket, rule("small", events=["s3:ObjectCreated:*", "s3:LifecycleExpiration:*"], prefix="k"))
    receiver.statuses["/small"] = 503
    once = client(store.endpoints)
    for key in "k1", "k2", "k3":
        once.put_object(Bucket=bucket, Key=key, Body=b"")
    assert error(once.put_object, Bucket=bucket, Key="k4", Body=b"") == "SlowDown"
    swift.post_object(bucket, "k1", {"X-Delete-After": "1"})
    until(lambda: [entry["name"] for entry in swift.get_container(bucket)[1]] == ["k2", "k3"])
    until(lambda: metric(store.endpoints, "kodiak_notification_backlog", "small") == 4)
    del receiver.statuses["/small"]
    until(lambda: ("LifecycleExpiration:Delete", "k1") in summary(receiver.records(bucket)))
    until(lambda: metric(store.endpoints, "kodiak_notification_backlog", "small") == 0)


def write_until_killed(s3, writer, acknowledged):
    for number in itertools.count():
        try:
            s3.put_object(Bucket="crash", Key=f"{writer}-{number}", Body=b"x")
        except BotoCoreError:
            return
        acknowledged.append(f"{writer}-{number}")


def test_after_kill_9_exactly_the_stored_objects_have_events(tmp_path):
    with Receiver() as receiver, configured(tmp_path / "data", sections(receiver, ["second"])) as store:
        s3, acknowledged = client(store.endpoints), []
        s3.create_bucket(Bucket="crash")
        subscribe(s3, "crash", rule("second"))
        receiver.statuses["/second"] = 503
        with concurrent.futures.ThreadPoolExecutor(8) as pool:
            for writer in range(8):
                pool.submit(write_until_killed, s3, writer, acknowledged)
            try:
                until(lambda: len(acknowledged) >= 100)
            finally:
                os.kill(store.endpoints["pid"], signal.SIGKILL)
        del receiver.statuses["/second"]
        endpoints = up(store.data)
        stored = {entry["Key"] for entry in client(endpoints).list_objects_v2(Bucket="crash")["Contents"]}
        until(lambda: receiver.keys("crash") >= stored)
        until(lambda: metric(endpoints, "kodiak_notification_backlog", "second") == 0)
        assert receiver.keys("crash") == stored >= set(acknowledged)


@pytest.mark.parametrize("section, complaint", [
    ('[proxy.webhook.a]\nurl = "ftp://secret"', "proxy.webhook.a.url"),
    ('[proxy.webhook."a.b"]\nurl = "http://127.0.0.1/secret"', "webhook name"),
    ('[proxy.webhook.a]\nurl = "http://127.0.0.1/"\ntoken = "secret\\n"', "proxy.webhook.a.token"),
])
def test_a_wrong_webhook_section_is_refused_without_its_secrets(store, section, complaint):
    file = store.data / "wrong.toml"
    file.write_text((store.data / "kodiak.toml").read_text() + section)
    checked = subprocess.run([KODIAK, "config", "check", file], text=True, capture_output=True)
    assert checked.returncode != 0 and complaint in checked.stderr and "secret" not in checked.stderr
