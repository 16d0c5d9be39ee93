"""A member restores the damaged files of its `cluster` folder, or names the file and where to get it."""

import shutil

import pytest
from framework import wait_until
from framework.workloads import Ledger
from framework.wrong_files import refusal


def overwrite_middle(file):
    content = bytearray(file.read_bytes())
    # In a certificate this is the signature, and still base64.
    at = len(content) - 40 if file.suffix == ".pem" else len(content) // 2
    content[at : at + 4] = b"AAAA"
    file.write_bytes(content)


DAMAGE = {
    "overwritten": overwrite_middle,
    "emptied": lambda file: file.write_bytes(b""),
    "missing": lambda file: file.unlink(),
}


@pytest.mark.parametrize(
    "damage", ["overwritten", *(pytest.param(name, marks=pytest.mark.long) for name in ("emptied", "missing"))]
)
def test_a_member_restores_its_register_its_certificate_and_its_list_of_disks(new_cluster, damage):
    first, second = new_cluster(2)
    ledger = Ledger(first, seed=1)
    ledger.write(first)
    second.stop()
    files = [second.folder / "cluster" / name for name in ("register", "node.pem", "devices.json")]

    for file in files:
        DAMAGE[damage](file)
    second.up()

    for file in files:
        assert f"{file} was missing, damaged or not this node's" in second.log_text()
    # With two members, every read and every change of the map needs both.
    wait_until("every object is readable", lambda: ledger.unreadable(second) == {})
    assert second.join_token()


@pytest.mark.long
def test_a_member_without_devices_restores_its_register(new_node):
    first = new_node().init("--replicas", 1, "--part-power", 4).up()
    ledger = Ledger(first, seed=2)
    ledger.write(first)
    proxy = new_node("proxy").join(first, "--roles", "proxy").up()
    proxy.stop()
    first.join_token()

    overwrite_middle(proxy.folder / "cluster/register")

    assert ledger.unreadable(proxy.up()) == {}


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "cure"),
    [("ca.pem", "Copy both files"), ("ca.key", "Copy both files"), ("node.key", "Put this node's file back")],
)
def test_a_key_of_another_cluster_is_named_and_changes_nothing(new_node, name, cure):
    node, other = (new_node(folder).init("--replicas", 1, "--part-power", 4) for folder in ("n1", "other"))
    node.up().stop()
    home = node.folder / "cluster"
    before = {file: file.read_bytes() for file in home.iterdir() if file.is_file()}

    shutil.copy(other.folder / "cluster" / name, home)
    error = refusal(node)
    assert name in error and cure in error
    (home / name).unlink()
    error = refusal(node)
    assert name in error and cure in error and not (home / name).exists()

    (home / name).write_bytes(before[home / name])
    assert {file: file.read_bytes() for file in before} == before
    node.up()


@pytest.mark.parametrize("kind", ["standalone", pytest.param("member", marks=pytest.mark.long)])
def test_a_copy_of_a_running_nodes_directory_leaves_its_disk_alone(new_node, root, kind):
    node, copy = new_node("n1"), new_node("copy")
    disk = root / "disk"
    disk.mkdir()
    if kind == "member":
        node.init("--replicas", 1, "--part-power", 4, "--device", disk).up()
    else:
        node.up("--services", "none", "--device", disk)
    node.stop()
    shutil.copytree(node.folder, copy.folder, ignore=shutil.ignore_patterns("*.sock"))
    node.up()

    assert "device d1 is in use by another process" in refusal(copy)

    node.restart()
