"""The everyday commands of mc, MinIO's command-line client."""

import json
import os
import pathlib
import random
import shutil
import subprocess

import pytest
import requests
from conftest import configured, until
from receiver import Receiver

VERSION = "2025.08.13.08.35.41"
FILES = {"a.txt": "one\n", "deep/ä b+c.txt": "two\n"}


@pytest.fixture(scope="module")
def program():
    """Debian's `mc` is Midnight Commander, and some distributions name MinIO's `mcli`."""
    prefix = pathlib.Path(os.environ["KODIAK_CACHE"], f"minio-client-{VERSION}")
    for found in filter(None, map(shutil.which, (prefix / "bin/mc", "mcli", "mc"))):
        if b"MinIO" in subprocess.run([found, "--version"], capture_output=True, check=False).stdout:
            return found
    if not shutil.which("micromamba"):
        pytest.skip("put MinIO's mc on PATH (conda-forge: minio-client), or install micromamba")
    package = ["--override-channels", "-c", "conda-forge", f"minio-client={VERSION}"]
    subprocess.run(["micromamba", "create", "-q", "-y", "-p", prefix, *package], check=True)
    return prefix / "bin/mc"


@pytest.fixture(scope="module")
def receiver():
    with Receiver() as receiver:
        yield receiver


@pytest.fixture(scope="module")
def store(tmp_path_factory, receiver):
    webhook = f'\n[proxy.webhook.main]\nurl = "{receiver.url}/main"\n'
    with configured(tmp_path_factory.mktemp("mc") / "data", webhook) as store:
        yield store


@pytest.fixture
def mc(program, store, tmp_path):
    """Runs mc beside a folder `tree` of FILES, and returns its output. The store is its only alias, `k`."""
    empty = json.dumps({"version": "10", "aliases": {}})
    for name, text in ({f"tree/{name}": text for name, text in FILES.items()} | {"mc/config.json": empty}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "MC_UPDATE": "off"}

    def run(*arguments, check=True, stdin=""):
        command = [program, "--config-dir", tmp_path / "mc", *arguments]
        done = subprocess.run(
            command, cwd=tmp_path, env=environment, input=stdin, text=True, capture_output=True, timeout=60, check=False
        )
        assert not check or (done.returncode, done.stderr) == (0, ""), done
        return done.stdout + done.stderr

    s3 = store.endpoints["s3"]
    run("alias", "set", "k", s3["url"], s3["access_key"], s3["secret_key"])
    return run


@pytest.fixture
def target(bucket):
    return f"k/{bucket}"


def keys(mc, *arguments):
    return [json.loads(line)["key"] for line in mc("ls", "--json", "-r", *arguments).splitlines()]


def test_ready_and_ping(mc):
    assert "is ready" in mc("ready", "k")
    assert "is ready" in mc("ready", "--cluster-read", "k")
    assert "status=ok" in mc("ping", "--count", "1", "k")


def test_buckets(mc):
    mc("mb", "--region", "eu-west-1", "k/photos")
    mc("mb", "--ignore-existing", "k/photos")
    mc("cp", "--storage-class", "REDUCED_REDUNDANCY", "tree/a.txt", "k/photos")
    assert "photos/" in mc("ls", "k") and "us-east-1" in mc("stat", "k/photos")
    assert "not empty" in mc("rb", "k/photos", check=False)
    mc("rb", "--force", "k/photos")
    assert "photos/" not in mc("ls", "k")


def test_objects(mc, target, tmp_path):
    mc("cp", "-r", "tree/", target)
    assert keys(mc, target) == list(FILES)
    assert json.loads(mc("du", "--json", target))["size"] == 8
    assert "deep" in mc("tree", target)
    mc("pipe", "--part-size", "5MiB", f"{target}/piped", stdin="first\nsecond\n")
    mc("mv", f"{target}/piped", f"{target}/moved")
    assert mc("cat", f"{target}/moved") == "first\nsecond\n"
    assert mc("head", "-n", "1", f"{target}/moved") == "first\n"
    large = random.Random(1).randbytes(17 << 20)
    (tmp_path / "large").write_bytes(large)
    mc("put", "large", target)
    mc("get", f"{target}/large", "back")
    assert (tmp_path / "back").read_bytes() == large
    assert json.loads(mc("stat", "--json", f"{target}/large"))["etag"].endswith("-2")
    mc("rm", "-r", "--force", target)
    assert keys(mc, target) == []


@pytest.mark.parametrize("options", [(), ("--preserve",)], ids=["plain", "preserve"])
def test_mirror(mc, target, tmp_path, options):
    for pair in ("tree", f"{target}/one"), (f"{target}/one", f"{target}/two"):
        assert "a.txt" in mc("mirror", *options, *pair)
        assert "a.txt" not in mc("mirror", *options, *pair)
    mc("mirror", *options, f"{target}/two", "back")
    assert {name: (tmp_path / "back" / name).read_text() for name in FILES} == FILES
    (tmp_path / "tree/a.txt").unlink()
    assert "a.txt" in mc("diff", "tree", f"{target}/one")
    mc("mirror", "--remove", *options, "tree", f"{target}/one")
    assert mc("diff", "tree", f"{target}/one") == ""


def test_find(mc, target):
    mc("cp", "-r", "tree/", target)
    mc("cp", "--attr", "shot-by=me", "tree/a.txt", f"{target}/marked")
    mc("tag", "set", f"{target}/marked", "my-team=a b")
    for test in ("--name", "mark*"), ("--tags", "my-team=^a b$"), ("--metadata", "shot-by=me"):
        assert mc("find", target, *test) == f"{target}/marked\n"
    assert mc("find", target, "--tags", "my-team=other") == ""


def test_versions_and_lifecycle(mc, target):
    mc("version", "enable", target)
    mc("cp", "tree/a.txt", target)
    mc("rm", f"{target}/a.txt")
    assert keys(mc, "--versions", target) == ["a.txt"] * 2
    mc("undo", f"{target}/a.txt")
    assert mc("cat", f"{target}/a.txt") == FILES["a.txt"]
    mc("ilm", "rule", "add", "--expire-days", "7", target)
    assert json.loads(mc("ilm", "rule", "export", target))["Rules"][0]["Expiration"] == {"Days": 7}


def test_sharing(mc, target):
    mc("cp", "tree/a.txt", target)
    link = json.loads(mc("share", "download", "--json", f"{target}/a.txt"))
    assert requests.get(link["share"], timeout=60).text == FILES["a.txt"]
    for access, status in ("download", 200), ("none", 403):
        mc("anonymous", "set", access, target)
        assert requests.get(link["url"], timeout=60).status_code == status


def test_events(mc, target, bucket, receiver):
    arn = "arn:minio:sqs::main:webhook"
    mc("event", "add", target, arn)
    assert arn in mc("event", "ls", target)
    mc("cp", "tree/a.txt", target)
    until(lambda: receiver.keys(bucket) == {"a.txt"})
    mc("event", "rm", target, arn)
    assert mc("event", "ls", target) == ""


def test_mc_shows_what_is_unsupported(mc, target):
    mc("mb", "k/minio")
    for command, message in {
        f"watch {target}": "not supported",
        "admin info k": "does not support MinIO's admin API",
        "admin user add k somebody long-enough": "does not support MinIO's admin API",
        f"quota info {target}": "does not support MinIO's admin API",
        "admin prometheus metrics k": "Not Implemented",
        f"replicate status {target}": "not implemented",
        f"ls --zip {target}/a.zip/": "not supported",
        f"rm --force --purge {target}/a": "not supported",
        f"cp --attr Snowball-Auto-Extract=true tree/a.txt {target}": "not supported",
    }.items():
        assert message in mc(*command.split(), check=False), command
    assert keys(mc, target) == keys(mc, "k/minio") == []
