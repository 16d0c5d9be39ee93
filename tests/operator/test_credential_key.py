"""The rotation of the key behind access keys and sessions."""

import glob
import json
import zipfile
from concurrent.futures import ThreadPoolExecutor

import boto3
import pytest
from botocore.config import Config
from framework import wait_until
from probes import iam_client, list_status
from test_recovery import SECRET, take_disks

IMPORTED = {"aws_access_key_id": "moved", "aws_secret_access_key": "a secret of MinIO"}


def keys_in(response):
    key = response.get("Credentials") or response["AccessKey"]
    keys = {"aws_access_key_id": key["AccessKeyId"], "aws_secret_access_key": key["SecretAccessKey"]}
    return keys | {"aws_session_token": key.get("SessionToken")}


def session_of(node, keys):
    url = node.endpoints()["s3"]["url"]
    sts = boto3.client("sts", "us-east-1", endpoint_url=url, config=Config(proxies={}), **keys)
    return keys_in(sts.assume_role(RoleArn="arn:aws:iam:::role/self", RoleSessionName="job"))


def import_user(node, root):
    everything = {"Effect": "Allow", "Action": ["s3:*"], "Resource": ["arn:aws:s3:::*"]}
    files = {
        "users": {"moved": {"secretKey": IMPORTED["aws_secret_access_key"], "status": "enabled"}},
        "policies": {"all": {"Statement": [everything]}},
        "user_mappings": {"moved": {"policy": "all"}},
    }
    with zipfile.ZipFile(root / "iam.zip", "w") as archive:
        for name in (*files, "groups", "svcaccts", "group_mappings"):
            archive.writestr(f"{name}.json", json.dumps(files.get(name, {})))
    return node.cli("import", "users", root / "iam.zip").stdout


def prepare(node, root):
    node.s3().create_bucket(Bucket="data")
    import_user(node, root)
    return node


def issue(node):
    """A new IAM key, limited key and session. The session's own key outlasts every rotation."""
    limited = json.loads(node.cli("key", "create", "--bucket", "data", "--json").stdout)
    return [
        keys_in(iam_client(node).create_access_key(UserName="moved")),
        {"aws_access_key_id": limited["access_key"], "aws_secret_access_key": limited["secret_key"]},
        session_of(node, IMPORTED),
    ]


def statuses(node, credentials):
    return [list_status(node.s3(**keys)) for keys in credentials]


def manage(node, *arguments):
    return json.loads(node.cli("keyring", "credentials", *arguments, "--json").stdout)


def refusal(node, *arguments, **environment):
    done = node.cli("keyring", "credentials", *arguments, check=False, **environment)
    assert done.returncode == 1, done.stdout
    return done.stderr


def test_old_credentials_work_until_they_are_retired_and_an_old_kit_restores_the_new_ones(new_node, root):
    node = prepare(new_node().up("--services", "none", "--devices", 1), root)
    node.cli("recovery", "create", root / "kit", **SECRET)
    old = issue(node)
    as_user = {name.upper(): value for name, value in IMPORTED.items()}
    assert "Only a reseller" in refusal(node, "rotate", "--endpoint", node.endpoints()["s3"]["url"], **as_user)
    assert "no earlier version" in refusal(node, "retire", "--force")

    listed = manage(node, "rotate")["old_keys"]
    assert [it["access_key"] for it in listed] == [it["aws_access_key_id"] for it in old[:2]]
    old.append(session_of(node, old[2]))
    new = [*issue(node), IMPORTED]
    assert "still use an earlier version: 2" in refusal(node, "retire")
    assert statuses(node, old + new) == [200] * 8

    retired = manage(node, "retire", "--force")
    assert (retired["deleted_keys"], retired["old_keys"]) == (listed, [])
    assert statuses(node, old + new) == [403, 403, 400, 400] + [200] * 4
    assert [it["state"] for it in manage(node, "rotate")["versions"]] == ["current", "accepted", "retired"]
    assert "2 unchanged" in import_user(node, root)

    restored = new_node("restored")
    restored.cli("recovery", "restore", root / "kit", *take_disks(node, root / "disks"), **SECRET)
    assert statuses(restored.up(), old + new) == [403, 403, 400, 400] + [200] * 4


def test_a_configured_key_wins_over_an_imported_one(new_node, root):
    node = prepare(new_node().up("--services", "none", "--devices", 1), root)
    node.restart(KODIAK_ACCESS_KEY="moved", KODIAK_SECRET_KEY="the-operator-secret-7")

    # An unknown key makes the node load the index of imported keys.
    assert statuses(node, [{}, {"aws_access_key_id": "mistyped"}, {}, IMPORTED]) == [200, 403, 200, 403]
    assert "The access key moved does not work" in node.cli("key", "check", check=False).stdout


@pytest.mark.long
def test_new_secrets_need_the_root_key_and_not_only_the_placement_key(new_node, root):
    def set_root_key(digits):
        (root / "root.key").touch(0o600)
        (root / "root.key").write_text(digits * 32)
        node.configure("proxy.encryption", root_key=str(root / "root.key")).restart()

    node = prepare(new_node().up("--services", "none", "--devices", 1), root)
    set_root_key("7c")
    manage(node, "rotate")
    manage(node, "retire", "--force")
    new = [*issue(node), IMPORTED]

    set_root_key("8d")
    assert statuses(node, new) == [503] * 4
    iam_client(node).delete_access_key(UserName="moved", AccessKeyId=new[0]["aws_access_key_id"])
    set_root_key("7c")
    assert statuses(node, new) == [403, 200, 200, 200]


@pytest.mark.long
def test_retiring_waits_for_the_last_session(new_node):
    libraries = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1") or pytest.skip("faketime is not installed")
    node = new_node().up("--services", "none", "--devices", 1)
    manage(node, "rotate")
    assert "can be valid until" in refusal(node, "retire")

    later = {"LD_PRELOAD": libraries[0], "FAKETIME": "+49h", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    assert "retired" in node.restart(**later).cli("keyring", "credentials", "retire", **later).stdout


@pytest.mark.long
def test_a_cluster_rotates_without_a_failed_request_while_a_node_is_down(new_cluster, root):
    def while_serving(credentials, *commands):
        clients = [node.s3(**keys) for node in (first, second) for keys in credentials]
        with ThreadPoolExecutor() as pool:
            running = [pool.submit(manage, *command) for command in commands]
            while not all(it.done() for it in running):
                assert set(map(list_status, clients)) == {200}
        return [it.result() for it in running]

    first, second, third = new_cluster(3)
    old = issue(prepare(first, root))
    manage(third, "rotate")
    third.kill()

    while_serving([*old, IMPORTED], (first, "rotate"), (second, "rotate"))
    assert len(manage(first, "status")["versions"]) == 4
    new = [*issue(second), IMPORTED]
    while_serving(new, (first, "retire", "--force"))
    assert statuses(second, old) == [403, 403, 400]

    third.up()
    first.kill()
    wait_until("the third node serves", lambda: statuses(third, new) == [200] * 4)
    assert statuses(third, old) == [403, 403, 400]
