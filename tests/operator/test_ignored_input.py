"""Input that has no effect, or another one than it seems to have, is refused or reported."""

import json

import pytest
from botocore.exceptions import ClientError
from declared import SECRETS, STORE_ONLY, apply, user
from framework.ports import FREE_PORT

NEARLY = {"KODIAK_PROXY__ENCRYPTION__ALWAYS": "true"}
KUBERNETES = {"KODIAK_PORT": "tcp://127.0.0.1:9000", "KODIAK_SERVICE_HOST": "127.0.0.1"}


def findings(node):
    status = json.loads(node.cli("status", "--json", check=False).stdout)
    return {it["code"]: it["message"] for it in status["findings"]}


def test_a_variable_with_one_underscore_stops_only_a_first_start(new_node):
    node = new_node()
    refused = node.cli("up", *STORE_ONLY, "--listen", FREE_PORT, check=False, **NEARLY)
    assert refused.returncode == 1 and "Rename it to KODIAK__PROXY__ENCRYPTION__ALWAYS" in refused.stderr
    assert not node.config.exists()

    assert "variable-ignored" not in findings(node.up(*STORE_ONLY, **KUBERNETES))
    node.restart(**NEARLY)
    assert "KODIAK_PROXY__ENCRYPTION__ALWAYS" in findings(node)["variable-ignored"]
    assert "KODIAK_PROXY__ENCRYPTION__ALWAYS has no effect" in node.log_text()


def test_a_new_root_access_key_reports_the_limited_keys_that_it_ends(new_node):
    node = new_node().up(*STORE_ONLY)
    node.s3().create_bucket(Bucket="backups")
    key = json.loads(node.cli("key", "create", "--bucket", "backups", "--json").stdout)["access_key"]
    assert "limited-keys-ended" not in findings(node) and "ended" not in node.cli("key", "list").stdout

    node.restart(KODIAK_ACCESS_KEY="admin", KODIAK_SECRET_KEY=SECRETS["SECOND"])
    assert "1 limited key" in findings(node)["limited-keys-ended"]
    assert "ended with its creator's access key" in node.cli("key", "list").stdout

    node.cli("key", "revoke", key)
    node.cli("key", "create", "--bucket", "backups")
    assert "limited-keys-ended" not in findings(node)


def test_a_trace_names_the_key_of_a_refused_request_but_no_secret(new_node):
    node = new_node().up(*STORE_ONLY)
    apply(node, {"users": {"app": user("application"), "idle": user("idle") | {"policies": []}}})
    secret = SECRETS["APP_SECRET"]
    for pair in [("application", "wrong"), ("AKIAUNKNOWN", secret), (secret, "application"), ("idle", secret)]:
        with pytest.raises(ClientError):
            node.s3(aws_access_key_id=pair[0], aws_secret_access_key=pair[1]).create_bucket(Bucket="new")

    lines = node.cli("trace", "--failed", "--json").stdout.splitlines()
    assert {json.loads(it)["access_key"] for it in lines} == {"application", "AKIAUNKNOWN", f"{secret[:3]}…", "idle"}
    [line] = node.cli("trace", "--failed", "--user", "application").stdout.splitlines()
    assert "  application 127.0.0.1" in line and "SignatureDoesNotMatch" in line


def test_names_cannot_control_the_terminal(new_node):
    node = new_node().up(*STORE_ONLY)
    node.swift()("PUT", "/%1B%5B2J%0Agone%E2%80%AE")
    rule = {"ID": "a", "Status": "Enabled", "Filter": {"Prefix": "b\u202e\U000e0041"}, "Expiration": {"Days": 1}}
    node.s3().create_bucket(Bucket="logs")
    node.s3().put_bucket_lifecycle_configuration(Bucket="logs", LifecycleConfiguration={"Rules": [rule]})

    assert len(node.cli("bucket", "list").stdout.splitlines()) == 2
    for command in ("bucket list", "bucket list --json", "audit", "export", "usage"):
        printed = node.cli(*command.split()).stdout
        assert printed.isascii() and "\x1b" not in printed, command
    assert "\x1b" not in node.health("/metrics").text
    assert apply(node, node.cli("export").stdout).stdout == "No changes.\n"


@pytest.mark.long
def test_a_misspelt_external_store_is_refused(new_node, root):
    (root / "away").mkdir()
    node = new_node().up("--services", "volume")
    node.configure("chunks.store.offsite", kind="folder", path=str(root / "away")).restart()
    cinder = node.cinder(node.admin_token())
    volume = cinder("POST", "/volumes", json={"volume": {"size": 1}}).json()["volume"]["id"]
    kind = cinder("POST", "/types", json={"volume_type": {"name": "kept"}}).json()["volume_type"]["id"]
    specs = f"/types/{kind}/extra_specs"

    for name in ("ofsite", "Off-Site", "offsiet"):
        for path, body in [
            ("/backups", {"backup": {"volume_id": volume, "container": name}}),
            (f"/volumes/{volume}/metadata", {"metadata": {"backup_container": name}}),
            ("/volumes", {"volume": {"size": 1, "metadata": {"backup_container": name}}}),
            ("/types", {"volume_type": {"name": "other", "extra_specs": {"backup:container": name}}}),
            (specs, {"extra_specs": {"backup:container": name}}),
        ]:
            refused = cinder.send("POST", path, json=body)
            assert refused.status_code == 400 and "nearly the external store offsite" in refused.text, path
        assert cinder.send("PUT", f"{specs}/backup:container", json={"backup:container": name}).status_code == 400
    for name in ("offsite", "records"):
        cinder("POST", specs, json={"extra_specs": {"backup:container": name}})
        cinder("POST", f"/volumes/{volume}/metadata", json={"metadata": {"backup_container": name}})
