"""The audit trail: what it records, who may read it, and what it survives."""

import json
import os
import re
import socket
import time
from urllib.parse import urlsplit

import boto3
import pytest
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.exceptions import ClientError
from nodes import Api, Node, kodiak, log_in, wait_until
from stores import cluster, configure, metric, swift

SECRET = "hunter2-do-not-record"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    node = Node(tmp_path_factory.mktemp("audit") / "n1").up()
    yield node
    node.stop()


def entries(node, *terms):
    return [json.loads(line) for line in node.cli("audit", "--all", "--json", *terms).stdout.splitlines()]


def one(trail, **wanted):
    found = [it for it in trail if wanted.items() <= (it["details"] | it).items()]
    assert len(found) == 1, (wanted, found or trail)
    return found[0]


def search(node, token, terms=""):
    api = Api(node.endpoints()["s3"]["url"], {"Authorization": f"Bearer {token}"} if token else {})
    return api.send("GET", "/", params={"kodiak-audit": terms})


def member(node, name, role="member"):
    """The token of a new user in a new project, and the project's ID."""
    keystone = node.keystone(node.admin_token())
    project = keystone.create("/projects", project={"name": name})["id"]
    user = keystone.create("/users", user={"name": name, "password": SECRET})["id"]
    [role] = keystone("GET", f"/roles?name={role}").json()["roles"]
    keystone("PUT", f"/projects/{project}/users/{user}/roles/{role['id']}")
    return log_in(keystone.url, name, SECRET, name), project


def aws(node, service):
    s3 = node.endpoints()["s3"]
    return boto3.client(service, s3["region"], endpoint_url=s3["url"], aws_access_key_id=s3["access_key"],
                        aws_secret_access_key=s3["secret_key"])


def swift_login(node, user):
    return Api(node.endpoints()["swift"]["auth_url"], {"X-Auth-User": user, "X-Auth-Key": SECRET}).send("GET")


def test_changes_of_the_object_store(node):
    s3, api, user = node.s3(), swift(node), node.endpoints()["swift"]["user"]
    created = s3.create_bucket(Bucket="photos", ObjectLockEnabledForBucket=True)["ResponseMetadata"]["RequestId"]
    s3.put_object(Bucket="photos", Key="a\x1bb", Body=b"x")
    s3.put_object_acl(Bucket="photos", Key="a\x1bb", ACL="private")
    s3.put_object_legal_hold(Bucket="photos", Key="a\x1bb", LegalHold={"Status": "ON"})
    s3.get_bucket_acl(Bucket="photos")
    with pytest.raises(ClientError):
        s3.delete_bucket(Bucket="photos")
    actions = [it["action"] for it in entries(node, "photos")]
    assert actions == ["DeleteBucket", "PutObjectLegalHold", "PutObjectAcl", "CreateBucket"]
    api("PUT", "/shared", headers={"X-Container-Read": ".r:*", "X-Container-Meta-Temp-URL-Key": SECRET})
    api("POST", headers={"X-Account-Meta-Temp-URL-Key": SECRET})
    api("POST", "?bulk-delete", data="shared")
    key = json.loads(node.cli("key", "create", "--bucket", "photos", "--json").stdout)
    node.cli("key", "revoke", key["access_key"])
    node.cli("keyring", "create", "payroll")

    trail = entries(node)
    one(trail, service="s3", action="CreateBucket", user=user, address="127.0.0.1", request_id=created)
    one(trail, action="PutObjectAcl", resource="photos/a?b", acl="private", result="success")
    one(trail, action="DeleteBucket", result="failure", error="BucketNotEmpty")
    one(trail, action="PutContainer", resource="shared", **{"x-container-read": ".r:*"})
    one(trail, action="UpdateAccount", fields="x-account-meta-temp-url-key")
    one(trail, action="DeleteContainer", resource="shared", user=user)
    one(trail, action="CreateLimitedKey", resource=key["access_key"])
    one(trail, action="RevokeLimitedKey", resource=key["access_key"])
    one(trail, action="CreateMasterKey", resource="payroll")
    assert not [it for it in (SECRET, key["secret_key"], api.headers["X-Auth-Token"]) if it in str(trail)]
    assert re.search(f"success +127.0.0.1 +{user} +s3 CreateBucket photos", node.cli("audit", "photos").stdout)
    line = rf"success +127.0.0.1 +{user} created bucket photos +\[s3 CreateBucket photos\]"
    assert re.search(line, node.cli("audit", "--sentences", "photos").stdout)


def test_logins_name_only_existing_users(node):
    token, _ = member(node, "lena")
    keystone, user = node.keystone(token), node.endpoints()["swift"]["user"]
    for name in ("lena", SECRET):
        with pytest.raises(AssertionError, match="401"):
            log_in(keystone.url, name, SECRET + "x", "lena")
    assert [swift_login(node, name).status_code for name in (user, SECRET)] == [401, 401]
    keystone.send("PUT", f"/OS-OAUTH1/authorize/{SECRET}", json={"roles": []})
    keystone.send("POST", f"/users/{SECRET}/password", json={"user": {"password": SECRET, "original_password": SECRET}})
    trail = entries(node)
    one(trail, action="Login", user_name="lena", project="lena", result="success", methods="password")
    one(trail, action="Login", user_name="lena", result="denied")
    one(trail, action="Login", service="identity", user="", result="denied")
    one(trail, action="Login", service="swift", user=user, result="denied")
    one(trail, action="Login", service="swift", user="", result="denied")
    one(trail, resource="/v3/OS-OAUTH1/authorize/{request_token}", user_name="lena")
    assert SECRET not in str(trail) and token not in str(trail)


def test_a_project_sees_only_its_own_entries(node):
    (ada, project), (bob, _), admin = member(node, "ada"), member(node, "bob"), node.admin_token()
    volume = node.cinder(ada).create("/volumes", volume={"name": "ledger", "size": 1})["id"]
    node.cinder(ada)("POST", f"/volumes/{volume}/metadata", json={"metadata": {"name": SECRET}})
    node.cinder(admin)("POST", f"/volumes/{volume}/action", json={"os-set_bootable": {"bootable": True}})
    image = node.glance(bob)("POST", "/images", json={"name": "bobs-image"}).json()["id"]
    node.glance(admin)("DELETE", f"/images/{image}")
    Api(node.endpoints()["s3"]["url"], {"X-Auth-Token": bob}).send("PUT", f"/v1/AUTH_{project}/intruder")

    of_ada, of_bob, of_admin = (search(node, token).json()["entries"] for token in (ada, bob, admin))
    named = [(it["user_name"], it["details"]["id"]) for it in of_ada if it["details"].get("name") == "ledger"]
    assert named == [("admin", volume), ("ada", volume), ("ada", volume)]
    one(of_ada, action="os-set_bootable", user_name="admin", fields="bootable=true")
    one(of_ada, action="identity:create_grant", user_name="admin")
    one(of_ada, action="PutContainer", user_name="bob", result="denied")
    one(of_bob, resource=f"/v2/images/{image}", user_name="admin", method="DELETE")
    assert all(f"AUTH_{project}" in (it["account"], it["owner"]) for it in of_ada)
    assert project not in str(of_bob) and volume not in str(of_bob) and SECRET not in str(of_ada)
    assert search(node, bob, f"account=AUTH_{project}").json()["entries"] == []
    assert {it["id"] for it in of_ada + of_bob} <= {it["id"] for it in of_admin}
    assert one(of_admin, action="os-set_bootable")["account"] == swift(node).url.rsplit("/", 1)[1]


def test_restricted_callers_see_nothing(node):
    url, iam = node.endpoints()["s3"]["url"], aws(node, "iam")
    assert [search(node, token).status_code for token in (None, member(node, "rita", "reader")[0])] == [403, 403]
    assert Api(url, swift(node).headers).send("GET", "/v1/.audit/entries").status_code == 403
    node.s3().create_bucket(Bucket="limited")
    limited = json.loads(node.cli("key", "create", "--bucket", "limited", "--json").stdout)
    arn = iam.create_user(UserName="robot")["User"]["Arn"]
    everything = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "*", "Resource": "*"}]}
    iam.put_user_policy(UserName="robot", PolicyName="all", PolicyDocument=json.dumps(everything))
    robot, session = iam.create_access_key(UserName="robot")["AccessKey"], aws(node, "sts").get_session_token()
    keys = [[it.get(name) for name in ("AccessKeyId", "SecretAccessKey", "SessionToken")]
            for it in (robot, session["Credentials"])]
    for key in [*keys, [limited["access_key"], limited["secret_key"]]]:
        request = AWSRequest("GET", f"{url}/?kodiak-audit=")
        S3SigV4Auth(Credentials(*key), "s3", "us-east-1").add_auth(request)
        response = Api(request.url, dict(request.headers)).send("GET")
        assert response.status_code == 403 and "Only an owner" in response.text
    node.s3(aws_access_key_id=keys[0][0], aws_secret_access_key=keys[0][1]).delete_bucket_cors(Bucket="limited")
    trail = entries(node)
    one(trail, action="DeleteBucketCors", user=arn)
    one(trail, service="iam", action="CreateAccessKey", resource="robot", user=node.endpoints()["swift"]["user"])
    one(trail, service="sts", action="GetSessionToken", result="success")
    assert not [secret for key in keys for secret in key[1:] if secret and secret[:40] in str(trail)]


def test_a_client_cannot_choose_its_address_or_hide_by_disconnecting(node):
    api = swift(node)
    claims = {"X-Kodiak-Browser": f"192.0.2.1 {int(time.time())} {'0' * 64}", "X-Forwarded-For": "192.0.2.1"}
    api("PUT", "/forged", headers=claims)
    one(entries(node, "forged"), address="127.0.0.1")
    url = urlsplit(api.url)
    with socket.create_connection((url.hostname, url.port)) as connection:
        connection.sendall(f"PUT /forged?cors HTTP/1.1\r\nAuthorization: Bearer {api.headers['X-Auth-Token']}\r\n"
                           "Host: x\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\r\n".encode())
        assert b" 100 " in connection.recv(100)
    wait_until("the request is recorded", lambda: entries(node, "forged", "action=PutBucketCors"))


def test_search_terms_and_pages(node):
    api, token = swift(node), node.admin_token()
    for number in range(7):
        api("PUT", f"/paged-{number}")
    everything, found, marker = entries(node, "PAGED-"), [], ""
    while marker is not None:
        page = search(node, token, "paged- limit=3" + (marker and f" marker={marker}")).json()
        found, marker = found + page["entries"], page["marker"]
    assert found == everything and [it["resource"] for it in found] == [f"paged-{6 - it}" for it in range(7)]
    middle = everything[3]["time"]
    assert entries(node, "paged-", f"since={middle}") == [it for it in everything if it["time"] >= middle]
    assert entries(node, "paged-", f"until={middle}") == [it for it in everything if it["time"] < middle]
    assert entries(node, "resource=paged") == entries(node, "since=2999-01-01", "until=2001-01-01") == []
    for terms in ("colour=red", "user=", "since=yesterday", "limit=0", "limit=1001", "marker=x", "a " * 21):
        assert search(node, token, terms).status_code == 400


def test_a_flood_of_failed_logins_is_counted_and_displaces_nothing(new_node):
    node = new_node().up()
    for _ in range(130):
        assert swift_login(node, "nobody").status_code == 401
    swift(node)("PUT", "/after")
    assert metric(node, "kodiak_audit_entries_total", "suppressed") == 30
    node.stop()
    trail = entries(node.up())
    assert sum(it["result"] == "denied" for it in trail) == 100
    assert sum(int(it["details"].get("anonymous_failures", 0)) for it in trail) == 30
    one(trail, action="Login", result="success")
    one(trail, resource="after")


def test_idleness_retention_and_the_switch(new_node):
    node = new_node().up()
    assert entries(node) == [] and not (node.folder / "audit").exists()
    node.stop()
    # A file in its place makes the spool's folder unwritable, even for root.
    (node.folder / "audit").touch()
    node.up().s3().create_bucket(Bucket="kept")
    node.stop()
    configure(node, "audit", retention=0)
    assert kodiak("run", "--config", node.config, check=False).stderr.count("audit.retention")
    configure(node, "audit", retention="1s")
    node.up().s3().create_bucket(Bucket="expired")
    assert metric(node, "kodiak_audit_entries_total", "recorded") == 1
    wait_until("the entry expires", lambda: not entries(node, "expired"))
    node.stop()
    configure(node, "audit", enabled=False, retention="90d")
    node.up().s3().create_bucket(Bucket="unrecorded")
    assert [it["resource"] for it in entries(node)] == ["kept"]


def test_acknowledged_changes_survive_a_kill(new_node):
    node = new_node().up()
    for number in range(3):
        node.s3().create_bucket(Bucket=f"killed-{number}")
        node.kill()
        node.up()
    node.cli("device", "add", "extra", node.folder / "extra")
    trail = entries(node)
    assert [it["resource"] for it in trail if it["service"] == "s3"] == ["killed-2", "killed-1", "killed-0"]
    one(trail, action="AddDevice", status=200)


def test_a_command_that_writes_to_the_database(node):
    assert "audit trail" not in kodiak("identity", "rotate", "--config", node.config).stderr
    one(entries(node), action="RotateTokenKeys", user=f"uid:{os.geteuid()}", result="success")


@pytest.mark.long
def test_a_cluster_keeps_entries_through_an_outage_and_a_kill(new_node):
    nodes = cluster(new_node)
    proxy = new_node("p1").join(nodes[0], "--roles", "proxy").up()
    for node in [*nodes, proxy]:
        node.s3().create_bucket(Bucket=f"from-{node.name}")
    proxy.cli("cluster", "token")
    for node in nodes[1:]:
        node.kill()
    swift(proxy)
    wait_until("the store refuses", lambda: "failed to store audit entries" in proxy.log_text())
    assert "ServiceUnavailable" in proxy.cli("audit", check=False).stderr
    proxy.kill()
    for node in [*nodes[1:], proxy]:
        node.up()
    wait_until("all is stored", lambda: not any(metric(it, "kodiak_audit_spool_bytes") for it in [*nodes, proxy]))
    nodes[0].kill()
    trail = entries(nodes[1])
    assert trail == entries(proxy) and "kodiak1-" not in str(trail)
    assert [it["node"] for it in trail if it["action"] == "CreateBucket"] == ["p1", "n3", "n2", "n1"]
    assert [it["resource"].split()[0] for it in trail if it["action"] == "JoinNode"] == ["p1", "n3", "n2"]
    one(trail, action="CreateJoinToken", user="operator@p1")
    one(trail, action="Login", node="p1")


def test_an_unknown_result_and_a_reached_limit_are_reported(node):
    for value, status in (("bogus", 400), ("Denied", 200)):
        assert search(node, node.admin_token(), f"result={value}").status_code == status
    assert "Stopped at the limit of 1." in node.cli("audit", "--limit", 1).stderr


def test_a_sessions_access_key_leads_to_its_user(node):
    iam = aws(node, "iam")
    arn = iam.create_user(UserName="leaky")["User"]["Arn"]
    key = iam.create_access_key(UserName="leaky")["AccessKey"]
    login = boto3.Session(key["AccessKeyId"], key["SecretAccessKey"], region_name=iam.meta.region_name)
    session = login.client("sts", endpoint_url=iam.meta.endpoint_url).get_session_token()["Credentials"]
    assert arn in node.cli("audit", session["AccessKeyId"]).stdout
