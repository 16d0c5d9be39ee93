"""Imports and replication against a mock that differs as other stores do, or that damages content."""

import gzip
import json
import random
import re
import threading
from urllib.parse import unquote_plus

import pytest
from framework import wait_until
from nodes import kodiak
from quirks import Gateway, error
from sites import B, Site, fill

long = pytest.mark.long
PARTS = [random.Random(1).randbytes(5 << 20), b"tail"]


@pytest.fixture
def mock(far):
    with Gateway(far) as gateway:
        yield gateway


@pytest.fixture
def near(new_node, mock):
    return Site.standalone(new_node("near")).connect(mock)


def flipped(body):
    return body[:-1] + bytes([body[-1] ^ 1])


def is_download(request, response):
    return request.method == "GET" and "etag" in response.headers and response.body


def without_checksums(response):
    response.headers = {name: value for name, value in response.headers.items() if "checksum" not in name}


def put_parts(store, key, algorithm, kind):
    checksum = {"ChecksumAlgorithm": algorithm}
    upload = B | {"Key": key}
    upload["UploadId"] = store.s3.create_multipart_upload(**upload, **checksum, ChecksumType=kind)["UploadId"]
    parts = []
    for number, body in enumerate(PARTS, 1):
        part = store.s3.upload_part(**upload, **checksum, PartNumber=number, Body=body)
        parts.append({"PartNumber": number} | {name: part[name] for name in ("ETag", f"Checksum{algorithm}")})
    store.s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})


def named_keys(output):
    return set(re.findall(r'^  "(.*?)": ', output, re.MULTILINE))


def replicate(near, far):
    for site in near, far:
        site.create(versioned=True)
    near.replicate()


@pytest.mark.parametrize("encodes_marker", [False, pytest.param(True, marks=long)])
def test_no_key_is_skipped_after_the_unencoded_marker_of_an_older_ceph(near, far, mock, encodes_marker):
    def ceph(request):
        if "versions" in request.query:
            request.query["max-keys"] = "2"
        response = mock.forward(request)
        if not encodes_marker:
            marker = rb"(?<=<NextKeyMarker>)[^<]*"
            response.body = re.sub(marker, lambda it: unquote_plus(it[0].decode()).encode(), response.body)
        return response

    mock.quirk = ceph
    far.create(versioned=True)
    for folder in "t=10%3A00", "t=10:00", "u v", "u+v", "v%FF", "é":
        for name in "abc":
            far.put(f"{folder}/{name}")
    [plan] = json.loads(near.run("import start far --dry-run --json"))
    assert plan["versions"] == 18
    near.run("import start far")
    near.run("import finish data")
    assert near.versions() == far.versions()


def test_an_import_checks_every_digest_that_aws_gives(near, far, mock):
    damages = True

    def aws(request):
        request.headers.pop("if-match", None)
        response = mock.forward(request)
        if "etag" in response.headers:
            is_kms = "/kms" in request.path
            response.headers["server"] = "AmazonS3"
            response.headers["x-amz-server-side-encryption"] = "aws:kms" if is_kms else "AES256"
            if is_kms:
                response.headers["etag"] = re.sub("[0-9a-f]{32}", "0" * 32, response.headers["etag"])
            if request.path.endswith("bare"):
                without_checksums(response)
            if damages and is_download(request, response):
                response.body = flipped(response.body)
        return response

    mock.quirk = aws
    far.create(versioned=True)
    for key in "sse-bare", "kms-bare", "kms-crc":
        far.put(key, ChecksumAlgorithm="CRC32")
    far.put("kms-sha", ChecksumAlgorithm="SHA256")
    put_parts(far, "kms-composite", "SHA1", "COMPOSITE")
    put_parts(far, "kms-full", "CRC32", "FULL_OBJECT")
    assert named_keys(near.fails("import start far")) == set(far.names()) - {"kms-bare"}

    damages = False
    near.run("import start far")
    output = near.fails("import finish data --deep")
    assert named_keys(output) == {"kms-bare"} and "5 by reading both sides" in output
    near.run("import start far")
    assert named_keys(near.fails("import finish data")) == {"kms-bare"}
    assert "ended with --force" in near.run("import finish data --force")

    near.run("import start far/data --to copy")
    assert "Content checked: 4 by checksum, 1 by ETag, 1 by size only" in near.run("import finish copy")
    assert "without --deep" in near.fails("import finish copy --deep")


@long
@pytest.mark.parametrize("weakens_etag", [False, True])
def test_gzip_objects_arrive_as_stored_from_a_store_that_decompresses(near, far, mock, weakens_etag):
    def transcode(request):
        assert "accept-encoding" not in request.headers["authorization"]
        if request.path != "/data/page" or request.query or request.headers["accept-encoding"] == "gzip":
            return mock.forward(request)
        request.headers.pop("range", None)
        response = mock.forward(request)
        del response.headers["content-encoding"], response.headers["content-length"]
        response.headers["etag"] = "W/" * weakens_etag + response.headers["etag"]
        response.body = gzip.decompress(response.body)
        return response

    mock.quirk = transcode
    far.create()
    stored = gzip.compress(random.Random(1).randbytes(300_000), mtime=0)
    far.put("page", stored, ContentEncoding="gzip")
    near.run("import start far --rate 1 --detach")
    assert near.get("page", Range="bytes=5-") == stored[5:]
    near.run("import start far")
    assert "1 by reading both sides" in near.run("import finish data --deep")
    assert near.describe("page") == far.describe("page")


@long
def test_a_target_that_ignores_content_md5_gets_a_damaged_upload_again(near, far, mock):
    damaged = set()

    def damage_once(request):
        if request.method == "PUT" and request.path not in damaged:
            damaged.add(request.path)
            del request.headers["content-md5"]
            request.body = flipped(request.body)
        return mock.forward(request)

    replicate(near, far)
    mock.quirk = damage_once
    near.put("whole")
    near.put_parts("parts")
    near.catch_up()
    for key in "whole", "parts":
        assert far.describe(key)["md5"] == near.describe(key)["md5"]
        assert len(far.versions()[key]) == 2
    assert "Content checked: 2 by ETag" in near.run("replication verify data")


@long
def test_a_target_whose_etags_only_look_like_md5_gets_each_version_once(near, far, mock):
    def other_etags(request):
        request.headers.pop("if-match", None)
        response = mock.forward(request)
        if "etag" in response.headers:
            response.headers["etag"] = f'"{"0" * 32}"'
        return response

    mock.quirk = other_etags
    replicate(near, far)
    near.put("key")
    near.catch_up()
    assert "1 by reading both sides" in near.run("replication verify data --repair")
    assert len(far.versions()["key"]) == 1


@long
def test_a_verification_finds_and_repairs_other_content(near, far, mock):
    replicate(near, far)
    put_parts(near, "parts", "CRC32", "COMPOSITE")
    near.put("rotten")
    near.catch_up()

    upload = B | {"Key": "parts"}
    label = far.describe("parts")["Metadata"]
    upload["UploadId"] = far.s3.create_multipart_upload(**upload, Metadata=label)["UploadId"]
    parts = [
        {"PartNumber": number, "ETag": far.s3.upload_part(**upload, PartNumber=number, Body=flipped(body))["ETag"]}
        for number, body in enumerate(PARTS, 1)
    ]
    far.s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
    [(rotten, _)] = far.versions()["rotten"]

    def rot(request):
        response = mock.forward(request)
        if request.query.get("versionId") == rotten and is_download(request, response):
            response.body = flipped(response.body)
        return response

    mock.quirk = rot
    assert named_keys(near.fails("replication verify data")) == {"parts"}
    assert named_keys(near.fails("replication verify data --deep")) == {"parts", "rotten"}
    assert "Content checked: 2 by reading both sides" in near.run("replication verify data --deep --repair")
    assert far.get("parts") == b"".join(PARTS)


@long
def test_a_deep_verification_reads_a_kodiak_replica(near, far):
    replicates = ["s3:ReplicateObject", "s3:ReplicateDelete"]
    near.connect(far, far.user("writer", *replicates))
    near.create()
    near.put("null")
    near.s3.put_bucket_versioning(**B, VersioningConfiguration={"Status": "Enabled"})
    far.create(versioned=True)
    near.replicate()
    fill(near, locked=False)
    count = sum(not is_marker for versions in near.versions().values() for _, is_marker in versions)
    assert f"Content checked: {count} by ETag" in near.run("replication verify data")
    denied = near.fails("replication verify data --deep")
    assert "AccessDenied" in denied and "s3:GetObjectVersion" in denied
    assert " 0 differences" in denied and "--repair" not in denied

    near.connect(far, far.user("reader", *replicates, "s3:GetObjectVersion"))
    assert f"Content checked: {count} by reading both sides" in near.run("replication verify data --deep")


@long
def test_backblaze_gets_a_tagged_object_without_its_tags(near, far, mock):
    def backblaze(request):
        if "x-amz-tagging" in request.headers:
            return error(400, "InvalidArgument", "Unsupported header 'x-amz-tagging' received for this API call.")
        if request.method == "PUT" and "tagging" in request.query:
            return error(501, "NotImplemented")
        return mock.forward(request)

    mock.quirk = backblaze
    replicate(near, far)
    near.put("key", Tagging="a=b")
    wait_until("the object arrives", far.names)
    assert far.get("key") == b"old"
    assert named_keys(near.fails("replication verify data")) == {"key"}


@long
def test_a_store_without_versions_in_s3s_format_is_refused_with_the_reason(near, far, mock):
    def google(request):
        request.query.pop("versions", None)
        return mock.forward(request)

    mock.quirk = google
    far.create(versioned=True)
    assert "Google Cloud Storage" in near.fails("import start far")

    mock.quirk = lambda it: error(501, "NotImplemented") if "versioning" in it.query else mock.forward(it)
    near.create(versioned=True)
    with pytest.raises(near.s3.exceptions.ClientError, match="cannot be a target"):
        near.replicate()
    far.put("key")
    near.run("import start far/data --to copy")
    near.run("import finish copy")
    assert near.get("key", Bucket="copy") == b"old"


@long
def test_a_write_during_a_deep_verification_does_not_hide_a_damaged_version(near, far, mock):
    def rot(request):
        response = mock.forward(request, as_kodiak=True)
        if request.query.get("versionId") == rotten and is_download(request, response):
            response.body = flipped(response.body)
            near.put("key", b"new")
        return response

    mock.quirk = lambda request: mock.forward(request, as_kodiak=True)
    replicate(near, far)
    rotten = near.put("key")
    near.catch_up()
    mock.quirk = rot
    assert f"version {rotten} has other content" in near.fails("replication verify data --deep")


@long
def test_an_interrupted_deep_verification_keeps_its_failure(near, far, mock):
    interrupted = threading.Event()

    def rot(request):
        response = mock.forward(request)
        if request.path == "/data/slow":
            interrupted.wait(60)
        elif is_download(request, response):
            response.body = flipped(response.body)
        return response

    far.create()
    for key in "rotten", "slow":
        far.put(key)
    near.run("import start far")
    mock.quirk = rot
    near.run("import finish data --deep --detach")
    wait_until("the difference is found", lambda: near.report()["pass"]["problem_count"])
    near.run("import start far")
    interrupted.set()
    assert named_keys(near.fails("import finish data")) == {"rotten"}


@long
def test_a_crc_of_unknown_parts_counts_only_if_it_is_of_the_full_object(near, far, mock):
    def terse(request):
        if request.query.keys() & {"attributes", "partNumber"}:
            return error(501, "NotImplemented")
        response = mock.forward(request)
        if response.headers.get("x-amz-checksum-type") == "COMPOSITE":
            del response.headers["x-amz-checksum-type"]
            response.headers["x-amz-checksum-crc32"] = response.headers["x-amz-checksum-crc32"].partition("-")[0]
        return response

    mock.quirk = terse
    far.create()
    for kind in "COMPOSITE", "FULL_OBJECT":
        put_parts(far, kind, "CRC32", kind)
    near.run("import start far")
    assert "Content checked: 1 by checksum, 1 by size only" in near.run("import finish data")


@long
def test_the_commands_work_with_a_server_that_has_only_the_requests_of_0_3_0(near, far):
    fields = {
        "buckets": {"remote"},
        "status": {"bucket"},
        "start": {"remote", "source", "bucket", "storage_policy", "skip_settings", "rate", "ignore_checksum"},
        "finish": {"bucket", "force"},
    }

    def released(request):
        known = fields.get(request.query["kodiak-transfer"])
        if known is None:
            return error(400, "InvalidArgument", "kodiak-transfer has no such action.")
        if unknown := json.loads(request.body).keys() - known - {"account"}:
            return error(400, "InvalidRequest", f"The body is not valid: unknown field `{unknown.pop()}`.")
        return server.forward(request, as_kodiak=True)

    far.create()
    keys = {"AWS_ACCESS_KEY_ID": near.keys[0], "AWS_SECRET_ACCESS_KEY": near.keys[1]}
    with Gateway(near) as server:
        server.quirk = released
        kodiak("import", "start", "far", "--endpoint", server.url, **keys)
        assert "Note: cannot tell" in kodiak("import", "finish", "--all", "--endpoint", server.url, **keys).stderr
    assert near.report()["state"] == "finished"
