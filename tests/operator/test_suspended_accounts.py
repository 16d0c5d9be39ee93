"""An account's IAM users stop working with its project, or with its last configured user."""

import json

import pytest
from nodes import wait_until
from probes import health, iam_client, list_status, s3_client
from relay import Relay

POLICY = json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "s3:*", "Resource": "*"}]})


def iam_key(node, *owner):
    iam = iam_client(node, *owner)
    iam.create_user(UserName="app")
    iam.put_user_policy(UserName="app", PolicyName="all", PolicyDocument=POLICY)
    key = iam.create_access_key(UserName="app")["AccessKey"]
    return key["AccessKeyId"], key["SecretAccessKey"]


def project_with_iam_user(node, keystone, name):
    """The IDs of a new domain and project, and the S3 client of an IAM user in that project."""
    domain = keystone.create("/domains", domain={"name": name})["id"]
    project = keystone.create("/projects", project={"name": name, "domain_id": domain})["id"]
    user = keystone.create("/users", user={"name": name})["id"]
    role = keystone("GET", "/roles?name=member").json()["roles"][0]["id"]
    keystone("PUT", f"/projects/{project}/users/{user}/roles/{role}")
    key = keystone("POST", f"/users/{user}/credentials/OS-EC2", json={"tenant_id": project}).json()["credential"]
    client = s3_client(node, *iam_key(node, key["access"], key["secret"]))
    keystone("DELETE", f"/users/{user}")
    assert list_status(client) == 200
    return {"domain": domain, "project": project}, client


def wait_for(client, status):
    wait_until(f"the IAM user gets {status}", lambda: list_status(client) == status)


def test_a_disabled_or_deleted_project(new_node):
    node = new_node().up()
    keystone = node.keystone(node.admin_token())
    ids, client = project_with_iam_user(node, keystone, "lab")
    for kind in ids:
        for enabled, status in [(False, 403), (True, 200)]:
            keystone("PATCH", f"/{kind}s/{ids[kind]}", json={kind: {"enabled": enabled}})
            wait_for(client, status)
    keystone("DELETE", f"/projects/{ids['project']}")
    wait_for(client, 403)


def test_a_removed_configured_user(new_node):
    node = new_node().init("--replicas", 1, "--part-power", 4)
    config = node.config.read_text()
    assert "[identity]" not in config
    node.config.write_text(config + '\n[[user]]\naccount = "lab"\nname = "ada"\nkey = "secret"\nadmin = true\n')
    keys = iam_key(node.up()), iam_key(node, "lab:ada", "secret")
    assert [list_status(s3_client(node, *key)) for key in keys] == [200, 200]
    node.stop()
    node.config.write_text(config)
    node.up()
    assert [list_status(s3_client(node, *key)) for key in keys] == [200, 403]


@pytest.mark.long
def test_a_database_outage_keeps_the_last_state(new_node, new_database):
    with Relay.to_database(new_database()) as relay:
        node = new_node().init("--replicas", 1, "--part-power", 4, KODIAK_DATABASE=relay.url).up()
        keystone = node.keystone(node.admin_token())
        _, enabled = project_with_iam_user(node, keystone, "enabled")
        ids, deleted = project_with_iam_user(node, keystone, "deleted")
        keystone("DELETE", f"/projects/{ids['project']}")
        wait_for(deleted, 403)
        relay.silence()

        def has_noticed():
            noticed = node.log_text().count("keeping its last state") == 2
            # A key that IAM refuses is then looked up in Keystone, which is unavailable.
            assert (list_status(enabled), list_status(deleted)) == (200, 503)
            return noticed and not health(node, "/readyz/control-plane").ok

        wait_until("both lookups have failed", has_noticed)
