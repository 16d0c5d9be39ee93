"""A store with the default settings fills real file systems, and recovers by deleting or growing."""

import itertools
import json
import random
import shutil
from concurrent.futures import ThreadPoolExecutor

import boto3
import pytest
from botocore.exceptions import ClientError
from framework import run, wait_until
from framework.file_systems import FILE_SYSTEMS

pytestmark = pytest.mark.parametrize("file_system", FILE_SYSTEMS)

MIB = 1 << 20
SMALL = 200 << 10


def body(key, size):
    return random.Random(key).randbytes(size)


def try_put(swift, key, size, undecided=None):
    """A write that only a minority of replicas had space for may still take effect. Its key is added to `undecided`."""
    status = swift.send("PUT", f"/full/{key}", data=body(key, size)).status_code
    assert status in (201, 507)
    if status == 507 and undecided is not None:
        undecided.add(key)
    return status == 201


def fill(node, sizes, undecided=None):
    """Stores objects until each size has been refused. Returns their sizes by key."""
    swift = node.swift()
    swift("PUT", "/full")
    stored, refused = {}, set()
    for number, size in enumerate(itertools.cycle(sizes)):
        key = f"{number:05}"
        if try_put(swift, key, size, undecided):
            stored[key] = size
        else:
            refused.add(size)
        if refused == set(sizes):
            assert len(stored) > 50
            return stored


def delete(node, stored, percent, **version):
    keys = random.Random(1).sample(sorted(stored), len(stored) * percent // 100)
    response = node.s3().delete_objects(Bucket="full", Delete={"Objects": [{"Key": key, **version} for key in keys]})
    assert response.get("Errors") is None
    for key in keys:
        del stored[key]


def assert_stored(node, stored):
    swift = node.swift()
    assert swift("GET", "/full").text.split() == sorted(stored)
    for key, size in stored.items():
        assert swift("GET", f"/full/{key}").content == body(key, size)


def free(disks):
    return sum(shutil.disk_usage(disk).free for disk in disks)


def status(node):
    return json.loads(node.cli("status", "--json", check=False).stdout)


@pytest.mark.parametrize(
    ("sizes", "options"),
    [
        pytest.param([64], [], id="one disk"),
        pytest.param([64, 65, 96], [], id="erasure code", marks=pytest.mark.long),
        pytest.param([64, 65, 96], ["--replicas", 3], id="replicas", marks=pytest.mark.long),
    ],
)
def test_a_full_store_recovers_by_deleting(new_node, disk, sizes, options):
    disks = [disk(f"disk{number}", size) for number, size in enumerate(sizes)]
    node = new_node().up("--services", "none", *options, "--device", *disks)
    empty = free(disks)
    undecided = set() if len(disks) > 1 else None
    stored = fill(node, [SMALL, 10_000, 300_000], undecided)
    wait_until("status reports it", lambda: " ".join(status(node)["advice"]), accept=lambda it: "refuse writes" in it)

    delete(node, stored, 40)
    wait_until("the devices have space", lambda: min(free([disk]) for disk in disks), accept=lambda it: it > 24 * MIB)
    assert try_put(node.swift(), "new", 2 * MIB)
    stored["new"] = 2 * MIB
    for key in undecided or ():
        assert try_put(node.swift(), key, 1)
        stored[key] = 1
    node.kill()
    assert_stored(node.up(), stored)

    delete(node, stored, 100)
    # The open segment may keep less than 16 MiB of garbage.
    wait_until("the space returns", lambda: free(disks), accept=lambda now: now > empty - 20 * MIB * len(disks))
    wait_until("status is well", lambda: status(node)["health"], accept=lambda it: it in ("healthy", "unprotected"))


@pytest.mark.long
@pytest.mark.parametrize("size", [300_000, 4 * MIB])
def test_every_other_large_object_returns_its_space(new_node, disk, size):
    folder = disk("disk", 300 if size > MIB else 128)
    node = new_node().up("--services", "none", "--device", folder)
    stored = fill(node, [size])
    run("sync", "--file-system", folder)
    full = free([folder])
    assert full > 15 * MIB, "the uploads have used the reserve"

    deleted = sorted(stored)[::2]
    for key in deleted:
        node.swift()("DELETE", f"/full/{key}")
        del stored[key]

    # A device with free space keeps some garbage.
    wait_until("the space returns", lambda: free([folder]) - full, accept=lambda it: it > len(deleted) * size / 2)
    assert try_put(node.swift(), "new", 4 * MIB)
    assert_stored(node, stored | {"new": 4 * MIB})


@pytest.mark.long
def test_status_shows_the_space_that_is_about_to_return(new_node, disk):
    node = new_node().up("--services", "none", "--device", disk("disk", 64))
    node.configure("storage", compaction_interval=100_000).restart()
    stored = fill(node, [SMALL])
    assert status(node)["space"]["reclaimable_bytes"] == 0

    before = sum(stored.values())
    delete(node, stored, 40)

    assert status(node)["space"]["reclaimable_bytes"] == pytest.approx(before - sum(stored.values()), rel=0.02)
    assert "of deleted data is being freed" in node.cli("status", check=False).stdout


@pytest.mark.long
def test_a_repeated_refused_write_leaves_the_reserve(new_node, disk):
    disks = [disk(f"disk{number}", 48) for number in range(3)]
    node = new_node().up("--services", "none", "--device", *disks)
    undecided = set()
    stored = fill(node, [300_000, 10_000], undecided)

    swift = node.swift()
    for _ in range(300):
        assert not try_put(swift, "refused", MIB)

    assert min(free([disk]) for disk in disks) > 15 * MIB
    # One disk may have had space for the last small object. Deleting it must work on the full store.
    node.s3().delete_object(Bucket="full", Key=max(undecided))
    assert_stored(node, stored)


@pytest.mark.long
def test_delete_markers_leave_space_for_deleting_versions(new_node, disk):
    node = new_node().up("--services", "none", "--device", disk("disk", 48))
    s3 = node.s3()
    s3.create_bucket(Bucket="full")
    s3.put_bucket_versioning(Bucket="full", VersioningConfiguration={"Status": "Enabled"})
    stored = fill(node, [SMALL])

    # Long keys use up the space for new metadata sooner.
    with pytest.raises(ClientError, match="InsufficientStorage|StorageFull"):
        for number in range(20_000):
            s3.delete_object(Bucket="full", Key=f"{number:0900}")

    for key in stored:
        [version] = s3.list_object_versions(Bucket="full", Prefix=key, KeyMarker=key[:-1] + "/")["Versions"]
        s3.delete_object(Bucket="full", Key=key, VersionId=version["VersionId"])
    wait_until("a write succeeds", lambda: try_put(node.swift(), "new", 2 * MIB))


@pytest.mark.long
def test_a_disk_is_added_to_a_full_store(new_node, disk):
    node = new_node().up("--services", "none", "--device", disk("small", 64))
    stored = fill(node, [SMALL, 300_000])

    node.cli("device", "add", "d2", disk("large", 256))
    node.cli("cluster", "watch", "--timeout", 100)

    for number in range(40):
        key = f"new{number:02}"
        wait_until("a write succeeds", lambda key=key: try_put(node.swift(), key, SMALL))
        stored[key] = SMALL
    assert_stored(node, stored)


@pytest.mark.long
@pytest.mark.parametrize("is_versioned", [False, True], ids=["plain", "versioned and encrypted"])
def test_refused_overwrites_leave_a_mirror_of_unequal_disks_readable(new_node, disk, is_versioned):
    small, large = disk("small", 48), disk("large", 160)
    node = new_node().up("--services", "none", "--device", small, large)
    s3 = node.s3()
    s3.create_bucket(Bucket="full")
    if is_versioned:
        s3.put_bucket_versioning(Bucket="full", VersioningConfiguration={"Status": "Enabled"})
        rule = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}
        s3.put_bucket_encryption(Bucket="full", ServerSideEncryptionConfiguration={"Rules": [rule]})
    stored = fill(node, [SMALL])

    # Together these are larger than the small disk's reserve.
    swift = node.swift()
    for key in stored:
        if try_put(swift, key, SMALL + 1):
            stored[key] = SMALL + 1
    assert list(stored.values()).count(SMALL) > 20

    for key, size in stored.items():
        assert s3.get_object(Bucket="full", Key=key)["Body"].read() in (body(key, size), body(key, SMALL + 1))
    delete(node, stored, 100)


def use_up_metadata_share(node):
    swift = node.swift()
    headers = {f"X-Container-Meta-{number}": "x" * 250 for number in range(15)}
    for number in itertools.count():
        status = swift.send("PUT", f"/empty{number}", headers=headers).status_code
        if status != 201:
            assert status == 507
            return


@pytest.mark.long
def test_the_first_refused_overwrites_stay_readable_after_clients_use_up_their_share(new_node, disk):
    node = new_node().up("--services", "none", "--device", disk("small", 48), disk("large", 160))
    stored = fill(node, [SMALL])
    keys = sorted(stored)[:4]
    for key in keys:
        # A new process does not know that the small disk is full, so the large one stores this write.
        try_put(node.restart().swift(), key, SMALL + 1)
    use_up_metadata_share(node)

    for key in keys:
        assert node.swift()("GET", f"/full/{key}").content in (body(key, SMALL), body(key, SMALL + 1))
    delete(node, stored, 100)


@pytest.mark.long
@pytest.mark.parametrize("count", [1, 3], ids=["one disk", "erasure code"])
@pytest.mark.parametrize("policies", [6, 120], ids=["inline records", "records in blocks"])
def test_access_is_revoked_on_a_full_store(new_node, disk, count, policies):
    node = new_node().up("--services", "none", "--device", *(disk(f"disk{number}", 80) for number in range(count)))
    if policies > 50:
        # The default for a disk of 640 MiB. A smaller reserve has space for only two such changes.
        node.configure("storage", reserve="32MiB").restart()
    settings = node.endpoints()["s3"]

    def client(service, access_key, secret):
        return boto3.Session(access_key, secret, region_name="us-east-1").client(service, endpoint_url=settings["url"])

    iam = client("iam", settings["access_key"], settings["secret_key"])
    iam.create_user(UserName="app")
    # These make the account's records large enough to be erasure coded.
    statement = {"Effect": "Allow", "Action": "s3:GetObject", "Resource": [f"arn:aws:s3:::{n:060}" for n in range(60)]}
    document = json.dumps({"Version": "2012-10-17", "Statement": [statement]})
    with ThreadPoolExecutor(10) as pool:
        list(pool.map(lambda n: iam.create_policy(PolicyName=f"policy{n}", PolicyDocument=document), range(policies)))
    attachment = {"UserName": "app", "PolicyArn": "arn:aws:iam::aws:policy/KodiakS3ReadWriteAccess"}
    iam.attach_user_policy(**attachment)
    key = iam.create_access_key(UserName="app")["AccessKey"]
    app = client("s3", key["AccessKeyId"], key["SecretAccessKey"])
    stored = fill(node, [SMALL, 3000])
    use_up_metadata_share(node)
    app.get_object(Bucket="full", Key=min(stored))

    condition = {"DateLessThanEquals": {"aws:TokenIssueTime": "2030-01-01T00:00:00Z"}}
    deny = {"Statement": {"Effect": "Deny", "Action": "*", "Resource": "*", "Condition": condition}}
    iam.put_user_policy(UserName="app", PolicyName="revoke-sessions", PolicyDocument=json.dumps(deny))
    iam.update_access_key(UserName="app", AccessKeyId=key["AccessKeyId"], Status="Inactive")
    iam.detach_user_policy(**attachment)
    iam.delete_access_key(UserName="app", AccessKeyId=key["AccessKeyId"])

    with pytest.raises(ClientError, match="InvalidAccessKeyId"):
        app.get_object(Bucket="full", Key=min(stored))
