"""Holders of each kind of S3 key, and the policies of IAM and STS."""

import contextlib
import functools
import itertools
import json
import os
import subprocess
from unittest import mock

import boto3
import botocore
import requests
from accounts import KEY, running
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from conftest import KODIAK

os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
NUMBERS = itertools.count()
READ_ONLY = "arn:aws:iam::aws:policy/AmazonS3ReadOnlyAccess"
READ_WRITE = "arn:aws:iam::aws:policy/KodiakS3ReadWriteAccess"
FULL = "arn:aws:iam::aws:policy/AmazonS3FullAccess"
SELF = "arn:aws:iam:::role/self"
DENIED = "AccessDenied"


def unique(prefix):
    return f"{prefix}-{next(NUMBERS)}"


def policy(*statements):
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def allow(action="s3:*", resource="*", **conditions):
    arn = resource if resource == "*" or resource.startswith("arn:") else f"arn:aws:s3:::{resource}"
    return {"Effect": "Allow", "Action": action, "Resource": arn} | ({"Condition": conditions} if conditions else {})


def deny(*arguments, **conditions):
    return allow(*arguments, **conditions) | {"Effect": "Deny"}


def trust(principal, action="sts:AssumeRole", **conditions):
    statement = allow(action, **conditions)
    del statement["Resource"]
    return statement | {"Principal": {"Federated" if "oidc-provider" in principal else "AWS": principal}}


def tags(**pairs):
    return [{"Key": key, "Value": value} for key, value in pairs.items()]


MALFORMED = [
    " ",
    "{",
    "{}",
    "null",
    "[" * 1000,
    policy(),
    policy({}),
    policy(allow([])),
    policy(allow("s3:*", "*" + "?" * 128)),
    policy(allow("GetObject")),
    policy(allow() | {"Resource": "photos"}),
    policy(allow() | {"Effect": "allow"}),
    policy(allow() | {"Principal": "*"}),
    policy(allow() | {"Conditions": {}}),
    policy(allow(StringEqual={"aws:username": "a"})),
    policy({"Effect": "Allow", "Action": "s3:*"}),
]


class Caller:
    """Its clients neither validate parameters nor retry. Without a key it is anonymous."""

    def __init__(self, url, access=None, secret=KEY, token=None):
        self.url, self.access, self.secret, self.token = url, access, secret, token

    def client(self, service, **options):
        options |= {} if self.access else {"signature_version": botocore.UNSIGNED}
        config = Config(retries={"total_max_attempts": 1}, parameter_validation=False, proxies={}, **options)
        key = {"aws_access_key_id": self.access, "aws_secret_access_key": self.secret, "aws_session_token": self.token}
        return boto3.client(service, "us-east-1", endpoint_url=self.url, config=config, **key)

    s3 = functools.cached_property(lambda self: self.client("s3"))
    iam = functools.cached_property(lambda self: self.client("iam"))
    sts = functools.cached_property(lambda self: self.client("sts"))
    arn = functools.cached_property(lambda self: self.sts.get_caller_identity()["Arn"])
    name = property(lambda self: self.arn.split("/")[-1])
    number = property(lambda self: self.arn.split(":")[4])

    def holder(self, response):
        key = response.get("Credentials") or response["AccessKey"]
        return Caller(self.url, key["AccessKeyId"], key["SecretAccessKey"], key.get("SessionToken"))

    def assume(self, role=SELF, *statements, **options):
        options |= {"Policy": policy(*statements)} if statements else {}
        return self.holder(self.sts.assume_role(**{"RoleArn": role, "RoleSessionName": "job"} | options))

    def user(self, *statements, name=None):
        name = self.iam.create_user(UserName=name or unique("user"))["User"]["UserName"]
        if statements:
            self.iam.put_user_policy(UserName=name, PolicyName="own", PolicyDocument=policy(*statements))
        return self.holder(self.iam.create_access_key(UserName=name))

    def role(self, trusted, *statements, name=None):
        """Returns its ARN."""
        role = self.iam.create_role(RoleName=name or unique("role"), AssumeRolePolicyDocument=policy(trusted))["Role"]
        if statements:
            self.iam.put_role_policy(RoleName=role["RoleName"], PolicyName="own", PolicyDocument=policy(*statements))
        return role["Arn"]

    def bucket(self, *keys, **options):
        name = unique("bucket")
        self.s3.create_bucket(Bucket=name, **options)
        for key in keys:
            self.s3.put_object(Bucket=name, Key=key, Body=b"x")
        return name

    def post(self, route):
        request = AWSRequest("POST", f"{self.url}/?{route}")
        if self.access:
            S3SigV4Auth(Credentials(self.access, self.secret, self.token), "s3", "us-east-1").add_auth(request)
        return requests.post(request.url, headers=dict(request.headers))

    def key_command(self, *arguments, stdin=""):
        environment = {"AWS_ACCESS_KEY_ID": self.access, "AWS_SECRET_ACCESS_KEY": self.secret}
        command = [KODIAK, "key", *arguments, "--endpoint", self.url]
        return subprocess.run(command, env=environment, input=stdin, text=True, capture_output=True)

    def limited(self, bucket, *options):
        key = json.loads(self.key_command("create", "--json", "--bucket", bucket, *options).stdout)
        return Caller(self.url, key["access_key"], key["secret_key"])


@contextlib.contextmanager
def owner_of_new_store(folder, issuer=None, jwks=None):
    """`two:bob` owns another account, and `one:eve` has no role in this one."""
    (folder / "jwks.json").write_text(json.dumps(jwks))
    keys = f'jwks_file = "{folder}/jwks.json"\n' if jwks else ""
    settings = f'[proxy.issuer.tests]\nurl = "{issuer}"\n{keys}' if issuer else ""
    with contextlib.ExitStack() as stack:
        with mock.patch.dict(os.environ, KODIAK_SERVICES="none"):
            accounts = stack.enter_context(running(folder / "data", "per-account", settings))
        yield Caller(accounts.url, "one:ada")
