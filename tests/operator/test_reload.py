"""Remotes, issuers, webhooks and the log level change while a node runs."""

import json
import signal
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from queue import Queue
from threading import Thread

import pytest
from botocore.exceptions import ClientError
from framework import TIMEOUT, wait_until
from openid_provider import Key
from overrides import STORE_ONLY, drop_in, mount, refusal
from sites import rules
from stores import findings
from test_iam_cluster import client

DATA = {"Bucket": "data"}


def reload(node, text):
    drop_in(node, text)
    return json.loads(node.cli("config", "reload", "--json").stdout)


def remote(target, secret_key=None):
    s3 = target.endpoints()["s3"]
    return f"""[proxy.remote.far]
        endpoint = "{s3["url"]}"
        access_key = "{s3["access_key"]}"
        secret_key = "{secret_key or s3["secret_key"]}"
        accounts = ["*"]
    """


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(503 if self.path == "/down" else 200)
        self.end_headers()
        for record in message.get("Records", []):
            self.server.events.put((self.path, record["s3"]["object"]["key"]))


@pytest.fixture
def receiver():
    with ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        server.events = Queue()
        Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def test_a_webhook_keeps_its_queue_and_an_invalid_file_changes_nothing(new_node, receiver):
    def hook(path):
        return f"proxy.webhook.hook.url = 'http://127.0.0.1:{receiver.server_port}{path}'\n"

    def receives(*event):
        wait_until(f"{event} arrives", lambda: receiver.events.get(timeout=TIMEOUT), accept=lambda it: it == event)

    node = new_node().up(*STORE_ONLY)
    s3 = node.s3()
    s3.create_bucket(**DATA)
    assert reload(node, hook("/first")) == {"reloaded": ["proxy.webhook"], "needs_restart": []}
    rule = {"QueueArn": "arn:aws:sqs:us-east-1::hook", "Events": ["s3:ObjectCreated:*"]}
    s3.put_bucket_notification_configuration(**DATA, NotificationConfiguration={"QueueConfigurations": [rule]})
    reload(node, hook("/down"))
    s3.put_object(**DATA, Key="queued")
    receives("/down", "queued")
    assert reload(node, hook("/second") + "proxy.token_life = 60")["needs_restart"] == ["proxy.token_life"]
    receives("/second", "queued")

    drop_in(node, hook("/third") + "proxy.issuer.a = { url = 'https://localhost', jwks_file = 'missing' }")
    assert "nothing was reloaded: proxy.issuer.a" in refusal(node, "config", "reload")
    assert "proxy.issuer.a" in findings(node)["settings-not-applied"]
    s3.put_object(**DATA, Key="later")
    receives("/second", "later")
    reload(node, "")
    assert "settings-not-applied" not in findings(node)


@pytest.mark.long
def test_the_log_level_follows_a_config_map_and_sighup(new_node, root):
    def logs(text, count=1):
        wait_until(f"the log has {text}", lambda: node.log_text().count(text) >= count)

    node = new_node().up(*STORE_ONLY, **mount(root / "map", ""))
    s3 = node.s3()
    mount(root / "map", "log.level = 'info, kodiak::access=info'")
    logs('changed="log"')
    mount(root / "map", "log.level = 'off'\n[proxy")
    logs("keeping the previous settings")
    s3.create_bucket(Bucket="logged")
    logs("/logged")
    assert node.cli("health").stdout == "ready\n"

    mount(root / "map", "")
    logs('changed="log"', 2)
    s3.create_bucket(Bucket="silent")
    drop_in(node, "log.level = 'info'\nproxy.token_life = 60")
    assert "reload` to apply: log\n# Restart the node to apply: proxy.token_life" in node.cli("config").stdout
    node.process.send_signal(signal.SIGHUP)
    logs("restart the node to apply: proxy.token_life")
    assert "/silent" not in node.log_text()


def test_an_issuer_is_added_and_removed(new_node):
    node = new_node().up(*STORE_ONLY)
    signer = Key()
    url = "https://issuer.test"
    (node.folder / "keys.json").write_text(json.dumps(signer.jwks))
    reload(node, f"proxy.issuer.pods = {{ url = '{url}', jwks_file = 'keys.json' }}")

    iam = client(node, "iam")
    provider = iam.create_open_id_connect_provider(Url=url, ClientIDList=["kodiak"])["OpenIDConnectProviderArn"]
    trust = {"Effect": "Allow", "Principal": {"Federated": provider}, "Action": "sts:AssumeRoleWithWebIdentity"}
    trust["Condition"] = {"StringEquals": {"issuer.test:sub": "ada"}}
    role = iam.create_role(RoleName="pod", AssumeRolePolicyDocument=json.dumps({"Statement": trust}))["Role"]["Arn"]
    request = {"RoleArn": role, "RoleSessionName": "pod", "WebIdentityToken": signer.token(iss=url)}
    session = client(node, "sts", client(node, "sts").assume_role_with_web_identity(**request)["Credentials"])
    session.get_caller_identity()

    reload(node, "")
    with pytest.raises(ClientError, match="identity provider"):
        session.get_caller_identity()


@pytest.mark.long
def test_a_running_replication_takes_its_remotes_new_key(new_node):
    def replicates(key):
        source.s3().put_object(**DATA, Key=key)
        s3 = target.s3()
        wait_until(f"{key} arrives", lambda: s3.head_object(**DATA, Key=key), retry_on=ClientError, interval=0.2)

    source, target = (new_node(name).up(*STORE_ONLY) for name in ("source", "target"))
    for node in source, target:
        node.s3().create_bucket(**DATA, ObjectLockEnabledForBucket=True)
    reload(source, remote(target))
    source.s3().put_bucket_replication(**DATA, ReplicationConfiguration=rules())
    replicates("before")

    target.restart(KODIAK_ACCESS_KEY="new", KODIAK_SECRET_KEY="0b7e4d92c6a1f358")
    assert reload(source, remote(target))["reloaded"] == ["proxy.remote"]
    replicates("after")


@pytest.mark.long
def test_checkpoints_take_the_new_key_and_restore_from_a_kit_with_overrides(new_node, root):
    passphrase = {"KODIAK_PASSPHRASE": "correct horse"}
    section = "checkpoint = { remote = 'far', bucket = 'data' }\n"
    target = new_node("target").up(*STORE_ONLY)
    target.s3().create_bucket(**DATA)
    node = new_node()
    drop_in(node, section + remote(target, "wrong"))
    node.up("--services", "identity", "--devices", 1)
    assert "far/data" in refusal(node, "checkpoint", "create")

    moved = reload(node, section + remote(target).replace("127.0.0.1", "localhost"))
    assert moved["needs_restart"] == ["the endpoint of checkpoint.remote"]
    assert reload(node, section + remote(target))["needs_restart"] == []
    node.cli("checkpoint", "create")
    node.cli("recovery", "create", root / "kit", **passphrase)
    node.stop()

    new = new_node("new")
    new.cli("checkpoint", "restore", root / "kit", "--listen", "127.0.0.1:0", "--devices", 1, **passphrase)
    assert new.up().admin_token()
