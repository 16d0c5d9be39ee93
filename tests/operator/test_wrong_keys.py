"""A wrong key stops only what it protects, and `kodiak status` says which file to put back."""

import json

import pytest
from botocore.exceptions import ClientError
from database_clouds import IMAGE, add_image, read_image
from framework import wait_until
from framework.wrong_files import flipped


def findings(node):
    report = json.loads(node.cli("status", "--json", check=False).stdout)
    return {finding["code"]: finding["message"] for finding in report["findings"]}


def read(node, key):
    return node.s3().get_object(Bucket="notes", Key=key)["Body"].read()


@pytest.mark.long
def test_a_wrong_identity_key_stops_the_control_plane_until_it_is_back(new_node):
    node = new_node().up()
    image = add_image(node)
    node.s3().create_bucket(Bucket="notes")
    node.s3().put_object(Bucket="notes", Key="plain", Body=b"kept")
    node.stop()

    with flipped(node.folder / "identity.key"):
        node.up()
        assert read(node, "plain") == b"kept"
        message = findings(node)["control-plane-down"]
        assert f"{node.folder}/identity.key does not decrypt" in message and "Put the original file back" in message

    wait_until("the control plane runs", lambda: not node.endpoints().get("control_plane"))
    assert read_image(node, image) == IMAGE


def test_a_wrong_root_key_stops_only_encrypted_objects(new_node, root):
    node = new_node().up("--services", "none", "--devices", 1)
    key = root / "root.key"
    key.touch(0o600)
    key.write_text("5a" * 32)
    node.configure("proxy.encryption", root_key=str(key)).restart()
    node.s3().create_bucket(Bucket="notes")
    node.s3().put_object(Bucket="notes", Key="plain", Body=b"kept")
    node.s3().put_object(Bucket="notes", Key="secret", Body=b"hidden", ServerSideEncryption="AES256")

    with flipped(key):
        node.restart()
        assert read(node, "plain") == b"kept"
        with pytest.raises(ClientError, match="ServiceUnavailable"):
            read(node, "secret")
        assert "proxy.encryption.root_key" in findings(node)["wrong-root-key"]

    assert "wrong-root-key" not in findings(node)
    assert read(node, "secret") == b"hidden"


@pytest.mark.long
def test_one_key_is_put_back_from_the_kit(new_node, root):
    node = new_node().up()
    passphrase = {"KODIAK_PASSPHRASE": "long enough"}
    node.cli("recovery", "create", root / "kit", **passphrase)
    node.stop()
    key = node.folder / "identity.key"
    key.write_text("ab" * 32)
    assert "kodiak recovery extract" in node.up().endpoints()["control_plane"]

    node.cli("recovery", "extract", root / "kit", "--to", root / "keys", **passphrase)
    assert all(file.stat().st_mode & 0o077 == 0 for file in [root / "keys", *(root / "keys").rglob("*")])
    key.write_bytes((root / "keys" / "identity.key").read_bytes())
    assert node.restart().admin_token()
    refused = node.cli("recovery", "extract", root / "kit", "--to", node.folder, check=False, **passphrase)
    assert "already exists" in refused.stderr
