"""Every way to create, replace or remove an object, as functions of a scene and a key that return the HTTP status."""

import hashlib
import hmac
import io
import json
import tarfile
import time

import requests
from botocore.exceptions import ClientError

OLD, NEW = b"old content", b"new content"
URL_KEY = "key of temporary URLs"
STATES = {
    "never": {},
    "enabled": {"X-Versions-Enabled": "true"},
    "suspended": {"X-Versions-Enabled": "false"},
    "stack": {"X-Versions-Location": "{archive}"},
    "history": {"X-History-Location": "{archive}"},
}


def make_sources(site, headers):
    """A bucket of objects to copy, link to and use as segments."""
    name = site.bucket()
    site.swift("owner", "POST", name, {"X-Container-Read": ".r:*,.rlistings"}).raise_for_status()
    for target, own, data in [
        ("plain", {}, NEW),
        ("link", {"X-Symlink-Target": f"{name}/plain"}, b""),
        ("manifest?multipart-manifest=put", {}, json.dumps([{"path": f"/{name}/plain"}])),
    ]:
        site.swift("owner", "PUT", f"{name}/{target}", headers | own, data=data).raise_for_status()
    return name


class Scene:
    """A bucket whose keys got the content OLD before it entered a versioning state."""

    def __init__(self, site, sources, state, keys):
        self.site, self.sources, self.role, self.headers = site, sources, "owner", {}
        self.bucket = site.bucket()
        self.archive = site.bucket() if state in ("stack", "history") else None
        for key in keys:
            self.swift("PUT", key, data=OLD).raise_for_status()
        if state == "suspended":
            self.configure(STATES["enabled"])
        versioning = {name: value.format(archive=self.archive) for name, value in STATES[state].items()}
        self.configure(versioning | {"X-Container-Meta-Temp-URL-Key": URL_KEY})

    def configure(self, headers):
        self.site.swift("owner", "POST", self.bucket, headers).raise_for_status()

    def swift(self, method, target, headers=None, **options):
        return self.site.swift(self.role, method, f"{self.bucket}/{target}", self.headers | (headers or {}), **options)

    def s3(self, operation, **arguments):
        """The response to an S3 request, even if it is an error."""
        client = getattr(self.site, self.role)

        def add_headers(request, **_):
            for name, value in self.headers.items():
                request.headers[name] = value

        client.meta.events.register("before-sign.s3", add_headers)
        try:
            return getattr(client, operation)(Bucket=self.bucket, **arguments)
        except ClientError as error:
            return error.response
        finally:
            client.meta.events.unregister("before-sign.s3", add_headers)

    def temporary_url(self, method, key):
        path, expires = f"/v1/AUTH_one/{self.bucket}/{key}", int(time.time()) + 600
        signature = sign(method, expires, path)
        return f"{self.site.url}{path}?temp_url_sig={signature}&temp_url_expires={expires}"

    def versions(self, bucket=None):
        return self.site.owner.list_object_versions(Bucket=bucket or self.bucket).get("Versions", [])

    def current(self):
        """The keys that have an object, and whether that is still OLD."""
        listed = self.site.owner.list_objects_v2(Bucket=self.bucket).get("Contents", [])
        return {entry["Key"]: is_old(entry) for entry in listed}

    def kept(self):
        """The keys whose content OLD still exists, as any version or in the archive."""
        archived = self.versions(self.archive) if self.archive else []
        copies = {entry["Key"][3:].split("/")[0] for entry in archived if is_old(entry)}
        return copies | {entry["Key"] for entry in self.versions() if is_old(entry)}


def is_old(entry):
    return entry["ETag"].strip('"') == hashlib.md5(OLD).hexdigest()


def sign(*lines):
    return hmac.new(URL_KEY.encode(), "\n".join(map(str, lines)).encode(), "sha256").hexdigest()


def status(response):
    return response["ResponseMetadata"]["HTTPStatusCode"]


def bulk_status(response):
    """The status of the first item that failed, or else of the whole request."""
    if not response.ok:
        return response.status_code
    report = response.json()
    return int((report["Errors"][0][1] if report["Errors"] else report["Response Status"])[:3])


def s3_form(scene, key):
    conditions = [{name: value} for name, value in scene.headers.items()]
    client = getattr(scene.site, scene.role)
    form = client.generate_presigned_post(scene.bucket, key, dict(scene.headers), conditions)
    return requests.post(form["url"], data=form["fields"], files={"file": NEW}).status_code


def s3_multipart(scene, key):
    begun = scene.s3("create_multipart_upload", Key=key)
    if "Error" in begun:
        return status(begun)
    upload = {"Key": key, "UploadId": begun["UploadId"]}
    part = scene.s3("upload_part", PartNumber=1, Body=NEW, **upload)
    if "Error" in part:
        return status(part)
    parts = {"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]}
    return status(scene.s3("complete_multipart_upload", MultipartUpload=parts, **upload))


def swift_copy(source):
    def copy(scene, key):
        headers = scene.headers | {"Destination": f"{scene.bucket}/{key}"}
        return scene.site.swift(scene.role, "COPY", f"{scene.sources}/{source}", headers).status_code

    return copy


def swift_put(header=None, query="", data=lambda scene: NEW):
    """`header` names the plain source object."""

    def put(scene, key):
        headers = {header: f"{scene.sources}/plain"} if header else {}
        return scene.swift("PUT", key + query, headers, data=b"" if header else data(scene)).status_code

    return put


def swift_extract(scene, key):
    packed, member = io.BytesIO(), tarfile.TarInfo(key)
    member.size = len(NEW)
    with tarfile.open(fileobj=packed, mode="w") as archive:
        archive.addfile(member, io.BytesIO(NEW))
    accept = {"Accept": "application/json"}
    return bulk_status(scene.swift("PUT", "?extract-archive=tar", accept, data=packed.getvalue()))


def swift_form(scene, key):
    path, expires = f"/v1/AUTH_one/{scene.bucket}/", int(time.time()) + 600
    fields = {"max_file_size": 99, "max_file_count": 1, "expires": expires, "signature": sign(path, "", 99, 1, expires)}
    fields |= {name.lower().replace("-", "_"): value for name, value in scene.headers.items()}
    return requests.post(scene.site.url + path, data=fields, files={"file": (key, NEW)}).status_code


def swift_temporary_url(method, data=None):
    return lambda scene, key: requests.request(
        method, scene.temporary_url(method, key), headers=scene.headers, data=data).status_code


def s3_batch(scene, key, **version):
    response = scene.s3("delete_objects", Delete={"Objects": [{"Key": key, **version}]})
    return {"AccessDenied": 403}[response["Errors"][0]["Code"]] if "Errors" in response else status(response)


def swift_bulk(scene, key):
    accept = {"Accept": "application/json"}
    return bulk_status(scene.site.swift(scene.role, "POST", "?bulk-delete", accept, data=f"{scene.bucket}/{key}"))


COPIES = {
    "s3-copy": lambda scene, key: status(scene.s3("copy_object", Key=key, CopySource=f"{scene.sources}/plain")),
    "swift-copy": swift_copy("plain"),
    "swift-copy-from": swift_put("X-Copy-From"),
    "swift-copy-manifest": swift_copy("manifest?multipart-manifest=get"),
    "swift-copy-symlink": swift_copy("link?symlink=get"),
}
WRITES = COPIES | {
    "s3-put": lambda scene, key: status(scene.s3("put_object", Key=key, Body=NEW)),
    "s3-form": s3_form,
    "s3-multipart": s3_multipart,
    "swift-put": swift_put(),
    "swift-chunked": swift_put(data=lambda scene: iter([NEW])),
    "swift-static-manifest": swift_put(
        query="?multipart-manifest=put", data=lambda scene: json.dumps([{"path": f"/{scene.sources}/plain"}])),
    "swift-dynamic-manifest": swift_put("X-Object-Manifest"),
    "swift-symlink": swift_put("X-Symlink-Target"),
    "swift-extract": swift_extract,
    "swift-form": swift_form,
    "swift-temporary-url": swift_temporary_url("PUT", NEW),
}
DELETES = {
    "s3-delete": lambda scene, key: status(scene.s3("delete_object", Key=key)),
    "s3-if-match": lambda scene, key: status(scene.s3("delete_object", Key=key, IfMatch="*")),
    "s3-if-size": lambda scene, key: status(scene.s3("delete_object", Key=key, IfMatchSize=len(OLD))),
    "s3-batch": s3_batch,
    "swift-delete": lambda scene, key: scene.swift("DELETE", key).status_code,
    "swift-bulk": swift_bulk,
    "swift-temporary-url": swift_temporary_url("DELETE"),
}
#: These take a version ID too.
VERSION_DELETES = {
    "s3-delete": lambda scene, key, version: status(scene.s3("delete_object", Key=key, VersionId=version)),
    "s3-batch": lambda scene, key, version: s3_batch(scene, key, VersionId=version),
    "swift-delete": lambda scene, key, version: scene.swift("DELETE", f"{key}?version-id={version}").status_code,
}
