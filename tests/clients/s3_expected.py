"""What each S3 operation and input member must do. Anything that is not listed here must be refused."""

import base64
import dataclasses
import datetime

PAST, FUTURE = datetime.datetime(2001, 1, 1), datetime.datetime(2101, 1, 1)


@dataclasses.dataclass
class Expected:
    """The effect of setting a member to `value`, which may be a function of the scene. By default there is none."""

    value: object = None
    # The request fails with this status or error code, and changes nothing.
    fails: object = None
    # Text that appears in, or disappears from, the response or the bucket's state.
    shows: str = None
    hides: str = None
    # Other members that the request needs. None removes a member.
    also: dict = dataclasses.field(default_factory=dict)


def wrong_digest(length):
    return Expected(base64.b64encode(b"x" * length).decode(), fails="BadDigest")


def tagging(_):
    return {"Tagging": {"TagSet": [{"Key": "new-tag", "Value": "1"}]}}


def private(scene):
    grant = {"Grantee": {"Type": "CanonicalUser", "ID": scene.owner}, "Permission": "FULL_CONTROL"}
    return {"AccessControlPolicy": {"Owner": {"ID": scene.owner}, "Grants": [grant]}}


def upload(scene):
    return {"UploadId": scene.upload}


def source(scene):
    return {"CopySource": f"{scene.bucket}/dir/other"}


# For each supported operation: its arguments besides Bucket and Key, and the effect of that request.
OPERATIONS = {
    "AbortMultipartUpload": Expected(upload, hides="<Upload>"),
    "CompleteMultipartUpload": Expected(
        lambda scene: upload(scene) | {"MultipartUpload": {"Parts": [{"PartNumber": 1, "ETag": scene.part_etag}]}},
        shows="\nfirst part\n"),
    "CopyObject": Expected(source, shows="\nother content\n"),
    "CreateBucket": Expected(lambda scene: {"Bucket": scene.new_bucket}, shows="NoSuchTagSet"),
    "CreateMultipartUpload": Expected({}, shows="\nnew content\n"),
    "DeleteBucket": Expected(lambda scene: {"Bucket": scene.empty_bucket}, hides="<LocationConstraint"),
    "DeleteBucketEncryption": Expected({}, hides="<EncryptionType>NONE<"),
    "DeleteBucketOwnershipControls": Expected({}, hides="ObjectWriter"),
    "DeleteBucketTagging": Expected({}, hides="bucket-tag"),
    "DeleteObject": Expected({}, shows="<DeleteMarker>"),
    "DeleteObjectTagging": Expected({}, hides="current-tag"),
    "DeleteObjects": Expected({"Delete": {"Objects": [{"Key": "k"}]}}, hides="current content"),
    "DeletePublicAccessBlock": Expected({}, hides="<BlockPublicAcls>"),
    "GetBucketAcl": Expected({}, shows="FULL_CONTROL"),
    "GetBucketEncryption": Expected({}, shows="<EncryptionType>NONE<"),
    "GetBucketLocation": Expected({}, shows="<LocationConstraint"),
    "GetBucketOwnershipControls": Expected({}, shows="ObjectWriter"),
    "GetBucketTagging": Expected({}, shows="bucket-tag"),
    "GetBucketVersioning": Expected({}, shows="Enabled"),
    "GetObject": Expected({}, shows="current content"),
    "GetObjectAcl": Expected({}, shows="FULL_CONTROL"),
    "GetObjectAttributes": Expected({"ObjectAttributes": ["ObjectSize", "ObjectParts"]}, shows="<ObjectSize>15<"),
    "GetObjectTagging": Expected({}, shows="current-tag"),
    "GetPublicAccessBlock": Expected({}, shows="<BlockPublicAcls>false"),
    "HeadBucket": Expected({}, shows="x-amz-bucket-region"),
    "HeadObject": Expected({}, shows="content-length: 15"),
    "ListBuckets": Expected(lambda scene: {"Prefix": scene.bucket}, shows="<Name>BUCKET-empty<"),
    "ListMultipartUploads": Expected({}, shows="<Upload>"),
    "ListObjectVersions": Expected({}, shows="<Size>3<"),
    "ListObjects": Expected({}, shows="<Marker>"),
    "ListObjectsV2": Expected({}, shows="<KeyCount>2<"),
    "ListParts": Expected(upload, shows="<Size>10<"),
    "PutBucketAcl": Expected(private),
    "PutBucketEncryption": Expected({"ServerSideEncryptionConfiguration": {"Rules": [
        {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "aws:kms"}}]}}, shows="<SSEAlgorithm>aws:kms<"),
    "PutBucketOwnershipControls": Expected(
        {"OwnershipControls": {"Rules": [{"ObjectOwnership": "BucketOwnerEnforced"}]}}, shows="BucketOwnerEnforced"),
    "PutBucketNotificationConfiguration": Expected({"NotificationConfiguration": {}}),
    "PutBucketTagging": Expected(tagging, shows="new-tag"),
    "PutBucketVersioning": Expected({"VersioningConfiguration": {"Status": "Suspended"}}, shows="Suspended"),
    "PutObject": Expected({"Body": b"new content"}, shows="\nnew content\n"),
    "PutObjectAcl": Expected(private),
    "PutObjectTagging": Expected(tagging, shows="new-tag"),
    "PutPublicAccessBlock": Expected({"PublicAccessBlockConfiguration": {"BlockPublicPolicy": False}}),
    "UploadPart": Expected(lambda scene: upload(scene) | {"PartNumber": 2, "Body": b"new content"}, shows="<Size>11<"),
    "UploadPartCopy": Expected(lambda scene: upload(scene) | source(scene) | {"PartNumber": 2},
                               shows="<PartNumber>2<"),
}

# Bucket configuration that cannot be set. Reading it gives the default, and deleting it changes nothing.
FIXED = {
    "accelerate", "analytics", "cors", "intelligent-tiering", "inventory", "lifecycle",
    "metrics", "notification", "object-lock", "policy", "policyStatus",
    "requestPayment", "website",
}

# Operations whose members are covered by the tests of their feature.
TESTED_ELSEWHERE = {
    "GetBucketPolicyStatus", "GetBucketLogging", "PutBucketLogging",
    "GetBucketReplication", "PutBucketReplication", "DeleteBucketReplication",
    *(f"{verb}Bucket{setting}" for verb in ("Get", "Put", "Delete") for setting in ("Policy", "Cors", "Website")),
    "DeleteBucketLifecycle", "GetBucketLifecycle", "GetBucketLifecycleConfiguration", "PutBucketLifecycle",
    "PutBucketLifecycleConfiguration", "GetObjectLegalHold", "GetObjectLockConfiguration", "GetObjectRetention",
    "PutObjectLegalHold", "PutObjectLockConfiguration", "PutObjectRetention",
}

KMS = {"ServerSideEncryption": "aws:kms"}
REPLACE = {"MetadataDirective": "REPLACE", "TaggingDirective": "REPLACE"}
STORED = {
    "CacheControl": Expected("no-store", shows="cache-control: no-store"),
    "ContentDisposition": Expected("inline", shows="content-disposition: inline"),
    "ContentEncoding": Expected("br", shows="content-encoding: br"),
    "ContentLanguage": Expected("fi", shows="content-language: fi"),
    "ContentType": Expected("a/b", shows="content-type: a/b"),
    "Expires": Expected(FUTURE, shows="expires: Sat, 01 Jan 2101"),
    "Metadata": Expected({"album": "spring 1+1"}, shows="x-amz-meta-album: spring 1+1"),
    "WebsiteRedirectLocation": Expected("/moved", shows="x-amz-website-redirect-location: /moved"),
    "Tagging": Expected("new-tag=a%20b", shows="<Key>new-tag</Key><Value>a b<"),
}
CHECKSUMS = {"CRC32": 4, "CRC32C": 4, "CRC64NVME": 8, "MD5": 16, "SHA1": 20, "SHA256": 32, "SHA512": 64}
DIFFERENT = Expected('"0"', fails=412)
NO_VERSION = Expected("1000000000.00000", fails="NoSuchVersion")

# By member, or by "Operation.member", which takes precedence. A dot also separates the levels of a body.
MEMBERS = {
    # Harmless.
    "AnnotationDirective": Expected("EXCLUDE"),
    "BypassGovernanceRetention": Expected(True),
    "MFA": Expected("device 123456"),
    "OptionalObjectAttributes": Expected(["RestoreStatus"]),
    "RequestPayer": Expected("requester"),
    "AccessControlPolicy.Grants.Grantee.DisplayName": Expected("name"),
    "AccessControlPolicy.Grants.Grantee.Type": Expected("CanonicalUser"),
    "AccessControlPolicy.Owner.DisplayName": Expected("name"),
    # What the request addresses.
    "Bucket": Expected("no-such-bucket", fails=404),
    "CreateBucket.Bucket": Expected(lambda scene: scene.bucket, fails="BucketAlreadyOwnedByYou"),
    "Key": Expected("missing", fails=404),
    **{f"{name}.Key": Expected("new-key", shows="<Key>new-key<")
       for name in ("PutObject", "CopyObject", "CreateMultipartUpload")},
    "DeleteObject.Key": Expected("dir/other", shows="current content"),
    "UploadId": Expected("missing", fails="NoSuchUpload"),
    "PartNumber": Expected(7, shows="<PartNumber>7<"),
    **{f"{name}.PartNumber": Expected(2, fails=416) for name in ("GetObject", "HeadObject")},
    "VersionId": NO_VERSION,
    **{f"{name}.VersionId": Expected(lambda scene: scene.old_version, shows=text) for name, text in {
        "GetObject": "\nold\n", "HeadObject": "content-length: 3\n", "GetObjectAttributes": "<ObjectSize>3<",
        "GetObjectTagging": "old-tag"}.items()},
    "DeleteObject.VersionId": Expected(lambda scene: scene.version, shows="\nold\n"),
    "PutObjectTagging.VersionId": Expected(lambda scene: scene.old_version, shows="current-tag"),
    "DeleteObjectTagging.VersionId": Expected(lambda scene: scene.old_version, shows="current-tag"),
    # Access.
    "ExpectedBucketOwner": Expected("another", fails=403),
    "ExpectedSourceBucketOwner": Expected("another", fails=403),
    "ACL": Expected("public-read", shows="AllUsers", also={"AccessControlPolicy": None}),
    **{f"Grant{name}": Expected("id=a:guest", shows=f"a:guest</DisplayName></Grantee><Permission>{permission}<",
                                also={"AccessControlPolicy": None})
       for name, permission in {"FullControl": "FULL_CONTROL", "Read": "READ", "ReadACP": "READ_ACP", "Write": "WRITE",
                                "WriteACP": "WRITE_ACP"}.items()},
    "AccessControlPolicy.Grants.Grantee.EmailAddress": Expected("a@example.com"),
    "AccessControlPolicy.Grants.Grantee.ID": Expected("a:guest", shows="a:guest"),
    "AccessControlPolicy.Grants.Grantee.URI": Expected("another", fails="MalformedACLError"),
    "AccessControlPolicy.Grants.Permission": Expected("WRITE", shows=">WRITE<"),
    "AccessControlPolicy.Owner.ID": Expected("another", fails=403),
    "ObjectOwnership": Expected("BucketOwnerEnforced", shows="BucketOwnerEnforced"),
    "OwnershipControls.Rules.ObjectOwnership": Expected("BucketOwnerPreferred", shows="BucketOwnerPreferred"),
    **{f"PublicAccessBlockConfiguration.{name}": Expected(True, shows=f"<{name}>true")
       for name in ("BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets")},
    # Content and metadata.
    "Body": Expected(b"1234567", shows="<Size>7<"),
    "ContentLength": Expected(7, shows="<Size>7<"),
    **STORED,
    **{f"CopyObject.{name}": dataclasses.replace(expected, also=REPLACE) for name, expected in STORED.items()},
    "MetadataDirective": Expected("REPLACE", shows="content-type: a/b", also={"ContentType": "a/b"}),
    "TaggingDirective": Expected("REPLACE", shows="new-tag", also={"Tagging": "new-tag=1"}),
    "Tagging.TagSet.Key": Expected("other-tag", shows="other-tag"),
    "Tagging.TagSet.Value": Expected("other-value", shows="other-value"),
    "StorageClass": Expected("GLACIER", fails="InvalidStorageClass"),
    "CopySource": Expected(lambda scene: f"{scene.bucket}/missing", fails="NoSuchKey"),
    "CopySourceRange": Expected("bytes=0-6", shows="<Size>7<"),
    # Encryption. Each member of a customer-provided key is invalid without the other two.
    "ServerSideEncryption": Expected("AES256", shows="x-amz-server-side-encryption: AES256"),
    "SSEKMSKeyId": Expected("unknown", fails="KMS.NotFoundException", also=KMS),
    "SSEKMSEncryptionContext": Expected("e30=", shows="encryption-context: e30=", also=KMS),
    "BucketKeyEnabled": Expected(True, shows="bucket-key-enabled: true", also=KMS),
    **{f"{prefix}SSECustomer{name}": Expected("AES256", fails=400)
       for prefix in ("", "CopySource") for name in ("Algorithm", "Key", "KeyMD5")},
    **{f"ServerSideEncryptionConfiguration.Rules.{name}": expected for name, expected in {
        "ApplyServerSideEncryptionByDefault.SSEAlgorithm": Expected("AES256", shows="<SSEAlgorithm>AES256<"),
        "ApplyServerSideEncryptionByDefault.KMSMasterKeyID": Expected("key", shows="<KMSMasterKeyID>key<"),
        "BucketKeyEnabled": Expected(True, shows="<BucketKeyEnabled>true<"),
        "BlockedEncryptionTypes.EncryptionType": Expected(["SSE-C"], shows="<EncryptionType>SSE-C<")}.items()},
    # Object lock, which the scene's bucket does not have.
    "ObjectLockEnabledForBucket": Expected(True, shows="<ObjectLockEnabled>"),
    **{f"ObjectLock{name}": Expected(value, fails="InvalidRequest")
       for name, value in {"Mode": "COMPLIANCE", "RetainUntilDate": FUTURE, "LegalHoldStatus": "ON"}.items()},
    # Checksums.
    "ContentMD5": wrong_digest(16),
    **{f"Checksum{name}": wrong_digest(length) for name, length in CHECKSUMS.items()},
    **{f"CompleteMultipartUpload.Checksum{name}": Expected(wrong_digest(length).value, fails="InvalidRequest")
       for name, length in CHECKSUMS.items()},
    **{f"MultipartUpload.Parts.Checksum{name}": Expected(wrong_digest(length).value, fails="InvalidPart")
       for name, length in CHECKSUMS.items()},
    **{f"MultipartUpload.Parts.ChecksumXXHASH{bits}": Expected("AAAA", fails="MalformedXML") for bits in (3, 64, 128)},
    "ChecksumAlgorithm": Expected("XXHASH64", fails="InvalidRequest"),
    **{f"{name}.ChecksumAlgorithm": Expected("SHA512", shows="x-amz-checksum-sha512")
       for name in ("PutObject", "CopyObject", "CreateMultipartUpload", "UploadPart")},
    "ChecksumMode": Expected("ENABLED", shows="x-amz-checksum-crc32"),
    "CreateMultipartUpload.ChecksumType": Expected("FULL_OBJECT", fails="InvalidRequest"),
    "CompleteMultipartUpload.ChecksumType": Expected("FULL_OBJECT", fails="InvalidRequest"),
    "MpuObjectSize": Expected(1, fails="InvalidRequest"),
    "MultipartUpload.Parts.ETag": Expected('"0"', fails="InvalidPart"),
    "MultipartUpload.Parts.PartNumber": Expected(2, fails="InvalidPart"),
    # Conditions.
    "IfMatch": DIFFERENT,
    "IfNoneMatch": Expected("*", fails=412),
    **{f"{name}.IfNoneMatch": Expected(lambda scene: scene.etag, fails=304) for name in ("GetObject", "HeadObject")},
    "IfModifiedSince": Expected(FUTURE, fails=304),
    "IfUnmodifiedSince": Expected(PAST, fails=412),
    "IfMatchSize": Expected(1, fails=412),
    "IfMatchLastModifiedTime": Expected(PAST, fails=412),
    "IfMatchInitiatedTime": Expected(PAST, fails=412),
    "CopySourceIfMatch": DIFFERENT,
    "CopySourceIfNoneMatch": Expected("*", fails=412),
    "CopySourceIfModifiedSince": Expected(FUTURE, fails=412),
    "CopySourceIfUnmodifiedSince": Expected(PAST, fails=412),
    # Notifications. A rule with only one member is incomplete, and test_notifications.py has complete ones.
    "SkipDestinationValidation": Expected(True),
    **{f"NotificationConfiguration.{kind}Configurations.{name}": Expected(value, fails="MalformedXML")
       for kind in ("Topic", "Queue", "LambdaFunction")
       for name, value in {"Id": "a", f"{kind}Arn": "a", "Events": ["s3:ObjectCreated:*"],
                           "Filter.Key.FilterRules.Name": "prefix", "Filter.Key.FilterRules.Value": "a"}.items()},
    # Batch deletes.
    "Delete.Objects.Key": Expected("dir/other", shows="current content"),
    "Delete.Objects.VersionId": Expected(lambda scene: scene.version, shows="\nold\n"),
    **{f"Delete.Objects.{name}": Expected(value, fails="PreconditionFailed")
       for name, value in {"ETag": '"0"', "Size": 1, "LastModifiedTime": PAST}.items()},
    "Delete.Quiet": Expected(True, hides="<Deleted>"),
    # Reads.
    "Range": Expected("bytes=1-2", shows="content-range: bytes 1-2/15"),
    **{f"Response{name}": expected for name, expected in STORED.items()},
    "ObjectAttributes": Expected(["ETag"], shows="<ETag>"),
    "GetObjectAttributes.MaxParts": Expected(0, hides="<Part>", also={"Key": "dir/other"}),
    "GetObjectAttributes.PartNumberMarker": Expected(1, hides="<Part>", also={"Key": "dir/other"}),
    # Listings.
    "Prefix": Expected("dir/", hides="<Key>k<"),
    "Delimiter": Expected("k", shows="<CommonPrefixes>"),
    "EncodingType": Expected("url", shows="<EncodingType>url<"),
    **{name: Expected("l", hides="<Key>k<") for name in ("Marker", "KeyMarker", "StartAfter")},
    "MaxKeys": Expected(1, hides="<Key>k<"),
    "ContinuationToken": Expected("!", fails="InvalidArgument"),
    "FetchOwner": Expected(True, shows="<Owner>"),
    "VersionIdMarker": Expected(lambda scene: scene.version, shows="<Size>3<", also={"KeyMarker": "k"}),
    "MaxUploads": Expected(0, hides="<Upload>"),
    "UploadIdMarker": Expected("0", shows="<Upload>", also={"KeyMarker": "k"}),
    "MaxParts": Expected(0, hides="<Part>"),
    "PartNumberMarker": Expected(1, hides="<Part>"),
    "ListBuckets.Prefix": Expected(lambda scene: scene.empty_bucket, hides="<Name>BUCKET<"),
    "MaxBuckets": Expected(1, hides="<Name>BUCKET-empty<"),
    "BucketRegion": Expected("elsewhere-1", fails="InvalidArgument"),
    # Bucket settings.
    "CreateBucketConfiguration.LocationConstraint": Expected("us-east-1:unknown", fails="InvalidLocationConstraint"),
    "CreateBucketConfiguration.Tags.Key": Expected("new-tag", shows="new-tag"),
    "CreateBucketConfiguration.Tags.Value": Expected(
        "new-value", shows="new-value", also={"CreateBucketConfiguration": {"Tags": [{"Key": "new-tag"}]}}),
    "VersioningConfiguration.Status": Expected("Enabled", hides="Suspended"),
}
