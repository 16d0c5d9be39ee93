"""A store with several accounts, and their S3 and Swift clients."""

import contextlib
import itertools
import json

import boto3
import botocore
import botocore.config
import botocore.exceptions
import requests
from conftest import Store, down, up

KEY = "a key for tests only"
USERS = {"owner": ("one", "ada", True), "other": ("two", "bob", True), "plain": ("one", "eve", False)}
NUMBERS = itertools.count()
EVERYONE = "http://acs.amazonaws.com/groups/global/AllUsers"


def set_bucket_names(data, mode):
    path = data / "kodiak.toml"
    lines = [line for line in path.read_text().splitlines() if not line.startswith("bucket_names")]
    if "[proxy.s3]" not in lines:
        lines.append("[proxy.s3]")
    lines.insert(lines.index("[proxy.s3]") + 1, f'bucket_names = "{mode}"')
    path.write_text("\n".join(lines) + "\n")


@contextlib.contextmanager
def running(data, mode, more_settings=""):
    up(data)
    down(data)
    with (data / "kodiak.toml").open("a") as settings:
        for account, name, admin in USERS.values():
            settings.write(f'\n[[user]]\naccount = "{account}"\nname = "{name}"\nkey = "{KEY}"\n'
                           f"admin = {json.dumps(admin)}\n")
        settings.write(more_settings)
    set_bucket_names(data, mode)
    try:
        yield Accounts(Store(data, up(data)))
    finally:
        down(data)


def s3_client(url, access_key=None, secret=KEY, **options):
    signature = {} if access_key else {"signature_version": botocore.UNSIGNED}
    config = botocore.config.Config(retries={"total_max_attempts": 1}, **signature | options)
    return boto3.client("s3", endpoint_url=url, aws_access_key_id=access_key, aws_secret_access_key=secret,
                        region_name="us-east-1", config=config)


def outcome(call, **arguments):
    """The error code of a request, or "ok"."""
    try:
        call(**arguments)
    except botocore.exceptions.ClientError as error:
        return error.response["Error"]["Code"]
    return "ok"


def statement(effect, actions, bucket, keys="/*", principal="*", **conditions):
    made = {"Effect": effect, "Principal": principal, "Action": actions, "Resource": f"arn:aws:s3:::{bucket}{keys}"}
    return made | ({"Condition": conditions} if conditions else {})


class Accounts:
    """`owner` and `plain` are users of account `one`, where `plain` has no role. `other` owns account `two`."""

    def __init__(self, store):
        self.store, self.url = store, store.endpoints["s3"]["url"]
        self.tokens = {}
        for role, (account, name, _) in USERS.items():
            setattr(self, role, s3_client(self.url, f"{account}:{name}"))
            login = {"X-Auth-User": f"{account}:{name}", "X-Auth-Key": KEY}
            self.tokens[role] = requests.get(f"{self.url}/auth/v1.0", headers=login).headers["X-Auth-Token"]
        self.anonymous = s3_client(self.url)

    def bucket(self, **options):
        name = f"access-{next(NUMBERS)}"
        self.owner.create_bucket(Bucket=name, **options)
        return name

    def swift(self, role, method, path, headers=None, account="one", **options):
        token = {"X-Auth-Token": self.tokens[role]} if role else {}
        return requests.request(method, f"{self.url}/v1/AUTH_{account}/{path}", headers=token | (headers or {}),
                                allow_redirects=False, **options)

    def set_policy(self, bucket, *statements):
        document = {"Version": "2012-10-17", "Statement": statements}
        self.owner.put_bucket_policy(Bucket=bucket, Policy=json.dumps(document))
