"""The root key pair changes with an overlap, and the old one ends for good."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from threading import Event

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError
from framework import Api, wait_until
from overrides import STORE_ONLY, drop_in, refusal
from stores import findings

OLD = ("root", "6d1c0e97b2f4a853")
NEW_SECRET = ("root", "0b7e4d92c6a1f358")
NEW_PAIR = ("other", "9a3f5c7e1b2d4068")


def variables(pair, overlap="1h"):
    keys = {"KODIAK_ACCESS_KEY": pair[0], "KODIAK_SECRET_KEY": pair[1]}
    return keys | ({"KODIAK__ADMIN_KEY__OVERLAP": overlap} if overlap else {})


def client(node, pair, service="s3", signature=None):
    keys = dict(zip(("aws_access_key_id", "aws_secret_access_key", "aws_session_token"), pair, strict=False))
    config = Config(proxies={}, retries={"max_attempts": 0}, signature_version=signature)
    return boto3.client(service, "us-east-1", endpoint_url=node.endpoints()["s3"]["url"], config=config, **keys)


def status_of(call):
    try:
        return call()["ResponseMetadata"]["HTTPStatusCode"]
    except ClientError as error:
        return error.response["ResponseMetadata"]["HTTPStatusCode"]


def statuses(node, *pairs):
    return [status_of(client(node, pair).list_buckets) for pair in pairs]


def every_way(node, pair):
    """The statuses of each kind of signature, and of a Swift login."""
    found = {status_of(client(node, pair, "sts").get_caller_identity)}
    for signature in "s3", "s3v4":
        s3 = client(node, pair, signature=signature)
        form = s3.generate_presigned_post("data", "k")
        found.add(status_of(s3.list_buckets))
        found.add(Api(form["url"]).send("POST", data=form["fields"], files={"file": b"x"}).status_code)
        found.add(Api(s3.generate_presigned_url("get_object", {"Bucket": "data", "Key": "k"})).send("GET").status_code)
    login = Api(node.endpoints()["swift"]["auth_url"], {"X-Auth-User": "kodiak:admin", "X-Auth-Key": pair[1]})
    return found | {login.send("GET").status_code}


def old_pairs(node, *options):
    return json.loads(node.cli("key", "root", "--json", *options).stdout)["old"]


def end(pair):
    return datetime.fromisoformat(pair["ends"]).timestamp()


@pytest.mark.parametrize("new", [NEW_SECRET, pytest.param(NEW_PAIR, marks=pytest.mark.long)])
def test_both_pairs_work_until_the_stated_time(new_node, new):
    def derived():
        return [*statuses(node, session), Api(node.swift().url, token).send("HEAD").status_code]

    node = new_node().up(*STORE_ONLY, **variables(OLD), KODIAK_BUCKETS="data")
    assert old_pairs(node) == []
    issued = client(node, OLD, "sts").get_session_token()["Credentials"]
    session = [issued[name] for name in ("AccessKeyId", "SecretAccessKey", "SessionToken")]
    token = node.swift().headers

    begun = time.time()
    node.restart(**variables(new))
    [old] = old_pairs(node)
    assert begun - 1 <= end(old) - 3600 <= time.time() and f"ends at {old['ends']}" in node.log_text()
    node.kill()
    assert old_pairs(node.up(**variables(new, "2h"))) == [old]
    assert every_way(node, OLD) == every_way(node, new) == {200, 204} and derived() == [200, 204]
    assert statuses(node, (NEW_PAIR[0], OLD[1]), (OLD[0], NEW_PAIR[1])) == [403, 403]

    assert "earlier time" in refusal(node, "key", "root", "--end-old", "2h")
    [old] = old_pairs(node, "--end-old", "2s")
    wait_until("the old pair ends", lambda: statuses(node, OLD) == [403], interval=0.2)
    assert time.time() >= end(old) and every_way(node, OLD) == {401, 403} and derived() == [403, 401]

    node.restart(**variables(OLD, overlap=None))
    assert statuses(node, OLD, new) == [403, 200] and "replaced" in findings(node)["settings-not-applied"]
    assert "data" in node.cli("bucket", "list").stdout
    node.cli("key", "root", "--use-configured")
    assert statuses(node, OLD, new) == [200, 403]
    assert OLD[1] not in node.log_text() and new[1] not in node.log_text()


@pytest.mark.long
@pytest.mark.parametrize("source", ["drop-in", "variables after an upgrade"])
def test_the_overlap_can_be_set_together_with_the_new_pair(new_node, source):
    node = new_node().up(*STORE_ONLY, **variables(OLD, overlap=None))
    node.stop()
    if source == "drop-in":
        user = f"account = 'kodiak', name = 'admin', key = '{NEW_SECRET[1]}'"
        drop_in(node, f"admin_key.overlap = '1h'\nuser = [{{ {user} }}]")
        assert "set twice" in refusal(node, "up", **variables(NEW_PAIR))
        node.up()
    else:
        (node.folder / "admin-keys.json").unlink()
        node.cli("up", "-d", **variables(NEW_SECRET))
    assert statuses(node, OLD, NEW_SECRET) == [200, 200]


@pytest.mark.long
def test_a_kit_does_not_bring_back_an_ended_pair(new_node, root):
    node = new_node().up(*STORE_ONLY, **variables(OLD))
    node.restart(**variables(NEW_SECRET, "0s")).restart(**variables(OLD)).stop()
    node.cli("recovery", "create", root / "kit", KODIAK_PASSPHRASE="correct horse")
    new = new_node("new")
    new.cli("recovery", "restore", root / "kit", node.folder / "d1", KODIAK_PASSPHRASE="correct horse")
    assert statuses(new.up(), OLD, NEW_SECRET) == [403, 200]


def configured(node):
    return [node.endpoints()["s3"][name] for name in ("access_key", "secret_key")]


def restart(node, **environment):
    node.restart(**environment)
    wait_until(f"{node.name} is ready", lambda: node.health("/readyz").ok, interval=0.2)


@pytest.mark.long
@pytest.mark.parametrize("new", [NEW_SECRET, NEW_PAIR])
def test_a_rolling_restart_refuses_neither_pair(new_cluster, new):
    def load(clients, done):
        seen = set()
        while not done.wait(0.05):
            seen |= {status_of(s3.list_buckets) for s3 in clients}
        return seen

    nodes = new_cluster(3, settings={"cluster": {"shutdown_delay": 0}})
    old = configured(nodes[0])
    ends = set()
    for node in nodes:
        pairs = [old, new] if ends else [old]
        clients = [client(other, pair) for other in nodes if other is not node for pair in pairs]
        done = Event()
        with ThreadPoolExecutor() as pool:
            seen = pool.submit(load, clients, done)
            try:
                restart(node, **variables(new))
            finally:
                done.set()
        assert seen.result() == {200}
        assert [statuses(each, old, new) for each in nodes] == [[200, 200]] * 3
        ends |= {end(pair) for pair in old_pairs(node)}
    assert len(ends) == 1 and not {"settings-differ", "settings-not-applied"} & set(findings(nodes[0]))

    nodes[1].cli("key", "root", "--end-old", "now")
    assert [statuses(each, old, new) for each in nodes] == [[403, 200]] * 3


@pytest.mark.long
def test_a_node_that_missed_the_change_does_not_accept_the_old_pair(new_cluster):
    nodes = first, second, third = new_cluster(3, settings={"admin_key": {"overlap": "1h"}})
    old = configured(first)
    third.kill()
    restart(first, **variables(NEW_SECRET))
    assert "has not reached n3" in refusal(first, "key", "root", "--end-old", "now")
    first.kill()
    second.kill()

    login = {"X-Auth-User": "kodiak:admin", "X-Auth-Key": old[1]}
    assert Api(third.up().endpoints()["swift"]["auth_url"], login).send("GET").status_code == 503
    second.up()
    first.up()
    # A node without a record of its last start has a pair that the cluster does not know.
    unknown = nodes.add()
    drop_in(unknown, f"user = [{{ account = 'kodiak', name = 'admin', access_key = 'root', key = '{OLD[1]}' }}]")
    unknown.up()
    for node in nodes:
        wait_until("the new pair works", lambda node=node: statuses(node, NEW_SECRET) == [200], interval=0.2)
        assert statuses(node, old, OLD) == [403, 403]
