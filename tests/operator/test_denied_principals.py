"""A Deny of an account or a Keystone user is refused if it matches nobody, but never holds up a revocation."""

import json

import pytest
from botocore.exceptions import ClientError
from declared import STORE_ONLY, apply, refusal, user, works
from framework.ports import ReservedPort

BUCKET = {"Bucket": "archive"}


def denial(*names):
    statement = {"Effect": "Deny", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::archive/*"}
    return {"Version": "2012-10-17", "Statement": [statement | {"Principal": {"AWS": names}}]}


def file(*names, **users):
    return {"buckets": {"archive": {"policy": denial(*names)}}, "users": users}


def create(keystone, kind, name, **fields):
    return keystone("POST", f"/{kind}s", json={kind: {"name": name, **fields}}).json()[kind]["id"]


@pytest.fixture
def cloud(new_node):
    node = new_node().up("--services", "identity")
    return node, node.keystone(node.admin_token())


def test_projects_and_users_are_looked_up(cloud):
    node, keystone = cloud
    lab = create(keystone, "project", "lab")
    ada = create(keystone, "user", "ada", enabled=False)
    partner = create(keystone, "domain", "partner")
    far = create(keystone, "project", "far", domain_id=partner)
    bob = create(keystone, "user", "bob", domain_id=partner)
    node.s3().create_bucket(**BUCKET)
    apply(node, {"users": {"app": user("app")}})

    known = ["lab", lab, far, "lab:ada", f"{lab}:{ada}", f"{far}:{bob}", "arn:aws:iam::lab:user/ada"]
    known += ["arn:aws:iam::admin:user/app", f"arn:aws:iam::806264695674:user/kodiak/{ada}"]
    for name in known:
        node.s3().put_bucket_policy(**BUCKET, Policy=json.dumps(denial(name)))

    # Names work only in the default domain.
    wrong = ["lba", "Lab", lab[:-1], "ada", "lab:adda", "lba:ada", "far", f"{far}:bob", f"lab:{bob}"]
    wrong += ["arn:aws:iam::admin:user/ap", "arn:aws:iam::806264695674:user/kodiak/ada"]
    for name in wrong:
        with pytest.raises(ClientError, match="matches nobody"):
            node.s3().put_bucket_policy(**BUCKET, Policy=json.dumps(denial(name)))


def test_a_deny_of_a_deleted_project_holds_up_no_change(cloud):
    node, keystone = cloud
    lab = create(keystone, "project", "lab")
    assert "matches nobody" in refusal(node, file("lba"))
    assert not apply(node, file("lab", app=user("app"))).stderr
    keystone("DELETE", f"/projects/{lab}")
    assert '"lab", which matches nobody' in node.cli("key", "check", check=False).stdout

    node.s3().delete_bucket_policy(**BUCKET)
    apply(node, file("lab", next=user("next")))
    assert not works(node, "app")
    assert "matches nobody" in apply(node, file("lab", "admin")).stderr
    assert not works(node, "next")
    node.s3().put_bucket_policy(**BUCKET, Policy=json.dumps(denial("lab")))


def test_a_name_that_cannot_be_looked_up_gets_a_warning(new_node):
    node = new_node().up(*STORE_ONLY)
    with ReservedPort() as unused:
        node.configure("proxy.keystone", url=f"http://{unused.address}/v3", user="store", password="secret").restart()

        assert '"lab", which Kodiak cannot look up' in apply(node, file("lab")).stderr
        node.s3().put_bucket_policy(**BUCKET, Policy=json.dumps(denial("lab:ada")))
        assert "a policy's Deny may have no effect" in node.log_text()
        node.cli("key", "check")
