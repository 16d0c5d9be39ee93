"""`kodiak trace` and `kodiak top` on one node, and who may use them."""

import http.client
import json
import re
import signal
import time
from urllib.parse import quote, urlsplit

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError
from framework import TIMEOUT, Api, kodiak, wait_until
from overrides import refusal
from watching import ESCAPED, HOSTILE, SECRET, s3_of, start, watching

PHASES = ["auth_us", "rate_limit_us", "receive_us", "store_us", "send_us"]
LIMIT = 'proxy.rate_limit.other = { account = "AUTH_other", requests_per_second = 1 }'


@pytest.fixture
def node(new_node):
    node = start(new_node(), LIMIT)
    node.s3().create_bucket(Bucket="photos")
    return node


def refused(operation, **parameters):
    """Returns the request's ID."""
    with pytest.raises(ClientError) as raised:
        operation(**{"Bucket": "photos", **parameters})
    return raised.value.response["ResponseMetadata"]["RequestId"]


def limited_key(node):
    printed = node.cli("key", "create", "--bucket", "photos", "--read-only").stdout
    return re.search(r"AWS_ACCESS_KEY_ID=(\S+) AWS_SECRET_ACCESS_KEY=(\S+)", printed).groups()


def begin(swift, method, path, **headers):
    url = urlsplit(swift.url)
    connection = http.client.HTTPConnection(url.netloc, timeout=TIMEOUT)
    connection.request(method, url.path + path, headers=swift.headers | headers)
    return connection


def test_a_line_has_the_facts_of_its_request(node):
    size = 9 << 20
    with watching(node, "trace", "--json") as trace:
        begun = time.monotonic()
        response = node.s3().put_object(Bucket="photos", Key="a b/한", Body=bytes(size))
        put = trace.find(request_id=response["ResponseMetadata"]["RequestId"])
        elapsed = time.monotonic() - begun
        get = trace.find(request_id=node.swift()("GET", "/photos/a b/한").headers["X-Trans-Id"])
        node.s3().head_object(Bucket="AUTH_kodiak__photos", Key="a b/한")
        head = trace.find(operation="HeadObject")
        assert [line["operation"] for line in trace.records()] == ["PutObject", "Login", "GET", "HeadObject"]

    common = {"account": "AUTH_kodiak", "bucket": "photos", "key": "a b/한", "user": "kodiak:admin", "status": 200}
    for line, api, received, sent in (put, "s3", size, 0), (get, "swift", 0, size), (head, "s3", 0, 0):
        assert common.items() <= line.items() and "error" not in line
        assert (line["api"], line["received_bytes"], line["sent_bytes"]) == (api, received, sent)
        assert 0 <= line["total_us"] - sum(line[phase] for phase in PHASES) < len(PHASES)
        assert line["disks"] and all(disk["busy_us"] <= line["total_us"] for disk in line["disks"])
    assert put["total_us"] < elapsed * 1e6
    # Three blocks and the record.
    assert [disk["calls"] for disk in put["disks"] if disk["kind"] == "write"] == [4]


def test_a_denial_names_its_rule_and_no_secret(node):
    s3, swift = node.s3(), node.swift()
    s3.put_object(Bucket="photos", Key="private", Body=b"x")
    deny = {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::photos/private"}
    s3.put_bucket_policy(Bucket="photos", Policy=json.dumps({"Statement": [{"Sid": "NoReads", **deny}]}))
    s3.create_bucket(Bucket="vault", ObjectLockEnabledForBucket=True)
    held = s3.put_object(Bucket="vault", Key="k", Body=b"x", ObjectLockLegalHoldStatus="ON")["VersionId"]
    key, secret = limited_key(node)
    link = s3.generate_presigned_url("get_object", {"Bucket": "photos", "Key": "private"})

    def get(api, path):
        return api.send("GET", path).headers["X-Trans-Id"]

    by_policy = "Statement .*NoReads.* of the bucket policy denies it"
    with watching(node, "trace", "--json", "--status", "401,403") as trace:
        reasons = {
            refused(s3.get_object, Key="private"): f"s3:GetObject: {by_policy}",
            get(swift, "/photos/private"): f"s3:GetObject: {by_policy}",
            get(Api(link), ""): by_policy,
            refused(s3.copy_object, Key="copy", CopySource="photos/private"): f"on photos/private: {by_policy}",
            refused(s3_of(node, key, secret).delete_object, Key="k"): "s3:DeleteObject: .* of the limited key",
            refused(s3_of(node, "kodiak:guest").list_objects_v2): "s3:ListBucket: No role",
            refused(s3_of(node, "kodiak:guest", "wrong").get_object, Key="typo"): "signature does not match",
            refused(s3_of(node, SECRET, "swapped").get_object, Key="k"): "access key does not exist",
            refused(s3.list_objects_v2, ExpectedBucketOwner="someone"): "expected-bucket-owner",
            refused(s3.delete_object, Bucket="vault", Key="k", VersionId=held): "(?i)legal hold|object lock",
            get(Api(swift.url, {"X-Auth-Token": SECRET}), "/photos"): "token is invalid",
            get(Api(swift.url), ""): "No role in the account",
            get(Api(swift.url), f"/photos/k?temp_url_sig={SECRET}&temp_url_expires=1"): "Temp URL invalid",
        }
        for request, reason in reasons.items():
            assert re.search(reason, trace.find(request_id=request)["reason"])
        assert trace.find(limited_key=key)["operation"] == "DeleteObject"
        assert "user" not in trace.find(bucket="photos", key="typo")
        for hidden in SECRET, secret, swift.headers["X-Auth-Token"], re.search("Signature=([^&]+)", link)[1]:
            assert hidden not in trace.text()


def test_each_filter_excludes_requests(node):
    s3, other = node.s3(), s3_of(node, "other:owner")
    other.create_bucket(Bucket="theirs")
    other.create_bucket(Bucket="photos")
    s3.create_bucket(Bucket="theirs")
    filters = ["--account=AUTH_kodiak", "--bucket=photos", "--key=a/", "--status=4xx", "--user=kodiak:admin"]

    with watching(node, "trace", "--json", "--count", 1, *filters) as trace:
        refused(s3.get_object, Bucket="AUTH_other__photos", Key="a/1")
        refused(s3.get_object, Bucket="theirs", Key="a/1")
        refused(s3.get_object, Key="b/a/1")
        refused(s3_of(node, "kodiak:guest").get_object, Key="a/1")
        s3.put_object(Bucket="photos", Key="a/2", Body=b"")
        wanted = refused(s3.get_object, Key="a/1")
        assert trace.process.wait(TIMEOUT) == 0
        assert [line["request_id"] for line in trace.records()] == [wanted]

    assert "neither a status" in node.cli("trace", "--status", "6xx", check=False).stderr
    assert "from 1s to 30s" in refusal(node, "top", "--interval", "5m")


def test_denials_can_be_read_afterwards(node):
    access, secret = limited_key(node)
    reader = node.s3(aws_access_key_id=access, aws_secret_access_key=secret)
    denied = [refused(reader.put_object, Key=key) for key in ("first", "second", "third")]
    refused(reader.get_object, Key="missing")

    def failed(*options):
        return [json.loads(line) for line in node.cli("trace", "--failed", "--json", *options).stdout.splitlines()]

    wait_until("the last denial is recorded", lambda: len(failed("--bucket", "photos")) >= 3)
    lines = failed("--bucket", "photos")
    assert sorted(line["request_id"] for line in lines) == sorted(denied)
    assert all("limited key" in line["reason"] for line in lines)
    assert failed("--user", access, "--count", 1) == lines[-1:]
    assert failed("--status", "5xx") == []
    assert secret not in json.dumps(lines)


def test_time_goes_to_its_cause_and_the_slowest_are_kept(node):
    swift = node.swift()
    swift("PUT", "/photos/large", data=bytes(32 << 20))
    other = s3_of(node, "other:owner")
    for _ in range(4):
        other.list_buckets()

    def slowest(*options):
        return [json.loads(line) for line in node.cli("trace", "--slowest", "--json", *options).stdout.splitlines()]

    [limited] = slowest("--user", "other:owner", "--slower-than", "300ms", "--count", 1)
    assert max(PHASES, key=limited.get) == "rate_limit_us"
    assert slowest("--slower-than", "1h") == []

    with watching(node, "trace", "--json") as trace:
        upload = begin(swift, "PUT", "/photos/late", **{"Content-Length": "4"})
        download = begin(swift, "GET", "/photos/large")
        response = download.getresponse()
        # Both clients stall for as long as this runs.
        node.cli("trace", "--for", "2s")
        upload.send(b"text")
        assert upload.getresponse().status == 201
        response.close()
        download.close()

        assert trace.find(key="late")["receive_us"] > 1e6
        abandoned = trace.find(key="large", error="ClientClosed")
        assert abandoned["send_us"] > 1e6 and abandoned["sent_bytes"] < 32 << 20


def test_a_stopped_reader_blocks_nothing_and_is_told_what_it_lost(node):
    swift = node.swift()
    requests = 1600
    with watching(node, "trace", "--json") as trace:
        trace.process.send_signal(signal.SIGSTOP)
        for _ in range(requests):
            connection = begin(swift, "HEAD", "/photos/" + "k" * 1024)
            assert connection.getresponse().status == 404
            connection.close()
        trace.process.send_signal(signal.SIGCONT)

        trace.wait_for("faster than they were read")
        wait_until("all are counted", lambda: sum(line.get("dropped", 1) for line in trace.records()) == requests)


def test_hostile_names_stay_text(node):
    with (
        watching(node, "trace") as trace,
        watching(node, "trace", "--json") as data,
        watching(node, "top", "--interval", "1s") as top,
    ):
        node.swift()("PUT", f"/{quote(HOSTILE)}")
        node.s3().put_object(Bucket="photos", Key=HOSTILE, Body=b"")
        data.find(key=HOSTILE)
        outputs = [trace.wait_for(f"photos/{ESCAPED}"), top.wait_for(f"photos/{ESCAPED}"), data.text()]

    outputs += [node.cli("usage", "--json").stdout, node.cli("usage").stdout]
    assert ESCAPED in outputs[-1]
    assert all(output.replace("\n", "").isprintable() for output in outputs)


def test_only_an_administrator_may_look(node):
    s3 = node.endpoints()["s3"]
    keys = {"aws_access_key_id": s3["access_key"], "aws_secret_access_key": s3["secret_key"]}
    iam = boto3.client("iam", endpoint_url=s3["url"], region_name=s3["region"], config=Config(proxies={}), **keys)
    everything = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "*", "Resource": "*"}]}
    iam.create_user(UserName="app")
    iam.put_user_policy(UserName="app", PolicyName="all", PolicyDocument=json.dumps(everything))
    of_iam = iam.create_access_key(UserName="app")["AccessKey"]
    others = [
        ("kodiak:guest", SECRET),
        ("other:owner", SECRET),
        limited_key(node),
        (of_iam["AccessKeyId"], of_iam["SecretAccessKey"]),
    ]

    def run(command, key, secret):
        variables = {"AWS_ACCESS_KEY_ID": key, "AWS_SECRET_ACCESS_KEY": secret, "no_proxy": "*"}
        return kodiak(*command, "--endpoint", s3["url"], check=False, **variables)

    by_token = Api(s3["url"], {"Authorization": f"Bearer {node.swift().headers['X-Auth-Token']}"})
    for command in ["usage"], ["trace", "--slowest"], ["top", "--count=1", "--interval=1s"]:
        assert run(command, *keys.values()).returncode == 0
        for pair in others:
            done = run(command, *pair)
            assert (done.returncode, done.stdout) == (1, "") and "Only an administrator" in done.stderr

        route = f"/?kodiak-{command[0]}"
        assert Api(s3["url"]).send("POST", route, json={}).status_code == 403
        assert by_token.send("GET", route).status_code == 405
        assert "unknown field" in by_token.send("POST", route, json={"typo": 1}).text
