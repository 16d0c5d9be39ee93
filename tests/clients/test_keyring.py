"""Encryption as an operator sees it: the devices, the log, root keys, restarts and clusters."""

import concurrent.futures
import contextlib
import json
import os
import re
import subprocess
import urllib.parse

import pytest
from conftest import KODIAK, connect, down, kodiak, until, up
from encrypted import (
    KEY,
    MODES,
    PART,
    b64,
    content,
    customer_headers,
    error_of,
    put_parts,
    read,
    s3_client,
    swift_client,
)
from signing import Signer

BUCKET = "bucket"
OVER_HTTP = "customer_keys_over_http = true"


@pytest.fixture
def data(tmp_path):
    """A data folder that has been started once."""
    folder = tmp_path / "data"
    s3_client(up(folder)).create_bucket(Bucket=BUCKET)
    down(folder)
    return folder


def configure(data, *settings):
    text = (data / "kodiak.toml").read_text().partition("\n[proxy.encryption]")[0]
    (data / "kodiak.toml").write_text("\n".join([text, "[proxy.encryption]", *settings, ""]))


@contextlib.contextmanager
def running(data, *settings, **options):
    configure(data, *settings)
    endpoints = up(data, **options)
    try:
        yield endpoints
    finally:
        down(data)


def keyring(data, *arguments):
    return kodiak("keyring", *arguments, "--data", data)


def versions(data):
    return [version["id"] for version in json.loads(keyring(data, "list", "--json"))]


def complaint(*arguments):
    done = subprocess.run([KODIAK, *map(str, arguments)], text=True, capture_output=True)
    assert done.returncode != 0, done.stdout
    return done.stderr


def version_of(response):
    return response["ResponseMetadata"]["HTTPHeaders"]["x-kodiak-key-version"]


def found_on_devices(data, needles):
    """The names of the needles that any file of a device contains."""
    found = set()
    for file in data.glob("d[0-9]*/**/*"):
        stored = file.read_bytes() if file.is_file() else b""
        found |= {name for name, needle in needles.items() if needle in stored}
    return found


def write_everywhere(endpoints, seed):
    """Writes without asking for encryption. Returns a piece of each content."""
    s3, swift = s3_client(endpoints), swift_client(endpoints)
    sizes = {"inline": 2000, "blocks": 300_000, "part": 1000, "swift": 400_000, "image": 100_000}
    bodies = {name: content(size, seed) for name, size in sizes.items()}
    for key in ("inline", "blocks"):
        s3.put_object(Bucket=BUCKET, Key=key, Body=bodies[key])
    put_parts(s3, BUCKET, "part", "plain", [bodies["part"]])
    swift.put_object(BUCKET, "swift", bodies["swift"])
    images = connect(endpoints["identity"]).image
    image = images.create_image(f"image-{seed}", data=bodies["image"], disk_format="raw", container_format="bare")
    assert images.download_image(image).content == bodies["image"]
    assert all(read(s3, BUCKET, key) == body for key, body in bodies.items() if key != "image")
    return {name: body[500:532] for name, body in bodies.items()}


def test_the_devices_hold_plaintext_only_without_encryption(data):
    with running(data) as endpoints:
        plain = write_everywhere(endpoints, 1)
    assert found_on_devices(data, plain) == set(plain)
    with running(data, "always = true") as endpoints:
        encrypted = write_everywhere(endpoints, 2)
        rule = s3_client(endpoints).get_bucket_encryption(Bucket=BUCKET)["ServerSideEncryptionConfiguration"]
        assert rule["Rules"][0]["ApplyServerSideEncryptionByDefault"] == {"SSEAlgorithm": "AES256"}
    assert found_on_devices(data, encrypted) == set()
    with running(data) as endpoints:
        assert read(s3_client(endpoints), BUCKET, "blocks") == content(300_000, 2)


def test_no_key_reaches_the_log_or_the_devices(data):
    root = content(32)
    (data / "root.key").write_text(root.hex())
    with running(data, OVER_HTTP, 'root_key = "root.key"', env=os.environ | {"KODIAK_LOG": "trace"}) as endpoints:
        s3, signer = s3_client(endpoints), Signer(endpoints["s3"])
        keyring(data, "create", "finance")
        for mode, arguments in MODES.items():
            s3.put_object(Bucket=BUCKET, Key=mode, Body=b"content", **arguments)
            put_parts(s3, BUCKET, mode, mode, [b"content"])
            assert read(s3, BUCKET, mode, mode) == b"content"
        query = urllib.parse.urlencode(customer_headers())
        for key, status in {"customer": 200, "plain": 400}.items():
            assert signer.send("GET", signer.presign(f"/{BUCKET}/{key}?{query}", 60)).status == status
        keyring(data, "rotate")
        keyring(data, "export", data / "backup.json")
    secrets = {"customer": KEY, "root": root, "placement": bytes.fromhex((data / "placement.key").read_text())}
    needles = {}
    for name, key in secrets.items():
        forms = [key.hex(), b64(key), urllib.parse.quote(b64(key), safe=""), str(list(key))[1:-1]]
        needles |= {f"{name} {index}": form for index, form in enumerate([key, *map(str.encode, forms)])}
    log = (data / "kodiak.log").read_bytes()
    assert b"DEBUG" in log and f"/{BUCKET}/customer".encode() in log
    assert [name for name, needle in needles.items() if needle in log + (data / "backup.json").read_bytes()] == []
    assert found_on_devices(data, needles) == set()


def test_customer_keys_need_https(data):
    arguments = {"Bucket": BUCKET, "Key": "k", "Body": b"content", **MODES["customer"]}
    with running(data) as endpoints:
        assert error_of(s3_client(endpoints).put_object, **arguments) == "InvalidArgument"
    s3 = s3_client(up(data, "--tls"))
    try:
        s3.put_object(**arguments)
        assert read(s3, BUCKET, "k", "customer") == b"content"
    finally:
        down(data)


def test_the_root_key_changes_and_is_never_replaced(data):
    file, setting = data / "root.key", 'root_key = "root.key"'
    first, second, wrong = (content(32, seed).hex() for seed in range(3))
    with running(data) as endpoints:
        s3_client(endpoints).put_object(Bucket=BUCKET, Key="k", Body=b"content", **MODES["s3"])
        known = versions(data)
    configure(data, setting)
    assert "root.key" in complaint("run", "--config", data / "kodiak.toml") and not file.exists()
    file.write_text(first)
    with running(data, setting):
        keyring(data, "rewrap")
        file.write_text(f"{second}\n{first}\n")
        keyring(data, "rewrap")
    file.write_text(f"{wrong}\n{first}\n")
    with running(data, setting) as endpoints:
        s3 = s3_client(endpoints)
        assert error_of(s3.get_object, Bucket=BUCKET, Key="k") == "ServiceUnavailable"
        assert error_of(s3.put_object, Bucket=BUCKET, Key="new", **MODES["s3"]) == "ServiceUnavailable"
        assert "no root key of this node opens" in (data / "kodiak.log").read_text()
        for command in (["list"], ["rotate"], ["rewrap"], ["create", "other"]):
            assert "no root key of this node opens" in complaint("keyring", *command, "--data", data)
        file.write_text(second)
        assert read(s3, BUCKET, "k") == b"content" and versions(data) == known


def test_commands_refuse_bad_input(data):
    assert "kodiak up" in complaint("keyring", "list", "--data", data)
    with running(data):
        keyring(data, "create", "finance")
        backup = data / "backup.json"
        keyring(data, "export", backup)
        assert backup.stat().st_mode & 0o077 == 0
        backup.write_bytes(b"\xef\xbb\xbf" + backup.read_bytes().replace(b"\n", b"\r\n"))
        keyring(data, "import", backup)
        for command, message in [
            (["create", "finance"], "already exists"), (["create", "a b"], "key name"),
            (["rotate", "unknown"], "does not exist"), (["import", data / "kodiak.toml"], "not a keyring backup"),
            (["export", backup], "exists"),
        ]:
            assert message in complaint("keyring", *command, "--data", data)
        assert len(versions(data)) == 1


@pytest.fixture
def cluster(tmp_path):
    """Three running nodes, by data folder."""
    nodes, free = {}, ["--listen", "127.0.0.1:0", "--cluster-listen", "127.0.0.1:0", "--devices", "1"]
    try:
        for name in ("n1", "n2", "n3"):
            how = ["init", "--part-power", "4"]
            if nodes:
                token = kodiak("cluster", "token", "--data", tmp_path / "n1")
                how = ["join", "--token", re.search(r"kodiak1-\S+", token)[0]]
            kodiak("cluster", *how, "--node", name, "--data", tmp_path / name, *free)
            nodes[tmp_path / name] = up(tmp_path / name)
        yield nodes
    finally:
        for folder in nodes:
            down(folder)


def test_keys_and_rotations_hold_on_every_node(cluster):
    folders, clients = list(cluster), [s3_client(endpoints) for endpoints in cluster.values()]

    def accepts_writes(s3):
        with contextlib.suppress(s3.exceptions.ClientError):
            with contextlib.suppress(s3.exceptions.BucketAlreadyOwnedByYou):
                s3.create_bucket(Bucket=BUCKET)
            return s3.put_object(Bucket=BUCKET, Key="probe", **MODES["plain"])

    until(lambda: all(map(accepts_writes, clients)))
    keys = []

    def write(node, mode, step):
        keys.append(key := f"{step}-{mode}-{node}")
        return version_of(clients[node].put_object(Bucket=BUCKET, Key=key, Body=key.encode(), **MODES[mode]))

    # Each node may create its own first version of the default key.
    with concurrent.futures.ThreadPoolExecutor() as pool:
        list(pool.map(lambda node: write(node, "s3", "first"), range(3)))
    keyring(folders[1], "create", "finance")
    put_parts(clients[0], BUCKET, "parts", "kms", [content(PART), b"end"])
    for mode, name in {"s3": "default", "kms": "finance"}.items():
        before = {write(node, mode, "before") for node in range(3)}
        keyring(folders[2], "rotate", name)
        after = {write(node, mode, "after") for node in range(3)}
        assert after == {versions(folders[0])[-1]} and not after & before
    down(folders[1])
    clients[1] = s3_client(up(folders[1]))
    until(lambda: accepts_writes(clients[1]))
    for s3 in clients:
        assert all(read(s3, BUCKET, key) == key.encode() for key in keys)
        assert read(s3, BUCKET, "parts") == content(PART) + b"end"
