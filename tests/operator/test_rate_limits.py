"""Fixed limits on the requests and bytes of an account or an access key."""

import hmac
import json
import random
import re
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from urllib.parse import urlsplit

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError
from framework import FREE_PORT, Sandbox
from framework.api import Api
from overrides import STORE_ONLY, drop_in, effective, refusal

SECRET = "the-secret-of-the-tests"
SETTINGS = f"""
proxy.server.body_timeout = 1
user = [
    {{ account = "kodiak", name = "guest", key = "{SECRET}" }},
    {{ account = "kodiak", name = "backup", key = "{SECRET}", admin = true }},
    {{ account = "other", name = "app", key = "{SECRET}", admin = true }},
]
"""
ACCOUNT = "AUTH_kodiak"
PRIVATE = {"Bucket": "private", "Key": "page"}
#: At one request a second, three simultaneous requests are admitted.
FLOOD = 10


@pytest.fixture(scope="module")
def shared_node():
    with Sandbox() as sandbox:
        node = sandbox.new_node()
        drop_in(node, SETTINGS)
        s3 = node.up(*STORE_ONLY).s3()
        for bucket in "private", "public":
            s3.create_bucket(Bucket=bucket)
            s3.put_object(Bucket=bucket, Key="page", Body=b"text")
            s3.put_bucket_website(Bucket=bucket, WebsiteConfiguration={"IndexDocument": {"Suffix": "page"}})
        grant = {"Effect": "Allow", "Principal": "*", "Action": "s3:*Object", "Resource": "arn:aws:s3:::public/*"}
        s3.put_bucket_policy(Bucket="public", Policy=json.dumps({"Version": "2012-10-17", "Statement": [grant]}))
        node.swift()("POST", "/private", headers={"X-Container-Meta-Temp-URL-Key": SECRET})
        yield node


@pytest.fixture
def node(shared_node):
    yield shared_node
    remove_limit(shared_node)


def section(name="test", **keys):
    return f"[proxy.rate_limit.{name}]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items())


def set_limit(node, **keys):
    drop_in(node, section(**keys), "limits.toml")
    assert node.cli("config", "reload").stdout == "Reloaded: proxy.rate_limit\n"


def remove_limit(node):
    drop_in(node, "", "limits.toml")
    node.cli("config", "reload")


def keys_of(user, secret=SECRET):
    return {"aws_access_key_id": user, "aws_secret_access_key": secret}


def status(request):
    try:
        response = request()
    except ClientError as error:
        response = error.response
        # STS reports the same refusal with another code and status.
        if (error.operation_name, response["Error"]["Code"]) == ("GetCallerIdentity", "Throttling"):
            return 503
        assert (response["Error"]["Code"] == "SlowDown") == (response["ResponseMetadata"]["HTTPStatusCode"] == 503)
    return response["ResponseMetadata"]["HTTPStatusCode"] if isinstance(response, dict) else response.status_code


def flood(requests):
    """Sends each request many times, all at once. Returns the statuses of each."""
    with ThreadPoolExecutor(FLOOD * len(requests)) as pool:
        sent = {name: [pool.submit(status, request) for _ in range(FLOOD)] for name, request in requests.items()}
    return {name: [future.result() for future in futures] for name, futures in sent.items()}


def refusals(node):
    counts = re.findall(
        r'^kodiak_requests_rate_limited_total\{limit="test"\} (\d+)', node.health("/metrics").text, re.M
    )
    return sum(map(int, counts))


def anonymous_requests(node, bucket):
    send = Api(node.endpoints()["s3"]["url"]).send
    return {
        "anonymous GET": partial(send, "GET", f"/{bucket}/page"),
        "anonymous PUT": partial(send, "PUT", f"/{bucket}/new", data=b"text"),
        "anonymous form": partial(send, "POST", f"/{bucket}", data={"key": "new"}, files={"file": b"text"}),
        "anonymous Swift": partial(send, "GET", f"/v1/{ACCOUNT}/{bucket}/page"),
        "website": partial(send, "GET", "/", headers={"Host": f"{bucket}.s3-website.localhost"}),
    }


def signed_s3_requests(s3):
    form = s3.generate_presigned_post("private", "new")
    return {
        "S3": partial(s3.put_object, **PRIVATE, Body=b"text"),
        "presigned URL": partial(Api(s3.generate_presigned_url("get_object", PRIVATE)).send, "GET"),
        "S3 form": partial(Api(form["url"]).send, "POST", data=form["fields"], files={"file": b"text"}),
    }


def signed_swift_requests(node, secret=SECRET):
    def sign(*lines):
        return hmac.new(secret.encode(), "\n".join(map(str, lines)).encode(), "sha256").hexdigest()

    page = Api(f"{node.swift().url}/private/page")
    path = urlsplit(page.url).path
    expires = int(time.time()) + 600
    query = {"temp_url_expires": expires, "temp_url_sig": sign("GET", expires, path)}
    form = {"max_file_size": 9, "max_file_count": 1, "expires": expires, "signature": sign(path, "", 9, 1, expires)}
    return {
        "temporary URL": partial(page.send, "GET", params=query),
        "Swift form": partial(page.send, "POST", data=form, files={"file": b"text"}),
    }


def test_an_account_is_limited_on_every_route_until_the_limit_is_removed(node):
    limited = signed_s3_requests(node.s3()) | signed_swift_requests(node) | anonymous_requests(node, "public")
    limited["Swift"] = partial(node.swift().send, "GET", "/private/page")
    send = Api(node.endpoints()["s3"]["url"]).send
    free = {path: partial(send, "GET", path) for path in ("/healthcheck", "/minio/health/live")}
    other = node.s3(**keys_of("other:app"))
    free["another account"] = partial(other.head_object, Bucket=f"{ACCOUNT}__public", Key="page")
    before = refusals(node)

    set_limit(node, account=ACCOUNT, requests_per_second=1)
    statuses = flood(limited | free)

    assert {name for name, seen in statuses.items() if 503 in seen} == set(limited)
    assert all(code < 300 or code == 503 for seen in statuses.values() for code in seen), statuses
    assert refusals(node) - before == sum(seen.count(503) for seen in statuses.values())

    remove_limit(node)
    assert all(status(request) < 300 for request in limited.values())


def test_a_key_is_limited_together_with_its_sessions(node):
    s3 = node.endpoints()["s3"]
    keys = keys_of("kodiak:backup")
    config = Config(proxies={}, retries={"max_attempts": 0})
    sts = boto3.client("sts", endpoint_url=s3["url"], region_name=s3["region"], config=config, **keys)
    issued = sts.get_session_token()["Credentials"]
    session = node.s3(
        **keys_of(issued["AccessKeyId"], issued["SecretAccessKey"]), aws_session_token=issued["SessionToken"]
    )
    limited = signed_s3_requests(node.s3(**keys)) | {"session": session.list_buckets, "STS": sts.get_caller_identity}

    set_limit(node, access_key="kodiak:backup", requests_per_second=1)
    statuses = flood(limited | {"another key": node.s3().list_buckets})

    assert {name for name, seen in statuses.items() if 503 in seen} == set(limited)


def test_the_503s_of_a_limit_are_counted_for_each_api(node):
    def throttled():
        text = node.health("/metrics").text
        counts = re.findall(r'^kodiak_requests_throttled_total\{api="(\w+)"\} (\d+)', text, re.M)
        return Counter({api: int(count) for api, count in counts})

    s3 = node.endpoints()["s3"]
    config = Config(proxies={}, retries={"max_attempts": 0})
    keys = keys_of("kodiak:backup")
    sts = boto3.client("sts", endpoint_url=s3["url"], region_name=s3["region"], config=config, **keys)
    requests = {"s3": node.s3().list_buckets, "swift": partial(node.swift().send, "GET", "/private/page")}
    before = throttled()

    set_limit(node, account=ACCOUNT, requests_per_second=1)
    statuses = flood(requests | {"STS, which refuses with 400": sts.get_caller_identity})

    assert all(503 in seen for seen in statuses.values())
    assert throttled() - before == {api: statuses[api].count(503) for api in requests}


def test_denied_strangers_use_up_no_limit(node):
    requests = signed_s3_requests(node.s3(**keys_of("kodiak:backup", "wrong")))
    requests |= signed_swift_requests(node, "wrong") | anonymous_requests(node, "private")
    other = node.s3(**keys_of("other:app"))
    requests["another account"] = partial(other.get_object, Bucket=f"{ACCOUNT}__private", Key="page")
    of_key = section("key", access_key="kodiak:backup", requests_per_second=1)
    drop_in(node, of_key + section(account=ACCOUNT, requests_per_second=1), "limits.toml")
    node.cli("config", "reload")

    for name, seen in flood(requests).items():
        assert set(seen) <= {401, 403}, name
    assert status(node.s3(**keys_of("kodiak:backup")).list_buckets) == 200


def test_a_key_without_permissions_is_limited_too(node):
    set_limit(node, access_key="kodiak:guest", requests_per_second=1)
    statuses = flood({"guest": partial(node.s3(**keys_of("kodiak:guest")).get_object, **PRIVATE)})
    assert set(statuses["guest"]) == {403, 503}


def test_the_operator_is_not_locked_out(node):
    set_limit(node, account=ACCOUNT, requests_per_second=1)
    before = refusals(node)
    with ThreadPoolExecutor(FLOOD) as pool:
        commands = [("cluster", "status"), ("config", "reload"), *[("key", "list")] * 6]
        list(pool.map(lambda command: node.cli(*command), commands))
    assert refusals(node) == before


def test_bodies_of_both_apis_share_the_byte_rate_without_timing_out(node):
    content = random.Random(1).randbytes(1 << 20)
    s3 = node.s3()
    swift = node.swift()
    s3.put_object(Bucket="private", Key="large", Body=content)
    set_limit(node, account=ACCOUNT, bytes_per_second="1MiB")
    assert effective(node)["proxy.rate_limit.test.bytes_per_second"] == ("1MiB", "limits.toml, line 3")

    start = time.monotonic()
    with ThreadPoolExecutor(4) as pool:
        transfers = [
            pool.submit(s3.put_object, Bucket="private", Key="by-s3", Body=content),
            pool.submit(swift, "PUT", "/private/by-swift", data=iter([content])),
            pool.submit(lambda: s3.get_object(Bucket="private", Key="large")["Body"].read()),
            pool.submit(lambda: swift("GET", "/private/large").content),
        ]
    assert [transfer.result() for transfer in transfers][2:] == [content, content]
    # One MiB of the four is the burst. A slow machine only takes longer.
    assert time.monotonic() - start >= 3

    remove_limit(node)
    assert swift("GET", "/private/by-s3").content == swift("GET", "/private/by-swift").content == content


def test_an_invalid_limit_is_refused(node):
    valid = {"account": ACCOUNT, "requests_per_second": 1}
    cases = {
        section(requests_per_second=1): "exactly one of account and access_key",
        section(**valid, access_key="key"): "exactly one of account and access_key",
        section(account=ACCOUNT): "needs requests_per_second, bytes_per_second or both",
        section(account="kodiak", requests_per_second=1): 'such as "AUTH_test"',
        section(account=f"{ACCOUNT} ", requests_per_second=1): "remove the spaces",
        section(access_key="", requests_per_second=1): "must be one access key",
        section(account=ACCOUNT, requests_per_second=0): "use at least 1",
        section(account=ACCOUNT, requests_per_second=-1): "requests_per_second",
        section(**valid, bytes_per_second=50): "use at least 1000",
        section(**valid, bytes_per_second="fast"): "bytes_per_second",
        section(**valid, burst=5): "burst",
        section("a", **valid) + section("b", **valid): "limit the same account or key",
    }
    for text, message in cases.items():
        drop_in(node, text, "limits.toml")
        assert message in refusal(node, "config", "reload"), text
    assert set(flood({"S3": node.s3().list_buckets})["S3"]) == {200}


def test_a_limit_is_not_reported_as_overload(node):
    set_limit(node, account=ACCOUNT, requests_per_second=1)
    statuses = flood({"read": anonymous_requests(node, "public")["anonymous GET"]})
    assert 503 in statuses["read"]

    remove_limit(node)
    findings = json.loads(node.cli("status", "--json", check=False).stdout)["findings"]
    assert "overloaded" not in [finding["code"] for finding in findings]


@pytest.mark.parametrize("request_name", ["anonymous GET", "anonymous Swift", "Swift form"])
def test_a_refusal_names_the_rate_limit(node, request_name):
    set_limit(node, account=ACCOUNT, requests_per_second=1)
    request = (anonymous_requests(node, "public") | signed_swift_requests(node))[request_name]
    with ThreadPoolExecutor(FLOOD * 2) as pool:
        responses = list(pool.map(lambda _: request(), range(FLOOD * 2)))

    refused = [response for response in responses if response.status_code == 503]
    assert refused
    for response in refused:
        assert "has reached its rate limit" in response.text
        assert response.headers.get("Retry-After", "1") == "1"


def test_a_joined_node_keeps_a_copied_limit_until_the_copy_is_deleted(new_node):
    first = new_node("n1").init("--devices", 1, "--part-power", 5)
    first.configure("proxy.rate_limit.base", account="AUTH_other", requests_per_second=3)
    drop_in(first, section(account=ACCOUNT, requests_per_second=5), "limits.toml")
    first.up()
    joined = new_node("n2")
    options = ("--node", "n2", "--listen", FREE_PORT, "--cluster-listen", FREE_PORT, "--devices", 1)
    joined.cli("cluster", "join", *options, KODIAK_TOKEN=first.join_token())
    assert "[proxy.rate_limit.base]" in joined.config.read_text()

    rate = "proxy.rate_limit.test.requests_per_second"
    for text, source in (section(requests_per_second=9), "limits.toml"), ("", "00-joined.toml"):
        drop_in(joined, text, "limits.toml")
        assert effective(joined)[rate][1].startswith(source)

    drop_in(joined, "", "00-joined.toml")
    assert rate not in effective(joined)
