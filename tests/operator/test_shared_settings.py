"""`kodiak config set`: settings that are stored once for the whole cloud."""

import json
import os
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.server import ThreadingHTTPServer
from queue import Queue
from threading import Thread

import pytest
from botocore.exceptions import ClientError
from checkpoints import SECRET, checkpoint
from framework import TIMEOUT, run, wait_until
from framework.wrong_files import flipped
from framework.wrong_files import refusal as refused_start
from overrides import STORE_ONLY, drop_in, effective, refusal
from self_signed import enable_tls, self_signed
from stores import findings
from test_recovery import take_disks
from test_reload import Receiver

long = pytest.mark.long
HOOK = "proxy.webhook.hook"
REGION = "proxy.s3.region"
TOKEN = "hunter2-of-the-webhook"


def change(node, *arguments):
    return json.loads(node.cli("config", *arguments, "--json").stdout)


def shared(node):
    """The shared values in one node's own copy."""
    return {key: value for key, (value, source) in effective(node).items() if source.startswith("shared")}


def region(node):
    return node.endpoints()["s3"]["region"]


def knows_hook(node, bucket="data"):
    """Whether the node accepts a notification rule for the webhook. That sends it a test event."""
    rule = {"QueueArn": f"arn:aws:sqs:{region(node)}::hook", "Events": ["s3:ObjectCreated:*"]}
    try:
        node.s3().put_bucket_notification_configuration(
            Bucket=bucket, NotificationConfiguration={"QueueConfigurations": [rule]}
        )
    except ClientError:
        return False
    return True


@pytest.fixture
def receiver(root):
    """An HTTPS server for events, which only its own certificate vouches for."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        server.events = Queue()
        server.certificate = self_signed(root / "hook.pem")
        server.url = enable_tls(server, server.certificate)
        server.settings = (f"{HOOK}.url", server.url, f"{HOOK}.ca_file", server.certificate, f"{HOOK}.token", TOKEN)
        Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@contextmanager
def paused(node):
    node.process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node.process.send_signal(signal.SIGCONT)


def test_one_command_changes_every_node_and_a_node_that_was_down_catches_up(new_cluster, new_laptop, receiver):
    n1, n2, n3 = cluster = new_cluster()
    n1.s3().create_bucket(Bucket="data")
    laptop = new_laptop().log_in(n1, "ada")
    assert not any(list(node.folder.rglob("shared-*")) for node in cluster)
    n3.stop()

    done = laptop.json("config", "set", *receiver.settings, REGION, "north")

    assert (done["revision"], sorted(done["needs_restart"]), done["unreached"]) == (1, ["n1", "n2"], ["n3"])
    assert knows_hook(n2) and knows_hook(n1) and region(n2) == "us-east-1"
    n2.s3().put_object(Bucket="data", Key="new", Body=b"")
    assert receiver.events.get(timeout=TIMEOUT) == ("/", "new")

    n3.up()
    assert region(n3) == "north" and knows_hook(n3)
    assert findings(n3)["restart-needed"].splitlines() == [
        f"Node {it}: restart it to apply {REGION}." for it in ("n1", "n2")
    ]
    rows = laptop.json("config", "get", REGION)["settings"]
    assert [(row["nodes"], row["needs_restart"]) for row in rows] == [(["n1", "n2"], True), (["n3"], False)]

    laptop.cli("config", "undo")
    assert not any(knows_hook(node) for node in cluster)
    assert findings(n1)["restart-needed"] == f"Node n3: restart it to apply {REGION}."
    revisions = laptop.json("config", "history")["revisions"]
    assert [(it["user"], it["undoes"]) for it in revisions] == [
        ("kodiak:admin-key/ada", None),
        ("kodiak:admin-key/ada", 1),
    ]


def test_a_wrong_change_is_refused_and_stores_nothing(new_node, root):
    node = new_node().up(*STORE_ONLY, KODIAK__AUDIT__RETENTION="30d")
    drop_in(node, "proxy.token_life = 60\nname = 'n1.example.test'")
    node.configure("proxy.s3", region="south", check_region=True)
    (root / "not.pem").write_text("not a\ncertificate\n")
    remote = ["proxy.remote.a.endpoint", "https://127.0.0.1", "proxy.remote.a.access_key", "a"]
    remote += ["proxy.remote.a.secret_key", TOKEN]

    for arguments, expected in [
        ([], "no setting was given"),
        (["log.level"], "each key needs a value"),
        (["log.levle", "info"], "Did you mean log.level?"),
        (["log.level", "loud"], "use off, error"),
        (["proxy.listen", "127.0.0.1:1"], "not a shared setting"),
        (["storage.repair.rate", "5 parsecs"], "storage.repair.rate"),
        (["log.level", "debug", "proxy.listing_rows", "5"], "at least 100"),
        (remote[:4], "secret_key"),
        ([*remote, "proxy.remote.a.colour", "red"], "unknown field `colour`"),
        ([*remote, "proxy.remote.a.ca_file", root / "not.pem"], "no PEM certificate"),
        ([*remote, "proxy.remote.a.ca_file", root / "missing.pem"], "cannot read"),
        (["proxy.token_life", "1h"], "site.toml, line 1"),
        (["audit.retention", "1d"], "variable KODIAK__AUDIT__RETENTION"),
        ([REGION, "north"], "kodiak.toml, line"),
        (["storage.repair.rate", "0"], "must be positive"),
        (["proxy.s3.domains", "https://s3.example.com"], "without a scheme"),
        (["proxy.s3.domains", "0.1"], "use a domain such as"),
        (["proxy.website.domains", "example.test"], "this node's name n1.example.test"),
        ([f"{HOOK}.url", "http://127.0.0.1:1", f"{HOOK}.token", f"{TOKEN}\r"], "control character"),
        (["--toml", "log.level = 'info'\n[proxy.webhook.empty]"], "has no settings"),
        (["compute.cpu_allocation_ratio", "2"], "no running node has the compute service"),
    ]:
        message = refusal(node, "config", "set", *arguments, KODIAK__AUDIT__RETENTION="30d")
        assert expected in message and TOKEN not in message, arguments

    assert "has no shared value" in refusal(node, "config", "unset", "proxy.token_life")
    assert "no change to undo" in refusal(node, "config", "undo")
    assert change(node, "history")["revision"] == 0 and not (node.folder / "shared-settings").exists()


def test_a_secret_is_encrypted_and_never_shown(new_node, new_laptop, receiver):
    node = new_node().up(*STORE_ONLY)
    laptop = new_laptop().log_in(node, "ada")
    reader = new_laptop("reader").log_in(node, "reader", "--read-only")

    printed = laptop.cli("config", "set", *receiver.settings).stdout
    printed += laptop.refusal("config", "set", f"{HOOK}.token", TOKEN, f"{HOOK}.max_backlog", "0")
    for command in [["config"], ["config", "get"], ["config", "history"], ["status"], ["logs"]]:
        printed += reader.cli(*command, check=False).stdout + reader.cli(*command, "--json", check=False).stdout
    printed += wait_until(
        "the change is audited", lambda: node.cli("audit", "--json").stdout, accept=lambda it: HOOK in it
    )

    assert f"{HOOK}.token = (hidden)" in printed and TOKEN not in printed + node.log_text()
    assert not [file for file in node.folder.rglob("*") if file.is_file() and TOKEN.encode() in file.read_bytes()]
    assert "full access" in reader.refusal("config", "undo")


def test_values_come_from_a_file_or_standard_input(new_node, root, receiver):
    node = new_node().up(*STORE_ONLY)
    node.s3().create_bucket(Bucket="data")
    text = f"[{HOOK}]\nurl = '{receiver.url}'\nca_file = 'hook.pem'\n\n[proxy]\ntoken_life = '2h'\n[log]\n"
    (root / "site.toml").write_bytes(b"\xef\xbb\xbf" + text.replace("\n", "\r\n").encode())

    assert len(change(node, "set", "--file", root / "site.toml")["changes"]) == 3
    assert knows_hook(node)
    assert change(node, "set", "--file", root / "site.toml")["changes"] == []

    command = f'echo debug | "$0" config set log.level - --data {node.folder}'
    run("sh", "-c", command, os.environ["KODIAK"])
    assert shared(node)["log.level"] == "debug"
    assert change(node, "unset", "proxy.webhook", "log.level")["revision"] == 3
    assert shared(node) == {"proxy.token_life": "2h"}


@long
def test_a_file_that_is_added_later_wins_and_no_value_keeps_a_node_from_starting(new_node):
    node = new_node().up(*STORE_ONLY)
    limit = ["proxy.rate_limit.a.account", "AUTH_a", "proxy.rate_limit.a.requests_per_second", 5]
    change(node, "set", REGION, "north", "proxy.token_life", "2h", *limit)
    node.configure("proxy.s3", region="south")
    drop_in(node, "proxy.rate_limit.b = { account = 'AUTH_a', requests_per_second = 9 }")

    node.restart()

    assert region(node) == "south" and shared(node) == {"proxy.token_life": "2h"}
    assert f"overridden on this node: {REGION}" in node.cli("config").stdout
    assert "leaves out the shared settings of proxy.rate_limit.a" in findings(node)["settings-not-applied"]
    change(node, "unset", "proxy.rate_limit.a")
    assert "settings-not-applied" not in findings(node)


@long
def test_a_damaged_missing_older_or_foreign_file_is_restored_from_the_disks(new_node, receiver):
    node, other = new_node().up(*STORE_ONLY), new_node("other").up(*STORE_ONLY)
    file = node.folder / "shared-settings"
    node.s3().create_bucket(Bucket="data")
    change(other, "set", REGION, "foreign")
    change(node, "set", REGION, "older")
    older = file.read_bytes()
    change(node, "set", REGION, "north", *receiver.settings)

    for content in [b"", file.read_bytes()[:-1], older, (other.folder / "shared-settings").read_bytes(), None]:
        file.unlink() if content is None else file.write_bytes(content)
        shutil.rmtree(node.folder / "shared-files")
        assert region(node.restart()) == "north" and knows_hook(node)

    file.unlink()
    node.cli("config", "reload")
    assert knows_hook(node)

    node.restart().stop()
    with flipped(node.folder / "placement.key"):
        assert "placement.key" in refused_start(node)
    with flipped(file), flipped(node.folder / "d1/shared-settings"):
        assert str(file) in refused_start(node)
    assert region(node.up()) == "north"


@long
def test_a_node_starts_from_its_last_copy_and_undoes_a_change_without_its_peers(new_cluster):
    n1, n2, n3 = cluster = new_cluster()
    change(n2, "set", REGION, "north")
    change(n3, "set", "log.level", "debug")
    for node in cluster:
        node.stop()

    assert region(n1.up()) == "north"
    assert "too few nodes respond" in refusal(n1, "config", "set", "proxy.token_life", "1h")
    assert not change(n1, "undo")["is_confirmed"]
    n1.stop()
    assert "not running" in refusal(n1, "config", "set", "proxy.token_life", "1h")
    assert change(n1, "undo")["changes"] == [f"unset {REGION}"]

    assert [region(node.up()) for node in cluster] == ["us-east-1"] * 3
    assert [shared(node) for node in cluster] == [{}] * 3


@long
def test_concurrent_changes_all_arrive_also_at_a_node_that_was_cut_off(new_cluster):
    n1, n2, n3 = cluster = new_cluster()
    keys = [f'proxy.website.hosts."h{number}.test"' for number in range(12)]

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(lambda number: change(cluster[number % 3], "set", keys[number], "blog"), range(10)))
    with paused(n3):
        assert change(n1, "set", keys[10], "blog")["unreached"] == ["n3"]
        change(n2, "set", keys[11], "blog")

    expected = dict.fromkeys(keys, "blog")
    wait_until("the nodes agree", lambda: all(shared(node) == expected for node in cluster))
    wait_until("the histories agree", lambda: len({node.cli("config", "history").stdout for node in cluster}) == 1)
    assert [it["revision"] for it in change(n3, "history")["revisions"]] == list(range(1, 13))


@long
@pytest.mark.parametrize("has_peers", [True, False])
def test_a_removal_on_a_stopped_node_wins_over_the_changes_that_it_has_missed(new_cluster, has_peers):
    n1, n2, n3 = cluster = new_cluster()
    change(n1, "set", REGION, "first")
    n3.stop()
    change(n1, "set", REGION, "second")
    change(n2, "set", REGION, "third")
    if not has_peers:
        n1.stop()
        n2.stop()

    assert change(n3, "unset", REGION)["revision"] == (4 if has_peers else 2)

    for node in reversed(cluster.nodes):
        node.restart()
    wait_until("the key is unset everywhere", lambda: not any(shared(node) for node in cluster))
    assert change(n1, "history")["revision"] == 4


@long
def test_a_converted_node_keeps_them_and_a_new_member_gets_them_as_shared(new_node, receiver):
    first, second = new_node("n1").up(*STORE_ONLY), new_node("n2")
    first.s3().create_bucket(Bucket="data")
    change(first, "set", REGION, "north", *receiver.settings)
    first.stop()
    first.cli("cluster", "convert", "--node", "n1", "--cluster-listen", "127.0.0.1:0")

    second.join(first.up(), "--devices", 1).up()
    first.cli("cluster", "watch")

    assert region(second) == "north" and knows_hook(second) and shared(second).keys() == shared(first).keys()
    assert TOKEN not in second.config.read_text()
    assert sorted(change(second, "set", REGION, "east")["needs_restart"]) == ["n1", "n2"]


@long
def test_a_setting_of_a_service_applies_only_where_that_service_runs(new_node):
    first, second = new_node("n1").up("--services", "identity", "--devices", 1), new_node("n2")
    first.stop()
    first.cli("cluster", "convert", "--node", "n1", "--cluster-listen", "127.0.0.1:0")
    second.join(first.up(), "--devices", 1, "--roles", "storage").up()

    done = change(second, "set", "identity.token_life", "10m")

    assert (done["needs_restart"], done["applied"]) == (["n1"], ["n2"])
    assert "identity.listen" not in effective(second.restart()) and shared(first) == {"identity.token_life": "10m"}
    assert "one minute to one year" in refusal(second, "config", "set", "identity.token_life", 0)
    assert "1 to 64 letters" in refusal(second, "config", "set", REGION, "a b")
    assert "[identity]" in refusal(second, "config", "set", "identity.password_policy.pattern", "(")


@long
@pytest.mark.parametrize("services", ["none", "identity"])
def test_an_old_kit_and_the_disks_have_the_newest_settings(new_node, root, receiver, services):
    node, new = new_node().up("--services", services, "--devices", 1), new_node("new")
    node.s3().create_bucket(Bucket="data")
    change(node, "set", *receiver.settings)
    node.cli("recovery", "create", root / "kit", **SECRET)
    change(node, "set", REGION, "north")
    assert "recovery-kit" not in findings(node)

    new.cli("recovery", "restore", root / "kit", *take_disks(node, root / "disks"), **SECRET)

    assert shared(new).keys() >= {f"{HOOK}.token", REGION}
    assert region(new.up()) == "north" and knows_hook(new)


@long
def test_a_checkpoint_has_them_and_is_found_through_them(new_node, offsite, receiver):
    node, new = new_node().up("--devices", 1, "--services", "image,volume"), new_node("new")
    node.cli("recovery", "create", offsite.kit.with_name("first"), **SECRET)
    remote = {"endpoint": f"http://127.0.0.1:{offsite.port}"} | {
        it: offsite.keys[it] for it in ("access_key", "secret_key")
    }
    settings = {f"proxy.remote.far.{key}": value for key, value in remote.items()}
    settings |= {"checkpoint.remote": "far", "checkpoint.bucket": "checkpoints"}
    change(node, "set", *(word for pair in settings.items() for word in pair))
    assert "recovery-kit" in findings(node)
    assert "checkpoint.remote" in refusal(node, "config", "unset", "proxy.remote.far")
    node.restart().cli("recovery", "create", offsite.kit, **SECRET)
    change(node, "set", *receiver.settings)
    checkpoint(node)
    node.stop()

    offsite.restore(new)

    new.up().s3().create_bucket(Bucket="data")
    assert knows_hook(new) and shared(new).keys() == shared(node).keys()
    assert change(new, "set", "checkpoint.keep", 5)["revision"] == 3
    assert not [name for name in offsite.names() if TOKEN.encode() in offsite.read(name)]


@long
def test_a_change_that_cannot_be_saved_is_refused_but_a_removal_applies(new_node, disk, root, receiver):
    small = disk("small", 16)
    node = new_node(small / "node").up("--services", "none", "--device", root / "device")
    node.s3().create_bucket(Bucket="data")
    # The node frees a few blocks by itself, so its copy must be larger than that.
    change(node, "set", *receiver.settings, f"{HOOK}.url", f"{receiver.url}/#{'x' * 100_000}")
    run("sh", "-c", f"cat /dev/zero > {small}/filler", check=False)

    assert "nothing was changed" in refusal(node, "config", "set", "log.level", "debug")
    assert "No space left" in refusal(node, "config", "unset", HOOK)
    assert not knows_hook(node) and "cannot save the shared settings" in findings(node)["settings-not-applied"]

    (small / "filler").unlink()
    change(node, "set", "log.level", "debug")
    assert shared(node.restart()) == {"log.level": "debug"}
