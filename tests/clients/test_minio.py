"""The S3 API by MinIO's client, which signs, chunks and parses in its own way."""

import datetime
import filecmp
import io
import json
import random
from xml.etree import ElementTree

import minio
import pytest
import requests
from minio.commonconfig import REPLACE, ComposeSource, CopySource, SnowballObject, Tags
from minio.deleteobjects import DeleteObject
from minio.error import S3Error
from signing import UNSIGNED, Signer


def body(size, seed=3):
    return random.Random(seed).randbytes(size)


@pytest.fixture
def client(store):
    s3 = store.endpoints["s3"]
    host = s3["url"].removeprefix("http://")
    return minio.Minio(
        host, access_key=s3["access_key"], secret_key=s3["secret_key"], region=s3["region"], secure=False
    )


def code(call, *arguments, **named):
    """The code of the error that a call must give."""
    with pytest.raises(S3Error) as caught:
        call(*arguments, **named)
    return caught.value.code


def put(client, bucket, name, data, **named):
    return client.put_object(bucket, name, io.BytesIO(data), len(data), **named)


def read(client, bucket, name, **named):
    answer = client.get_object(bucket, name, **named)
    try:
        return answer.read()
    finally:
        answer.close()
        answer.release_conn()


def test_buckets_are_made_found_and_removed(client):
    client.make_bucket("minio-buckets")
    assert client.bucket_exists("minio-buckets") and not client.bucket_exists("minio-none")
    assert "minio-buckets" in [bucket.name for bucket in client.list_buckets()]
    assert code(client.make_bucket, "minio-buckets") == "BucketAlreadyOwnedByYou"
    client.remove_bucket("minio-buckets")
    assert code(client.remove_bucket, "minio-buckets") == "NoSuchBucket"


@pytest.mark.parametrize("size", [0, 1, 300_000, 11_000_000])
def test_what_is_put_is_got(client, bucket, size):
    data = body(size)
    name = "dir/ü + %25 ~"
    done = put(client, bucket, name, data, content_type="x/y", metadata={"color": "blue"}, part_size=5 << 20)
    assert read(client, bucket, name) == data
    stat = client.stat_object(bucket, name)
    assert (stat.size, stat.content_type, stat.etag) == (size, "x/y", done.etag)
    assert stat.metadata["x-amz-meta-color"] == "blue"
    assert ("-" in done.etag) == (size > 5 << 20)
    if size > 1000:
        assert read(client, bucket, name, offset=500, length=77) == data[500:577]


def test_a_stream_of_unknown_length_is_uploaded_in_parts(client, bucket):
    data = body(12_345_678)
    client.put_object(bucket, "stream", io.BytesIO(data), -1, part_size=5 << 20)
    assert read(client, bucket, "stream") == data


def test_files_go_up_and_come_back(client, bucket, tmp_path):
    there, back = tmp_path / "there", tmp_path / "back"
    there.write_bytes(body(7_000_000))
    client.fput_object(bucket, "file", str(there), part_size=5 << 20)
    client.fget_object(bucket, "file", str(back))
    assert filecmp.cmp(there, back, shallow=False)


def test_objects_are_listed_recursively_or_by_folder_and_removed_at_once(client, bucket):
    names = sorted(f"{top}/{number}" for top in ("a", "b", "ü ö") for number in range(4)) + ["z"]
    for name in names:
        put(client, bucket, name, b"x")
    listed = list(client.list_objects(bucket, recursive=True))
    assert sorted(one.object_name for one in listed) == sorted(names) and {one.size for one in listed} == {1}
    assert sorted(one.object_name for one in client.list_objects(bucket)) == ["a/", "b/", "z", "ü ö/"]
    assert [one.object_name for one in client.list_objects(bucket, prefix="a/", start_after="a/1")] == ["a/2", "a/3"]
    assert not list(client.remove_objects(bucket, [DeleteObject(name) for name in names]))
    assert not list(client.list_objects(bucket, recursive=True))


def test_copies_and_compositions(client, bucket):
    first, second = body(6 << 20, 1), body(5_500_000, 2)
    put(client, bucket, "first", first, metadata={"k": "1"})
    put(client, bucket, "second", second)
    client.copy_object(bucket, "copy", CopySource(bucket, "first"))
    assert client.stat_object(bucket, "copy").metadata["x-amz-meta-k"] == "1"
    client.copy_object(bucket, "copy", CopySource(bucket, "first"), metadata={"k": "2"}, metadata_directive=REPLACE)
    assert client.stat_object(bucket, "copy").metadata["x-amz-meta-k"] == "2"
    sources = [ComposeSource(bucket, "first"), ComposeSource(bucket, "second", offset=100, length=5_300_000)]
    client.compose_object(bucket, "both", sources)
    assert read(client, bucket, "both") == first + second[100:5_300_100]
    etag = client.stat_object(bucket, "first").etag
    refused = CopySource(bucket, "first", not_match_etag=etag)
    assert code(client.copy_object, bucket, "c", refused) == "PreconditionFailed"


def test_presigned_urls(client, bucket):
    minute = datetime.timedelta(minutes=1)
    assert requests.put(client.presigned_put_object(bucket, "by url", expires=minute), data=b"sent").ok
    url = client.presigned_get_object(bucket, "by url", expires=minute)
    assert requests.get(url).content == b"sent"
    shown = client.presigned_get_object(bucket, "by url", response_headers={"response-content-type": "a/b"})
    assert requests.get(shown).headers["content-type"] == "a/b"
    assert requests.get(url.replace("X-Amz-Expires=60", "X-Amz-Expires=600")).status_code == 403


def test_tags_of_objects_and_buckets(client, bucket):
    def tags(**pairs):
        made = Tags.new_object_tags()
        made.update(pairs)
        return made

    put(client, bucket, "o", b"x", tags=tags(a="1"))
    before = client.stat_object(bucket, "o").last_modified
    assert client.get_object_tags(bucket, "o") == {"a": "1"}
    client.set_object_tags(bucket, "o", tags(b="2 + 3", c=""))
    assert client.get_object_tags(bucket, "o") == {"b": "2 + 3", "c": ""}
    stat = client.stat_object(bucket, "o")
    assert stat.metadata["x-amz-tagging-count"] == "2" and stat.last_modified == before
    client.delete_object_tags(bucket, "o")
    assert not client.get_object_tags(bucket, "o")
    assert not client.get_bucket_tags(bucket)
    owner = Tags.new_bucket_tags()
    owner["owner"] = "me"
    client.set_bucket_tags(bucket, owner)
    assert client.get_bucket_tags(bucket) == {"owner": "me"}
    client.delete_bucket_tags(bucket)
    assert not client.get_bucket_tags(bucket)


def test_missing_things_have_their_codes(client, bucket):
    assert code(client.stat_object, bucket, "none") == "NoSuchKey"
    assert code(client.get_object, bucket, "none") == "NoSuchKey"
    assert code(client.get_bucket_policy, bucket) == "NoSuchBucketPolicy"
    assert client.get_bucket_encryption(bucket) is None
    assert client.get_bucket_lifecycle(bucket) is None
    assert code(client.get_bucket_replication, "minio-none") == "NoSuchBucket"


def signed(store, method, path, headers=()):
    signer = Signer(store.endpoints["s3"])
    return signer.send(method, path, signer.headers(method, path, UNSIGNED, headers))


def allow_everyone(s3, bucket, resources):
    """`resources` maps each action to the part of its ARN after the bucket."""
    statements = [
        {"Effect": "Allow", "Principal": "*", "Action": f"s3:{action}", "Resource": f"arn:aws:s3:::{bucket}{rest}"}
        for action, rest in resources.items()
    ]
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": statements}))


def test_health_routes_need_no_credentials(store):
    url = store.endpoints["s3"]["url"] + "/minio/health/"
    for name in "live", "ready", "cluster", "cluster/read", "cluster?maintenance=false":
        for method in "GET", "HEAD":
            response = requests.request(method, url + name)
            assert (response.status_code, response.text) == (200, ""), (method, name)
    assert requests.get(url + "cluster?maintenance=true").status_code == 412
    assert requests.get(url + "other").status_code == requests.put(url + "live").status_code == 403


def test_a_bucket_named_minio_keeps_its_keys(client, s3, store, bucket):
    url, names = store.endpoints["s3"]["url"], ("health/live", "admin/v3/info")
    assert signed(store, "GET", "/minio/admin/v3/info").code == "NotImplemented"
    client.make_bucket("minio")
    for name in names:
        assert code(client.get_object, "minio", name) == "NoSuchKey"
        assert requests.get(client.presigned_get_object("minio", name)).status_code == 404
        put(client, "minio", name, b"mine")
        assert read(client, "minio", name) == b"mine"
    assert signed(store, "PUT", "/minio/admin/v3/info", {"user-agent": "madmin-go/3.0.70"}).code == "NotImplemented"
    private = requests.get(f"{url}/minio/health/live")
    assert (private.status_code, private.text) == (200, "")
    assert requests.get(f"{url}/minio/health/live", headers={"Host": f"{bucket}.localhost"}).status_code == 403
    allow_everyone(s3, "minio", {"GetObject": "/*"})
    assert requests.get(f"{url}/minio/health/ready").status_code == 200
    for name in names:
        assert requests.get(f"{url}/minio/{name}").text == "mine"
        client.remove_object("minio", name)
    client.remove_bucket("minio")


def test_extensions_that_would_change_the_result_are_refused(client, store, bucket):
    put(client, bucket, "k", b"kept")
    archive = [SnowballObject("inner", data=io.BytesIO(b"x"), length=1)]
    assert code(client.upload_snowball_objects, bucket, archive) == "NotImplemented"
    for method, suffix, headers in [
        ("GET", "?events=s3%3AObjectCreated%3A%2A", {}),
        ("GET", "?replication-metrics=2", {}),
        ("GET", "/k?lambdaArn=redact", {}),
        ("GET", "/k", {"x-minio-extract": "true"}),
        ("PUT", "/k", {"x-minio-source-mtime": "2020-01-01T00:00:00Z"}),
        ("DELETE", "/k", {"x-minio-force-delete": "true"}),
    ]:
        assert signed(store, method, f"/{bucket}{suffix}", headers).code == "NotImplemented", (suffix, headers)
    assert signed(store, "DELETE", f"/{bucket}", {"x-minio-force-delete": "true"}).code == "BucketNotEmpty"
    assert [(listed.object_name, listed.size) for listed in client.list_objects(bucket)] == [("k", 4)]


def test_reduced_redundancy_means_the_class_of_the_bucket(s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", StorageClass="REDUCED_REDUNDANCY")
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/k", StorageClass="REDUCED_REDUNDANCY")
    s3.create_multipart_upload(Bucket=bucket, Key="parts", StorageClass="REDUCED_REDUNDANCY")
    assert [listed["StorageClass"] for listed in s3.list_objects_v2(Bucket=bucket)["Contents"]] == ["STANDARD"] * 2


def put_marked(s3, bucket, key, mark):
    s3.put_object(Bucket=bucket, Key=key, Metadata={"my-mark": mark, "not&xml": "x"}, Tagging=f"mark={mark}")


def marks(listing, element="Contents"):
    entries = ElementTree.fromstring(listing).findall("{*}" + element)
    return [(each.findtext("{*}UserMetadata/{*}X-Amz-Meta-My-Mark"), each.findtext("{*}UserTags")) for each in entries]


def test_a_listing_has_metadata_and_tags_on_request(s3, store, bucket):
    keys = [str(number) for number in range(10, 30)]
    for key in ["0/below", *keys]:
        put_marked(s3, bucket, key, key)
    path, expected = f"/{bucket}?delimiter=%2F&", [(key, f"mark={key}") for key in keys]
    assert marks(signed(store, "GET", path + "list-type=2").body) == [(None, None)] * len(keys)
    assert marks(signed(store, "GET", path + "list-type=2&metadata=true").body) == expected
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    put_marked(s3, bucket, "10", "new")
    s3.delete_object(Bucket=bucket, Key="10")
    versions = signed(store, "GET", path + "versions&metadata=true").body
    assert marks(versions, "Version") == [("new", "mark=new"), *expected]


def test_a_listing_has_only_the_metadata_that_the_caller_may_read(s3, store, bucket):
    for key in "abc":
        put_marked(s3, bucket, key, key)
    allow_everyone(s3, bucket, {"ListBucket": "", "GetObject": "/a", "GetObjectTagging": "/b"})
    listing = requests.get(f"{store.endpoints['s3']['url']}/{bucket}?list-type=2&metadata=true").content
    assert marks(listing) == [("a", None), (None, "mark=b"), (None, None)]
    link = s3.generate_presigned_url("list_objects", {"Bucket": bucket}) + "&list-type=2"
    assert "AWSAccessKeyId" in link and requests.get(link).ok
    assert requests.get(link + "&metadata=true").status_code == 403
