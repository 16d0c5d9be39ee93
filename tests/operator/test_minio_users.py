"""Imports a real MinIO's users into three nodes, and compares what each key may do in both stores."""

import json
import os
import random
import re
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from minio_permissions import (
    DISABLED_GROUP,
    SECRET,
    Request,
    bucket_requests,
    enumerate_simple,
    generate,
    object_requests,
)
from probes import iam_client, list_status, s3_client
from sites import B, Minio, Site, status_of
from stores import cluster

pytestmark = pytest.mark.long
MC_VERSION = "2025.08.13.08.35.41"
APP = "APPLICATION000000001"


def allow(actions, resource="*", **conditions):
    listed = {"Action": [f"s3:{it}" for it in actions.split()], "Resource": [f"arn:aws:s3:::{resource}"]}
    return {"Effect": "Allow"} | listed | ({"Condition": conditions} if conditions else {})


def all_but(*arguments, **conditions):
    return [allow("*"), allow(*arguments, **conditions) | {"Effect": "Deny"}]


#: Each is attached to a user of its name.
BUILT_IN = ["readonly", "readwrite", "writeonly", "consoleAdmin", "diagnostics"]
POLICIES = {
    "objects": [allow("*", "data/*")],
    "bucket": [allow("*", "data")],
    "suffix": [allow("*", "*ta")],
    "home": [allow("*", "data/${aws:username}/*"), allow("ListBucket", "data", StringLike={"s3:prefix": ["home/*"]})],
    "usual": [allow("GetObject PutObject DeleteObject ListBucket", "data*")],
    "versions": [allow("GetObjectVersion DeleteObjectVersion ListBucketVersions GetObjectVersionTagging")],
    "nearby": [allow("GetObject", IpAddress={"aws:SourceIp": ["127.0.0.0/8"]})],
    "no-objects": all_but("*", "data/*"),
    "no-home": all_but("*", "data/home/*"),
    "no-usual": all_but("GetObject DeleteObject ListBucket GetObjectTagging PutObjectTagging"),
    "no-versions": all_but("GetObjectVersion DeleteObjectVersion"),
    "no-http": all_but("*", Bool={"aws:SecureTransport": ["false"]}),
    "no-userid": all_but("PutObject", StringEquals={"aws:userid": ["no-userid"]}),
}
#: What only MinIO allows.
LOST = {"usual": {"delete_object version"}, "no-usual": {"list_object_versions"}}


@pytest.fixture
def old(root):
    store = Minio(root / "minio").start()
    yield store
    store.kill()


@pytest.fixture
def admin(old, root):
    """Runs `mc admin`. Its only alias is `old`."""
    prefix = Path(os.environ["KODIAK_CACHE"], f"minio-client-{MC_VERSION}")
    if not (prefix / "bin/mc").exists():
        package = ["--override-channels", "-c", "conda-forge", f"minio-client={MC_VERSION}"]
        subprocess.run(["micromamba", "create", "-q", "-y", "-p", prefix, *package], check=True)
    alias = {"url": old.url, "accessKey": old.keys[0], "secretKey": old.keys[1], "api": "s3v4", "path": "auto"}
    (root / "config.json").write_text(json.dumps({"version": "10", "aliases": {"old": alias}}))
    command, environment = [prefix / "bin/mc", "--config-dir", root, "admin"], {"HOME": str(root), "MC_UPDATE": "off"}
    return lambda line, *more: subprocess.run([*command, *line.split(), *more], cwd=root, env=environment, check=True)


def populate(admin, root):
    """Returns the access keys."""
    for name, statements in POLICIES.items():
        (root / f"{name}.json").write_text(json.dumps({"Version": "2012-10-17", "Statement": statements}))
        admin(f"policy create old {name} {name}.json")
    users = {name: name for name in [*BUILT_IN, *POLICIES]}
    users |= {"member": "writeonly diagnostics", "former": "readwrite", "disabled": "readwrite"}
    for name, policies in users.items():
        admin(f"user add old {name}", SECRET)
        admin(f"policy attach old {policies} --user {name}")
    for name in ("member", "former"):
        admin(f"group add old {name}s {name}")
        admin(f"policy attach old readonly --group {name}s")
    accounts = {
        APP: "readwrite",
        "inherits": "home",
        "narrower": f"readwrite --policy no-home.json --expiry {datetime.now(UTC).date() + timedelta(days=9)}",
        "wider": "member --policy objects.json",
        "off": "readwrite",
        "of-disabled": "disabled",
        "of-root": f"{Minio.keys[0]} --policy nearby.json",
    }
    for key, options in accounts.items():
        admin(f"user svcacct add old {options} --access-key {key} --secret-key", SECRET)
    for line in ("group disable old formers", "user disable old disabled", "user svcacct disable old off"):
        admin(line)
    return [*users, *accounts]


def allowed(owner, client):
    # MinIO can reset a connection after it has refused a request.
    client.meta.events.register("before-send", lambda request, **_: request.headers.update(Connection="close"))
    key = B | {"Key": "home/a"}
    version = key | {"VersionId": owner.put_object(**key)["VersionId"]}
    requests = dict.fromkeys(["list_objects_v2", "list_object_versions", "list_multipart_uploads", "head_bucket"], B)
    requests |= dict.fromkeys(["get_bucket_location", "get_bucket_policy", "get_bucket_acl", "delete_bucket"], B)
    requests |= {"list_objects_v2 prefix": B | {"Prefix": "home/"}, "list_buckets": {}}
    for name in ("get_object", "get_object_tagging", "put_object_tagging", "delete_object_tagging", "delete_object"):
        tags = {"Tagging": {"TagSet": [{"Key": "a", "Value": "b"}]}} if name.startswith("put") else {}
        requests |= {name: key | tags, f"{name} version": version | tags}
    requests |= {"put_object": key, "put_object outside": B | {"Key": "b"}, "create_multipart_upload": key}
    statuses = {name: status_of(getattr(client, name.split()[0]), **it) for name, it in requests.items()}
    assert set(statuses.values()) <= {200, 403, 404, 409}, statuses
    return {name for name, status in statuses.items() if status != 403}


def test_keys_keep_their_permissions_and_gain_none(old, admin, root, new_node):
    keys = populate(admin, root)
    admin("cluster iam export old")
    nodes = cluster(new_node)
    apps, owner = [s3_client(node, APP, SECRET) for node in nodes], nodes[0].s3()
    command = ("import", "users", root / "old-iam-info.zip", "--root-user", old.keys[0])
    assert "dropped admin:*" in nodes[0].cli(*command, "--dry-run").stdout
    assert list(map(list_status, apps)) == [403] * 3
    assert "valid until" in nodes[0].cli(*command).stdout
    assert list(map(list_status, apps)) == [200] * 3
    assert ": 0 new, 0 replaced" in nodes[1].cli(*command).stdout

    old.create(versioned=True)
    owner.create_bucket(**B)
    owner.put_bucket_versioning(**B, VersioningConfiguration={"Status": "Enabled"})
    gained, lost = {}, {}
    for index, key in enumerate(keys):
        there = allowed(old.s3, old.client((key, SECRET)))
        here = allowed(owner, s3_client(nodes[index % 3], key, SECRET))
        gained[key], lost[key] = here - there, there - here
    assert [{key: it for key, it in found.items() if it} for found in (gained, lost)] == [{}, LOST]

    nodes[0].kill()
    assert list(map(list_status, apps[1:])) == [200] * 2
    iam_client(nodes[1]).delete_access_key(UserName="readwrite", AccessKeyId=APP)
    assert list(map(list_status, apps[1:])) == [403] * 2


def permitted(address, owner, key, user):
    """The kind and description of each request that a store allows for the access key."""
    found = set()

    def probe(requests, **ids):
        for request in requests:
            status, body, _ = request.send(address, (key, SECRET), **ids)
            # A batch delete reports a refusal for each key.
            is_denied = status == 403 or re.search("<Code>(AccessDenied|InvalidAccessKeyId)<", body)
            assert is_denied or status in (200, 204, 404, 409) or "<Code>NoSuch" in body, (request, body)
            if not is_denied:
                found.add((request.kind, f"{request.method} {request.target} {request.headers} {request.body}"))
            if request.method == "POST" and "<UploadId>" in body:
                # AWS gives further permissions to the caller that has started an upload.
                ids["upload"] = re.search("<UploadId>(.*?)<", body)[1]
            if request.target == "/":
                found.update((request.kind, name) for name in re.findall("<Name>(.*?)<", body))

    for name in (f"home/{key}", f"{user}/{key}.txt"):
        _, _, version = Request("", "PUT", f"/data/{name}", {"x-amz-tagging": "team=a"}, "x").send(address, owner)
        _, begun, _ = Request("", "POST", f"/data/{name}?uploads").send(address, owner)
        probe(object_requests(name), version=version, upload=re.search("<UploadId>(.*?)<", begun)[1])
    probe(bucket_requests())
    return found


@pytest.mark.parametrize("seed", os.environ.get("KODIAK_MINIO_SEEDS", "simple 1 6").split())
def test_generated_users_gain_nothing_and_the_report_names_their_losses(old, admin, root, new_node, seed):
    archive = root / "generated.zip"
    sources = enumerate_simple(archive) if seed == "simple" else generate(random.Random(int(seed)), archive)
    admin("cluster iam import old generated.zip")
    if seed != "simple":
        admin("group disable old", DISABLED_GROUP)
    admin("cluster iam export old")
    new = Site.standalone(new_node()).start()
    report = json.loads(new.node.cli("import", "users", root / "old-iam-info.zip", "--json").stdout)["entries"]
    for store in old, new:
        store.create(locked=True)
        store.create("other")
        store.put("keeps-the-bucket")

    faults = []
    kept = 0
    for key, names in sources.items():
        there, here = (permitted(store.address, store.keys, key, names[0]) for store in (old, new))
        entries = [entry for entry in report if entry["name"] in names]
        named = {kind for entry in entries for kind in entry["newly_denied"]}
        if "requests on buckets that a wildcard names" in named:
            named |= {request.kind for request in bucket_requests()}
        faults += [f"{key} gains {request}" for request in sorted(here - there)]
        if not any(kind.startswith("requests that statement") for kind in named):
            faults += [f"{key} loses {kind}: {request}" for kind, request in sorted(there - here) if kind not in named]
        kept += len(here & there)
        print(key, names, f"keeps {len(here & there)} of {len(there)}")

    assert not faults, "\n".join(faults)
    assert kept > 10 * len(sources)


@pytest.mark.parametrize("actions", ["GetObjectTagging GetObjectVersionTagging", "GetObjectLegalHold"])
def test_an_import_names_the_keys_whose_tags_or_locks_its_user_cannot_read(old, admin, root, new_node, actions):
    (root / "part.json").write_text(json.dumps({"Version": "2012-10-17", "Statement": all_but(actions, "data/c*")}))
    admin("user add old reader", SECRET)
    admin("policy create old part part.json")
    admin("policy attach old part --user reader")
    old.create(locked=True)
    old.put("open")
    site = Site.standalone(new_node()).connect(old, ("reader", SECRET))
    site.run("import start far/data")
    old.put("closed/key", Tagging="a=b", ObjectLockLegalHoldStatus="ON")
    site.node.cli("import", "start", "far/data", check=False)
    output = site.fails("import finish data")
    assert '"closed/key"' in output and actions.split()[0] in output
