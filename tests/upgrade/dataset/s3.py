"""Buckets, objects, versions and multipart uploads."""

from typing import Any

from harness.client import Client

from . import KIB, MIB, content

#: Objects up to 256 KiB are stored with their metadata. Larger ones are stored as blocks of 4 MiB.
SIZES = {
    "one-byte": 1,
    "largest-inline": 256 * KIB,
    "smallest-block": 256 * KIB + 1,
    "three-blocks": 8 * MIB + 13,
    "replaced": 270 * KIB,
    "path/naïve 熊 &+%?": 77,
    "zero-bytes": 0,
}
OBJECTS = {key: content(key, size) for key, size in SIZES.items()}
ATTRIBUTES = {
    "CacheControl": "no-store",
    "ContentDisposition": 'inline; filename="report.csv"',
    "ContentType": "text/csv",
    "Metadata": {"author": "writer"},
}
TAGS = {"cost centre": "42", "retain": "yes"}
PARTS = [content("part 1", 5 * MIB), content("part 2", 9 * KIB)]
#: Successive contents of one key. The first predates versioning.
VERSIONS = {
    "unversioned": content("unversioned", 260 * KIB),
    "older": b"older",
    "removed": b"removed",
    "latest": content("latest", 280 * KIB),
}


def populate(client: Client) -> dict[str, Any]:
    return {
        "listing": _objects(client.s3),
        "checksum": _attributes(client.s3),
        "multipart": _multipart(client.s3),
        "versions": _versions(client.s3),
    }


def listing(s3: Any, bucket: str) -> dict[str, str]:
    """Maps each key to its size, ETag and modification time, in listing order."""
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket=bucket, MaxKeys=40)
    entries = (entry for page in pages for entry in page["Contents"])
    return {entry["Key"]: "{Size} {ETag} {LastModified}".format_map(entry) for entry in entries}


def _objects(s3: Any) -> dict[str, str]:
    s3.create_bucket(Bucket="deleted")
    s3.delete_bucket(Bucket="deleted")
    s3.create_bucket(Bucket="objects")
    s3.put_object(Bucket="objects", Key="replaced", Body=content("stale", 300 * KIB))
    s3.put_object(Bucket="objects", Key="deleted", Body=content("stale", 300 * KIB))
    s3.delete_object(Bucket="objects", Key="deleted")
    for key, body in OBJECTS.items():
        if body:
            s3.put_object(Bucket="objects", Key=key, Body=body)
        else:
            s3.put_object(Bucket="objects", Key=key)
    return listing(s3, "objects")


def _attributes(s3: Any) -> str:
    tagging = {"TagSet": [{"Key": key, "Value": value} for key, value in TAGS.items()]}
    s3.create_bucket(Bucket="public", ACL="public-read")
    s3.put_bucket_tagging(Bucket="public", Tagging=tagging)
    s3.copy_object(Bucket="public", Key="copy", CopySource="objects/smallest-block")
    response = s3.put_object(Bucket="public", Key="report", Body=b"a,b", ChecksumAlgorithm="SHA256", **ATTRIBUTES)
    s3.put_object_tagging(Bucket="public", Key="report", Tagging=tagging)
    return str(response["ChecksumSHA256"])


def _multipart(s3: Any) -> dict[str, Any]:
    s3.create_bucket(Bucket="multipart")
    completed = s3.complete_multipart_upload(**_upload_parts(s3, "complete"))
    return {"etag": completed["ETag"], "pending": _upload_parts(s3, "pending")}


def _upload_parts(s3: Any, key: str) -> dict[str, Any]:
    """Returns the arguments that complete the upload."""
    upload_id = s3.create_multipart_upload(Bucket="multipart", Key=key, **ATTRIBUTES)["UploadId"]
    upload = {"Bucket": "multipart", "Key": key, "UploadId": upload_id}
    parts = []
    for number, body in enumerate(PARTS, start=1):
        response = s3.upload_part(**upload, PartNumber=number, Body=body)
        parts.append({"PartNumber": number, "ETag": response["ETag"]})
    return {**upload, "MultipartUpload": {"Parts": parts}}


def _versions(s3: Any) -> dict[str, str]:
    s3.create_bucket(Bucket="versioned")
    s3.put_object(Bucket="versioned", Key="document", Body=VERSIONS["unversioned"])
    s3.put_bucket_versioning(Bucket="versioned", VersioningConfiguration={"Status": "Enabled"})
    ids = {"unversioned": "null"}
    for name in ("older", "removed", "latest"):
        ids[name] = s3.put_object(Bucket="versioned", Key="document", Body=VERSIONS[name])["VersionId"]
    s3.delete_object(Bucket="versioned", Key="document", VersionId=ids["removed"])
    ids["withdrawn"] = s3.put_object(Bucket="versioned", Key="withdrawn", Body=b"withdrawn")["VersionId"]
    ids["delete_marker"] = s3.delete_object(Bucket="versioned", Key="withdrawn")["VersionId"]
    return ids
