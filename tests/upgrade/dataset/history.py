"""Keys in every state that versioning can leave them in, written through S3 and Swift."""

from typing import Any

from harness.client import Client

from . import KIB, content

#: The steps that built each key. `write` stores a version, `mark` deletes the key, `remove` deletes the newest
#: version, and `restore` makes the oldest one current through Swift. Each column is a phase of the bucket.
KEYS = {
    #                   never versioned, enabled, suspended, enabled again
    "null-only": ("write", "", "", ""),
    "null-first": ("write", "write", "", "write"),
    "null-marked": ("write", "mark", "", ""),
    "null-middle": ("", "write", "write", "write"),
    "null-last": ("", "write write", "write", ""),
    "suspended-delete": ("", "write", "mark", ""),
    "marked": ("", "write mark write mark", "", ""),
    "marked-between": ("", "write mark", "", "write"),
    "lone-marker": ("", "mark", "", ""),
    "stepped-back": ("", "write write write remove", "", ""),
    "restored": ("", "write write write restore", "", ""),
    "restored-then-written": ("", "write write restore write", "", ""),
    "multipart": ("", "write upload", "", ""),
    "large": ("", "write write", "", ""),
}
#: The versioning state of each phase.
PHASES = (None, "Enabled", "Suspended", "Enabled")
#: All have the same keys. Tests only read the first, and the last is left suspended.
BUCKETS = ("history", "history-changed", "history-suspended")
PENDING_KEY, PENDING_PART = "null-first", b"uploaded before the upgrade"
TAGS = [{"Key": "stage", "Value": "draft"}]
#: Containers with Swift's legacy versioning, and the header that enables it.
LEGACY = {"legacy-stack": "X-Versions-Location", "legacy-history": "X-History-Location"}


def body(key: str, label: str) -> bytes:
    return content(f"{key} {label}", 260 * KIB if key == "large" else 40)


def populate(client: Client) -> dict[str, Any]:
    for container, header in LEGACY.items():
        client.swift("PUT", f"/{container}-archive")
        client.swift("PUT", f"/{container}", headers={header: f"{container}-archive"})
        for text in ("first", "second"):
            client.swift("PUT", f"/{container}/note", data=text)
    records = {bucket: _bucket(client, bucket) for bucket in BUCKETS}
    client.s3.put_bucket_versioning(Bucket=BUCKETS[-1], VersioningConfiguration={"Status": "Suspended"})
    return records


def versions(s3: Any, bucket: str, key: str) -> dict[str, Any]:
    """The IDs of a key's versions and delete markers in listing order, and the ID of the latest."""
    page = s3.list_object_versions(Bucket=bucket, Prefix=key)
    stored, markers = ([it for it in page.get(kind, []) if it["Key"] == key] for kind in ("Versions", "DeleteMarkers"))
    return {
        "versions": [entry["VersionId"] for entry in stored],
        "markers": [entry["VersionId"] for entry in markers],
        "latest": [entry["VersionId"] for entry in stored + markers if entry["IsLatest"]],
    }


def _bucket(client: Client, bucket: str) -> dict[str, Any]:
    s3 = client.s3
    s3.create_bucket(Bucket=bucket)
    # For each key: the label of each version's content by version ID, oldest first. A delete marker has none.
    written: dict[str, dict[str, str | None]] = {key: {} for key in KEYS}
    for phase, status in enumerate(PHASES):
        if status:
            s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": status})
        for key, phases in KEYS.items():
            for number, step in enumerate(phases[phase].split()):
                _step(client, {"Bucket": bucket, "Key": key}, step, f"{phase}.{number}", written[key])
    tagged = {"Bucket": bucket, "Key": "marked", "VersionId": next(iter(written["marked"]))}
    s3.put_object_tagging(**tagged, Tagging={"TagSet": TAGS})
    return {
        "keys": {key: {"written": written[key], "listed": versions(s3, bucket, key)} for key in KEYS},
        "tagged": tagged,
        "pending": start_upload(s3, PENDING_PART, Bucket=bucket, Key=PENDING_KEY),
    }


def _step(client: Client, name: dict[str, str], step: str, label: str, written: dict[str, str | None]) -> None:
    s3, data = client.s3, body(name["Key"], label)
    match step:
        case "write":
            written[s3.put_object(**name, Body=data).get("VersionId", "null")] = label
        case "upload":
            written[s3.complete_multipart_upload(**start_upload(s3, data, **name))["VersionId"]] = label
        case "mark":
            written[s3.delete_object(**name).get("VersionId", "null")] = None
        case "remove":
            s3.delete_object(**name, VersionId=written.popitem()[0])
        case "restore":
            client.swift("PUT", "/{Bucket}/{Key}".format_map(name), params={"version-id": next(iter(written))})
        case _:
            raise ValueError(f"unknown step {step}")


def start_upload(s3: Any, part: bytes, **options: Any) -> dict[str, Any]:
    """Uploads one part, and returns the arguments that complete the upload."""
    upload_id = s3.create_multipart_upload(**options)["UploadId"]
    upload = {"Bucket": options["Bucket"], "Key": options["Key"], "UploadId": upload_id}
    etag = s3.upload_part(**upload, PartNumber=1, Body=part)["ETag"]
    return {**upload, "MultipartUpload": {"Parts": [{"PartNumber": 1, "ETag": etag}]}}
