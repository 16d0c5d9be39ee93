"""A bucket with known contents, and requests for it that are serialized from botocore's S3 model."""

import itertools
import re
import urllib.parse

import botocore.serialize
import botocore.session
from signing import UNSIGNED, Signer

MODEL = botocore.session.get_session().get_service_model("s3")
SERIALIZER = botocore.serialize.create_serializer("rest-xml", include_validation=False)
NUMBERS = itertools.count()
VOLATILE = re.compile(
    r"(?m)^(date|last-modified|x-amz-request-id|x-amz-id-2|x-trans-id|x-openstack-request-id|x-amz-.*version-id): .*"
    r"|<(LastModified|Initiated|CreationDate|RequestId|HostId|\w*VersionId|\w*UploadId\w*)>[^<]*"
)


def encode(parameters):
    return urllib.parse.urlencode(parameters, quote_via=urllib.parse.quote, safe="")


def text_of(response):
    headers = "".join(f"{name.lower()}: {value}\n" for name, value in sorted(response.headers.items()))
    return f"status {response.status}\n{headers}{response.body.decode()}\n"


def element(response, name):
    return re.search(f"<{name}>(.*?)</{name}>", response.body.decode())[1].replace("&quot;", '"')


class Scene:
    """A versioned bucket with two versions of `k`, the multipart object `dir/other`, and an upload of `k`."""

    def __init__(self, endpoint):
        self.endpoint = endpoint
        self.bucket = f"model-{next(NUMBERS):04}"
        self.empty_bucket, self.new_bucket = f"{self.bucket}-empty", f"{self.bucket}-new"
        self.create("PUT", "", b"<CreateBucketConfiguration><Tags><Tag><Key>bucket-tag</Key></Tag></Tags>"
                               b"</CreateBucketConfiguration>")
        self.create("PUT", "-empty")
        self.create("PUT", "?ownershipControls", b"<OwnershipControls><Rule><ObjectOwnership>ObjectWriter"
                                                 b"</ObjectOwnership></Rule></OwnershipControls>")
        self.create("PUT", "?publicAccessBlock", b"<PublicAccessBlockConfiguration/>")
        self.create("PUT", "?versioning", b"<VersioningConfiguration><Status>Enabled</Status>"
                                          b"</VersioningConfiguration>")
        self.create("PUT", "?encryption", b"<ServerSideEncryptionConfiguration><Rule><BlockedEncryptionTypes>"
                                          b"<EncryptionType>NONE</EncryptionType></BlockedEncryptionTypes></Rule>"
                                          b"</ServerSideEncryptionConfiguration>")
        self.old_version = self.create("PUT", "/k", b"old", {"x-amz-tagging": "old-tag="}).headers["x-amz-version-id"]
        headers = {"x-amz-tagging": "current-tag=", "x-amz-meta-current": "1", "x-amz-checksum-algorithm": "CRC32"}
        current = self.create("PUT", "/k", b"current content", headers)
        self.version, self.etag = current.headers["x-amz-version-id"], current.headers["etag"]
        self.complete("dir/other", element(self.create("POST", "/dir/other?uploads"), "UploadId"), b"other content")
        self.upload = element(self.create("POST", "/k?uploads"), "UploadId")
        self.part_etag = self.create("PUT", f"/k?partNumber=1&uploadId={self.upload}", b"first part").headers["etag"]
        self.owner = element(self.create("GET", "?acl"), "ID")
        self.initial = self.state()

    def request(self, method, suffix, body=b"", headers=()):
        path = f"/{self.bucket}{suffix}"
        return self.signer.send(method, path, self.signer.headers(method, path, UNSIGNED, headers), body)

    def create(self, *arguments):
        response = self.request(*arguments)
        assert response.status == 200, response
        return response

    def complete(self, key, upload, part):
        """Uploads one part and completes the upload."""
        etag = self.create("PUT", f"/{key}?partNumber=1&uploadId={upload}", part).headers["etag"]
        parts = f"<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>"
        body = f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>".encode()
        self.create("POST", f"/{key}?uploadId={upload}", body)

    def state(self):
        """Everything that a request could have changed, as text that is equal for equal scenes."""
        reads = ["/k", "/k?tagging", "?versions", "?uploads", f"/k?uploadId={self.upload}", "?acl", "?tagging",
                 "?versioning", "-empty?location", "-new?acl", "-new?tagging"]
        reads += ["/k?acl", "?ownershipControls", "?publicAccessBlock", "-new?ownershipControls"]
        reads.append("?encryption")
        reads.append("-new?object-lock")
        responses = [self.request("GET", suffix, headers={"x-amz-checksum-mode": "ENABLED"}) for suffix in reads]
        return self.normalize("".join(map(text_of, responses)))

    def normalize(self, text):
        return VOLATILE.sub("", text).replace(self.bucket, "BUCKET")

    @property
    def signer(self):
        """A new one each time, because a scene can outlive the time that a signer signs with."""
        return Signer(self.endpoint)

    def call(self, operation, arguments, presigned=False):
        """Sends an operation. A presigned request carries its x-amz-* headers in the query."""
        request = SERIALIZER.serialize_to_request(arguments, MODEL.operation_model(operation))
        headers = {name.lower(): str(value) for name, value in request["headers"].items()}
        query = dict(request["query_string"])
        if presigned:
            query |= {name: headers.pop(name) for name in list(headers) if name.startswith("x-amz-")}
        method, path = request["method"], request["url_path"]
        if query:
            path += ("&" if "?" in path else "?") + encode(query)
        if presigned:
            path = self.signer.presign(path, 600, method)
        else:
            headers = self.signer.headers(method, path, UNSIGNED, headers)
        return self.signer.send(method, path, headers, request["body"])
