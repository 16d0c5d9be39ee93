"""Terraform's AWS provider creates, changes and destroys the configuration in terraform/. OpenTofu runs it."""

import json
import os
import shutil
from pathlib import Path

import boto3
import pytest
from botocore.exceptions import ClientError

PLUGINS = Path(os.environ.get("KODIAK_TERRAFORM_PLUGINS", "missing"))
MISSING = "needs micromamba, to install OpenTofu and the AWS provider from conda-forge"
BUCKETS = ["files", "site", "vault"]
# Each of the user's policies allows one of these.
FOLDERS = ["user", "group", "managed"]
WITHOUT_SUBDOMAINS = """
provider "aws" {
  s3_use_path_style           = true
  skip_credentials_validation = true
  skip_requesting_account_id  = true
}
"""

pytestmark = pytest.mark.skipif(not (shutil.which("tofu") and PLUGINS.is_dir()), reason=MISSING)


@pytest.fixture
def node(new_node):
    """A store that knows the remote, the webhook and the issuer which the configuration names."""
    offsite = new_node("offsite").up("--services", "none")
    offsite.s3().create_bucket(Bucket="vault", ObjectLockEnabledForBucket=True)
    remote = offsite.endpoints()["s3"]
    keys = {name: remote[name] for name in ("access_key", "secret_key")}

    node = new_node("main").up("--services", "none")
    node.configure("proxy.remote.offsite", endpoint=remote["url"], accounts=["*"], **keys)
    node.configure("proxy.webhook.thumbnails", url="http://127.0.0.1/events")
    node.configure("proxy.issuer.pods", url="https://localhost/pods")
    return node.restart()


def client(node, service):
    s3 = node.endpoints()["s3"]
    keys = {"aws_access_key_id": s3["access_key"], "aws_secret_access_key": s3["secret_key"]}
    return boto3.client(service, s3["region"], endpoint_url=s3["url"], **keys)


def resolving(folder, hosts):
    """A command prefix under which only these hosts resolve, all to loopback."""
    (folder / "hosts").write_text(f"127.0.0.1 {' '.join(hosts)}\n")
    (folder / "nsswitch.conf").write_text("hosts: files\n")
    script = 'for file in hosts nsswitch.conf; do mount --bind "$0/$file" "/etc/$file"; done; exec "$@"'
    return ["unshare", "--map-root-user", "--mount", "sh", "-ec", script, folder]


@pytest.fixture(params=["only an endpoint", "without subdomains"])
def tofu(request, node, run, root):
    folder = shutil.copytree(Path(__file__).with_name("terraform"), root / "configuration")
    hosts = ["localhost"]
    if request.param == "only an endpoint":
        account = client(node, "sts").get_caller_identity()["Account"]
        hosts += [f"{name}.localhost" for name in (account, *BUCKETS)]
    else:
        (folder / "provider.tf").write_text(WITHOUT_SUBDOMAINS)

    s3 = node.endpoints()["s3"]
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(root),
        "AWS_ENDPOINT_URL": s3["url"].replace("127.0.0.1", "localhost"),
        "AWS_ACCESS_KEY_ID": s3["access_key"],
        "AWS_SECRET_ACCESS_KEY": s3["secret_key"],
        "AWS_DEFAULT_REGION": s3["region"],
        "AWS_EC2_METADATA_DISABLED": "true",
        "CHECKPOINT_DISABLE": "1",
        "TF_CLI_ARGS": "-no-color",
        # Every command loads the schemas of all AWS resources, which is faster with less garbage collection.
        "GOGC": "400",
    }
    prefix = resolving(root, hosts)
    return lambda *arguments: run(*prefix, "tofu", *arguments, env=environment, cwd=folder)


def apply(tofu, node, revision):
    tofu("apply", "-auto-approve", f"-var=revision={revision}")
    # This fails if anything reads back differently.
    tofu("plan", "-detailed-exitcode", f"-var=revision={revision}")

    tags = {tag["Key"]: tag["Value"] for tag in node.s3().get_bucket_tagging(Bucket="files")["TagSet"]}
    assert tags == {"revision": str(revision), f"only-in-{revision}": "a b+c"}
    assert node.s3().get_object(Bucket="site", Key="index.html")["Body"].read() == f"revision {revision}".encode()


def test_apply_change_and_destroy(tofu, node):
    tofu("init", f"-plugin-dir={PLUGINS}")
    apply(tofu, node, revision=1)
    app = node.s3(**json.loads(tofu("output", "-json", "key")))
    objects = [{"Bucket": "files", "Key": f"{folder}/note"} for folder in FOLDERS] + [{"Bucket": "site", "Key": "note"}]
    for name in objects:
        app.put_object(**name, Body=b"first")
    with pytest.raises(ClientError, match="AccessDenied"):
        app.put_object(Bucket="files", Key="role/note")
    node.s3().put_object(Bucket="vault", Key="locked")

    apply(tofu, node, revision=2)
    for name in objects:
        with pytest.raises(ClientError, match="AccessDenied"):
            app.put_object(**name, Body=b"second")
        assert app.get_object(**name)["Body"].read() == b"first"

    tofu("destroy", "-auto-approve", "-var=revision=2")
    iam = client(node, "iam")
    assert node.s3().list_buckets()["Buckets"] == []
    assert iam.list_users()["Users"] == iam.list_groups()["Groups"] == iam.list_roles()["Roles"] == []
    assert iam.list_policies(Scope="Local")["Policies"] == []
    assert iam.list_open_id_connect_providers()["OpenIDConnectProviderList"] == []
