"""A bucket with every setting, events that await delivery, and versions that a lifecycle rule is about to expire."""

import json
from typing import Any

from harness.client import Client
from harness.webhook import ADDRESS

#: The seconds of a lifecycle day. One day outlasts the capture, and two are less than the fixture's downtime.
DAY = 140
WEBHOOK_TOKEN = "throw-away-webhook-token"
CONFIG = f"""
[proxy.lifecycle]
day = {DAY}

[proxy.webhook.audit]
url = "http://{ADDRESS[0]}:{ADDRESS[1]}/events"
token = "{WEBHOOK_TOKEN}"
"""
ORIGIN = "https://app.example.com"
POLICY = {
    "Version": "2012-10-17",
    "Statement": [
        {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::site/*.html"},
        {"Effect": "Deny", "Principal": "*", "Action": "s3:DeleteObject", "Resource": "arn:aws:s3:::site/*"},
    ],
}
RULE = {"ID": "old", "Status": "Enabled", "Filter": {"Prefix": "logs/"}, "Expiration": {"Days": 1000}}
BLOCK = {"BlockPublicAcls": True, "IgnorePublicAcls": True, "BlockPublicPolicy": False, "RestrictPublicBuckets": False}
#: The settings of the bucket `site`: the name in the operations, the argument and its value.
SETTINGS: dict[str, tuple[str, Any]] = {
    "bucket_cors": ("CORSConfiguration", {"CORSRules": [{"AllowedOrigins": [ORIGIN], "AllowedMethods": ["GET"]}]}),
    "bucket_website": ("WebsiteConfiguration", {"IndexDocument": {"Suffix": "index.html"}}),
    "bucket_lifecycle_configuration": ("LifecycleConfiguration", {"Rules": [RULE]}),
    "bucket_ownership_controls": ("OwnershipControls", {"Rules": [{"ObjectOwnership": "BucketOwnerEnforced"}]}),
    "public_access_block": ("PublicAccessBlockConfiguration", BLOCK),
}
PAGE = b"<h1>Kodiak</h1>"
QUEUE = {
    "Id": "all",
    "QueueArn": "arn:aws:sqs:us-east-1::audit",
    "Events": ["s3:ObjectCreated:*", "s3:ObjectRemoved:*"],
}
#: The events of the bucket `events`, oldest first.
EVENTS = [("ObjectCreated:Put", "first"), ("ObjectCreated:Copy", "second"), ("ObjectRemoved:Delete", "first")]


def populate(client: Client, grantee: str) -> dict[str, Any]:
    """`grantee` is the `project:user` that may read one object of the bucket `granted`. No webhook may be listening."""
    s3 = client.s3
    s3.create_bucket(Bucket="site")
    for key in ("index.html", "logs/today"):
        s3.put_object(Bucket="site", Key=key, Body=PAGE)
    s3.put_bucket_policy(Bucket="site", Policy=json.dumps(POLICY))
    for name, (argument, value) in SETTINGS.items():
        getattr(s3, f"put_{name}")(Bucket="site", **{argument: value})

    s3.create_bucket(Bucket="granted")
    s3.put_object(Bucket="granted", Key="shared", Body=PAGE, GrantRead=f'id="{grantee}"')
    s3.put_object(Bucket="granted", Key="private", Body=PAGE)

    s3.create_bucket(Bucket="events")
    s3.put_bucket_notification_configuration(
        Bucket="events", NotificationConfiguration={"QueueConfigurations": [QUEUE]}, SkipDestinationValidation=True
    )
    s3.put_object(Bucket="events", Key="first", Body=PAGE)
    s3.copy_object(Bucket="events", Key="second", CopySource="events/first")
    s3.delete_object(Bucket="events", Key="first")
    return {"kept_version": _expiring(s3)}


def _expiring(s3: Any) -> str:
    """Returns the only version that the bucket's rule keeps."""
    s3.create_bucket(Bucket="expiring")
    s3.put_object(Bucket="expiring", Key="report", Body=b"null")
    s3.put_bucket_versioning(Bucket="expiring", VersioningConfiguration={"Status": "Enabled"})
    s3.put_object(Bucket="expiring", Key="report", Body=b"noncurrent")
    kept: str = s3.put_object(Bucket="expiring", Key="report", Body=b"current")["VersionId"]
    s3.create_multipart_upload(Bucket="expiring", Key="abandoned")
    rule = {
        "Status": "Enabled",
        "Filter": {},
        "NoncurrentVersionExpiration": {"NoncurrentDays": 1},
        "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1},
    }
    s3.put_bucket_lifecycle_configuration(Bucket="expiring", LifecycleConfiguration={"Rules": [rule]})
    return kept
