"""Keys and buckets from the environment, `--services` and `kodiak health`."""

import re

import pytest
from botocore.exceptions import ClientError
from nodes import FREE_PORT, kodiak
from stores import assert_stored, configure, fill

SECRET = "f3a9 c1'e7\"$b5/d8+20"
KEYS = {"KODIAK_ACCESS_KEY": "app", "KODIAK_SECRET_KEY": SECRET}
MINIO = {"MINIO_ROOT_USER": "minio", "MINIO_ROOT_PASSWORD": "6d1c0e97b2f4a853"}
STORE_ONLY = ("--services", "none", "--devices", 1)


def buckets(s3):
    return [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]]


def keys(node):
    return [node.endpoints()["s3"][name] for name in ("access_key", "secret_key")]


def test_keys_and_buckets_apply_at_every_start(new_node, root):
    node = new_node().up(*STORE_ONLY, **KEYS, KODIAK_BUCKETS="one, two,one,")
    old = node.s3()
    assert keys(node) == ["app", SECRET] and buckets(old) == ["one", "two"]
    old.put_bucket_versioning(Bucket="one", VersioningConfiguration={"Status": "Enabled"})
    old.put_object(Bucket="one", Key="k", Body=b"kept")
    old.delete_bucket(Bucket="two")
    (root / "secret").write_bytes(b"\xef\xbb\xbf0b7e4d92c6a1f358\r\n")
    rotated = {"KODIAK_ACCESS_KEY": "app", "KODIAK_SECRET_KEY_FILE": str(root / "secret")}
    assert "running with other keys" in node.cli("up", check=False, **rotated).stderr
    node.stop()

    s3 = node.up(**rotated, KODIAK_BUCKETS="one,two,three").s3()
    assert buckets(s3) == ["one", "three", "two"] and s3.get_object(Bucket="one", Key="k")["Body"].read() == b"kept"
    assert s3.get_bucket_versioning(Bucket="one")["Status"] == "Enabled"
    with pytest.raises(ClientError, match="SignatureDoesNotMatch"):
        node.s3(aws_secret_access_key=SECRET).list_buckets()
    node.stop()
    assert "f3a9 c1" not in node.log_text() and "0b7e4d92" not in node.log_text()
    assert keys(node.up()) == ["app", "0b7e4d92c6a1f358"]


def test_a_detached_start_returns_once_the_buckets_exist(new_node):
    node = new_node()
    try:
        done = node.cli("up", "-d", "--listen", FREE_PORT, *STORE_ONLY, **KEYS, KODIAK_BUCKETS="one")
        assert buckets(node.s3()) == ["one"] and keys(node) == ["app", SECRET] and "f3a9 c1" not in done.stdout
        assert node.cli("health").stdout == "ready\n"
    finally:
        node.cli("down", check=False)


@pytest.mark.parametrize(("environment", "message"), [
    ({"KODIAK_ACCESS_KEY": "app"}, "without KODIAK_SECRET_KEY"),
    ({"KODIAK_SECRET_KEY": SECRET}, "without KODIAK_ACCESS_KEY"),
    (KEYS | {"KODIAK_SECRET_KEY": ""}, "is empty"),
    *[(KEYS | {"KODIAK_SECRET_KEY": weak}, "too weak")
      for weak in ("x7Kq2", "ab" * 20, "minioadmin123", "Password12345!", "minio-secret-key-change-me")],
    ({"KODIAK_ACCESS_KEY": "6d1c0e97b2f4a853", "KODIAK_SECRET_KEY": "6d1c0e97b2f4a853"}, "too weak"),
    (KEYS | {"KODIAK_SECRET_KEY_FILE": "/dev/null"}, "remove one"),
    ({"KODIAK_ACCESS_KEY": "app", "KODIAK_SECRET_KEY_FILE": SECRET}, "cannot read"),
    ({"KODIAK_ACCESS_KEY": "app", "KODIAK_SECRET_KEY_FILE": "/dev/zero"}, "one line"),
    (KEYS | {"KODIAK_ACCESS_KEY": "a/b"}, "letters, digits"),
    (KEYS | {"KODIAK_BUCKETS": "good,Bad"}, '"Bad"'),
    ({"KODIAK_CONTAINER": "1", "MINIO_ROOT_USER": "minioadmin", "MINIO_ROOT_PASSWORD": "minioadmin"}, "too weak"),
    ({"KODIAK_SERVICES": "none,image"}, "cannot be combined"),
])
def test_bad_variables_are_refused_before_anything_is_created(new_node, environment, message):
    node = new_node()
    done = node.cli("up", "--listen", FREE_PORT, check=False, **environment)
    assert done.returncode == 1 and message in done.stderr and SECRET not in done.stderr
    assert not node.folder.exists()


def test_minios_variables_count_only_in_the_image(new_node):
    assert keys(new_node("outside").up(*STORE_ONLY, **MINIO))[0] != "minio"
    node = new_node().up(**MINIO, KODIAK_CONTAINER="1", MINIO_KMS_AUTO_ENCRYPTION="on")
    password = node.endpoints()["identity"]["password"]
    assert keys(node) == list(MINIO.values()) and buckets(node.s3()) == []
    node.stop()
    assert re.findall(r"MINIO_\w+", node.log_text()) == ["MINIO_KMS_AUTO_ENCRYPTION"]
    assert password not in node.log_text() and MINIO["MINIO_ROOT_PASSWORD"] not in node.log_text()


def test_minios_data_is_left_alone(new_node):
    node = new_node()
    (node.folder / ".minio.sys").mkdir(parents=True)
    assert "MinIO's data" in node.cli("up", "--listen", FREE_PORT, check=False).stderr and not node.config.exists()


def test_another_users_access_key_or_bucket_name_is_refused(new_node):
    node = new_node().up(*STORE_ONLY)
    node.stop()
    configure(node, "proxy.s3", bucket_names="global")
    other = '[[user]]\naccount = "b"\nname = "b"\nkey = "k"\naccess_key = "app"\nadmin = true\n'
    node.config.write_text(node.config.read_text() + other)
    node.up().s3(aws_access_key_id="app", aws_secret_access_key="k").create_bucket(Bucket="taken")
    node.stop()
    assert "belongs to user b:b" in node.cli("up", check=False, **KEYS).stderr
    assert "another account" in node.cli("up", check=False, KODIAK_BUCKETS="taken").stderr


def test_a_store_without_services_can_gain_them(new_node):
    node = new_node().up(*STORE_ONLY)
    objects = fill(node, count=4)
    assert not {"identity", "dashboard", "image"} & set(node.endpoints())
    node.stop()
    node.cli("enable", "identity", "image")
    assert node.up(*STORE_ONLY).glance(node.admin_token())("GET", "/images").json()["images"] == []
    assert "--services has no effect" in node.log_text()
    assert_stored(node, objects)


@pytest.mark.parametrize("options", [(), ("--tls",)])
def test_health_follows_the_process(new_node, options):
    node = new_node()
    assert node.cli("health", check=False).returncode == 1
    assert node.up(*STORE_ONLY, *options).cli("health").stdout == "ready\n"
    node.kill()
    assert node.cli("health", "--live", check=False).returncode == 1


def test_the_version_names_the_commit():
    text = kodiak("version").stdout
    assert re.fullmatch(r"kodiak \d+\.\d+\.\d+ \(([0-9a-f]{7,}|unknown commit)\)\n", text)
    assert kodiak("--version").stdout == text
