"""A credential key that a release rotated. test_stored_iam.py uses the credentials of its first version."""

import pytest
from botocore.exceptions import ClientError
from dataset import credential_key, iam
from harness.client import Client

pytestmark = pytest.mark.stores("credential_key")


def assert_new_credentials_work(client, manifest):
    for name, caller in manifest["credential_key"]["callers"].items():
        assert iam.readable_keys(client.s3_as(**caller)) == iam.KEYS, name


def test_both_versions_are_listed(deployment, manifest):
    assert credential_key.status(deployment.first)["versions"] == manifest["credential_key"]["versions"]


def test_credentials_of_the_new_version(client, manifest):
    assert_new_credentials_work(client, manifest)


@pytest.mark.once
@pytest.mark.long
def test_retiring_the_first_version_ends_only_its_credentials(stopped, manifest):
    earlier = manifest["iam"]["callers"]
    stopped.start()
    client = Client(stopped.first, manifest["credentials"])

    stopped.first.cli("keyring", "credentials", "retire", "--force")

    assert_new_credentials_work(client, manifest)
    assert iam.readable_keys(client.s3_as(**earlier["minio"])) == iam.READABLE["minio"]
    for name in ("analyst", "role_session", "expiring"):
        with pytest.raises(ClientError, match="InvalidAccessKeyId|InvalidToken"):
            iam.readable_keys(client.s3_as(**earlier[name]))
    stopped.close()
