"""A first start that fails leaves nothing behind that changes the next one, and removes nothing else."""

import os
import socket

import pytest
from framework import ReservedPort

ANY_PORT = "127.0.0.1:0"
# A volume group that has only a tag. `make guest` tests the same calls with the real LVM, which needs device-mapper.
LVM = {
    "vgs": """printf '{"report": [{"vg": [{"vg_size": "9", "vg_free": "9", "vg_tags": "%s"}]}]}' "$(cat tag)" """,
    "lvs": """echo '{"report": [{"lv": []}]}'""",
    "vgchange": 'echo "$2" >>calls; case $2 in --addtag) echo "$3" >tag;; --deltag) : >tag;; esac',
    "dmsetup": "true",
}


@pytest.fixture
def taken():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


def fail_to_start(node, taken, *options, **environment):
    result = node.cli("up", "--listen", ANY_PORT, "--metrics", taken, *options, check=False, **environment)
    assert result.returncode == 1
    assert f"cannot listen on {taken}" in result.stderr
    return result.stderr


def names(folder):
    return {path.name for path in folder.iterdir()}


@pytest.mark.parametrize("mode", [[], ["-d"]], ids=["foreground", "background"])
def test_the_retry_is_a_first_start(new_node, taken, mode):
    node = new_node()

    printed = fail_to_start(node, taken, "--tls", "--name", "localhost", "--devices", 4, *mode)
    assert "The next start creates a new one" in printed
    assert names(node.folder) <= {"kodiak.lock", "kodiak.log"}

    node.up("--services", "none", "--devices", 2)
    assert node.endpoints()["s3"]["url"].startswith("http://127.0.0.1:")
    assert {"d1", "d2"} == {name for name in names(node.folder) if len(name) == 2}
    node.s3().create_bucket(Bucket="notes")
    assert "first-start" not in names(node.folder)


def test_the_volume_group_is_released(new_node, root, taken):
    for name, script in LVM.items():
        (root / name).write_text(f"#!/bin/sh\ncd {root}\n{script}\n")
        (root / name).chmod(0o755)

    # A deployment on random ports leaves the volume group alone.
    with ReservedPort() as port:
        options = ["--services", "volume", "--volume", port.address]
        fail_to_start(new_node(), taken, *options, PATH=f"{root}:{os.environ['PATH']}")

    assert (root / "calls").read_text().split() == ["--addtag", "--deltag"]


def test_disks_can_be_used_again_and_earlier_files_stay(new_node, root, taken):
    node = new_node()
    disks = [root / "first", root / "second"]
    (disks[0] / "lost+found").mkdir(parents=True)
    node.folder.mkdir()
    earlier = {"placement.key": "ab" * 32, "clouds.yaml": "of another cloud", "notes.txt": "mine"}
    for name, text in earlier.items():
        (node.folder / name).write_text(text)
    options = ["--services", "none", "--device", *disks, "--index", root / "index"]

    fail_to_start(node, taken, *options)

    assert [names(disk) for disk in disks] == [{"lost+found"}, set()]
    assert {name: (node.folder / name).read_text() for name in names(node.folder) - {"kodiak.lock"}} == earlier
    node.up(*options).s3().create_bucket(Bucket="notes")


@pytest.mark.parametrize("mode", [[], ["-d"]], ids=["foreground", "background"])
def test_a_later_start_that_fails_removes_nothing(new_node, taken, mode):
    node = new_node().up("--services", "none")
    node.s3().create_bucket(Bucket="notes")
    node.s3().put_object(Bucket="notes", Key="first", Body=b"kept")
    node.kill()
    # As after a first start that was killed.
    (node.folder / "first-start").touch()

    fail_to_start(node, taken, *mode)

    assert node.up().s3().get_object(Bucket="notes", Key="first")["Body"].read() == b"kept"
