"""No command replaces a key that the operator has put into a new data folder."""

import shutil

import pytest
from nodes import FREE_PORT, Api, wait_until

SMALL = ("--replicas", 1, "--part-power", 4)
SAVED = b"5a" * 32 + b"\r\n"
KEYS = ("placement.key", "identity.key")


def with_keys(node, *names, content=SAVED):
    node.folder.mkdir(mode=0o700)
    for name in names:
        (node.folder / name).write_bytes(content)
    return node


def test_a_new_folder_reads_old_disks_only_with_their_key(new_node):
    old = new_node("old").up("--devices", 1)
    old.s3().create_bucket(Bucket="kept")
    old.s3().put_object(Bucket="kept", Key="report", Body=b"content")
    metrics = Api(old.endpoints()["metrics"])
    wait_until("the database is backed up", lambda: "kodiak_state_copied_seconds" in metrics("GET").text)
    old.stop()
    key = (old.folder / "placement.key").read_bytes()
    restored, other = with_keys(new_node("restored"), "placement.key", content=key), new_node("other")
    for node in restored, other:
        node.up("--devices", 1).stop()
        shutil.rmtree(node.folder / "d1")
        shutil.copytree(old.folder / "d1", node.folder / "d1")
        next(node.folder.glob("devices-*.json")).unlink()

    refused = other.cli("up", check=False).stderr
    assert "placement.key" in refused and "reset" not in refused
    shutil.copy(old.folder / "identity.key", restored.folder)
    for file in ["database.id", *(path.name for path in restored.folder.glob("control.db*"))]:
        (restored.folder / file).unlink()
    restored.cli("identity", "restore")
    assert restored.up().s3().get_object(Bucket="kept", Key="report")["Body"].read() == b"content"


@pytest.mark.parametrize("content", [b"", SAVED[1:], b"\xff" * 32])
def test_a_damaged_key_is_refused_and_kept(new_node, content):
    node = with_keys(new_node(), "placement.key", content=content)
    assert "placement.key" in node.cli("up", "--listen", FREE_PORT, check=False).stderr
    assert (node.folder / "placement.key").read_bytes() == content and not node.config.exists()


def test_a_link_to_an_unmounted_key_is_kept(new_node, root):
    node = with_keys(new_node())
    (node.folder / "placement.key").symlink_to(root / "unmounted/key")
    assert "placement.key" in node.cli("up", "--listen", FREE_PORT, check=False).stderr
    assert (node.folder / "placement.key").is_symlink()


def test_init_uses_saved_keys_and_join_refuses_other_ones(new_node, new_database):
    first = with_keys(new_node(), *KEYS).init(*SMALL, KODIAK_DATABASE=new_database()).up()
    assert [(first.folder / name).read_bytes() for name in KEYS] == [SAVED, SAVED]
    second, token = with_keys(new_node("n2"), *KEYS, content=b"6b" * 32), first.join_token()
    join = ("cluster", "join", "--node", "n2", "--listen", FREE_PORT, "--cluster-listen", FREE_PORT)
    for name in KEYS:
        assert f"{name} differs" in second.cli(*join, check=False, KODIAK_TOKEN=token).stderr
        assert (second.folder / name).read_bytes() == b"6b" * 32
        (second.folder / name).write_bytes(SAVED)
    second.cli(*join, KODIAK_TOKEN=token)
