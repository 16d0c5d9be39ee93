"""What `kodiak status`, `kodiak check` and the probes say is what clients get."""

import json
import os
import re
import shutil
import socket
import subprocess
from pathlib import Path

import pytest
from nodes import Api, wait_until
from probes import health, open_files
from stores import advice, cluster, configure, fault, fill, metric, refusal, summary, swift


def lost(node, *options):
    done = node.cli("check", "--json", *options, check=False)
    result = json.loads(done.stdout)
    assert result["complete"] and done.returncode == (3 if result["lost"] else 0), result
    return {it["name"].removeprefix("AUTH_kodiak") for it in result["objects"] if it["name"].startswith("AUTH_kodiak")}


def test_the_default_store_finds_rot_and_reclaims_tombstones(new_node):
    node = new_node().up()
    objects, rotten = fill(node, count=8), {"/filled/2", "/filled/3"}
    swift(node)("DELETE", "/filled/0")
    assert summary(node)["health"] == "unprotected" and "one replica" in advice(node) and lost(node, "--deep") == set()
    node.stop()
    assert summary(node)["health"] == "critical"
    for segment in node.folder.glob("d*/volumes/*"):
        for path in rotten:
            segment.write_bytes(segment.read_bytes().replace(objects[path][:32], bytes(32)))
    configure(node, "storage.repair", reclaim_age=1, interval=1)
    node.up()
    wait_until("the losses are counted", lambda: metric(node, "kodiak_objects_lost") == 2)
    assert lost(node) == rotten and summary(node)["health"] == "critical"
    wait_until("tombstones are reclaimed", lambda: metric(node, "kodiak_repair_reclaimed_total"))

    swift(node)("DELETE", "/filled/2")
    swift(node)("PUT", "/filled/3", data=b"from a backup")
    wait_until("the alarm ends", lambda: summary(node)["health"] == "unprotected")


@pytest.mark.long
def test_a_destroyed_record_of_an_only_replica_gives_no_wrong_result(new_node):
    node = new_node().up("--devices", 1)
    fill(node, count=1)
    swift(node)("PUT", "/filled/0", data=b"newer", headers={"X-Object-Meta-Mark": "find me"})
    node.stop()
    for segment in node.folder.glob("d1/volumes/*"):
        segment.write_bytes(segment.read_bytes().replace(b"find me", b"rotten!"))
    shutil.rmtree(node.folder / "d1/index")
    assert swift(node.up()).send("GET", "/filled/0").status_code == 503
    Path(re.search(r"by deleting (.*)\.", advice(node))[1]).unlink()
    wait_until("the rest is served", lambda: swift(node).send("GET", "/filled/0").ok)


@pytest.mark.long
def test_a_disk_with_a_damaged_only_copy_is_removed_only_by_force(new_node, root):
    node = new_node().up("--devices", 1)
    objects = fill(node, count=4)
    node.stop()
    for segment in node.folder.glob("d1/volumes/*"):
        segment.write_bytes(segment.read_bytes().replace(objects["/filled/2"][:32], bytes(32)))
    assert "--force" in node.up().cli("device", "replace", "d1", root / "new", check=False).stderr
    node.cli("device", "remove", "d1", "--force")
    assert lost(node) == {"/filled/2"} and swift(node)("GET", "/filled/3").content == objects["/filled/3"]


@pytest.mark.long
def test_what_a_lost_only_replica_held_is_named_and_can_be_cleared(new_node, root):
    node = new_node().up()
    objects = {path: content for number in range(12) for path, content in fill(node, f"b{number}", count=8).items()}
    (node.folder / "d1").rename(root / "dead")
    wait_until("the device is out", lambda: summary(node)["health"] == "critical")
    assert "--force" in refusal(node, "device", "replace", "d1")
    node.cli("device", "replace", "d1", "--force")
    assert node.cli("cluster", "watch", check=False).returncode == 3

    api, named = swift(node), lost(node)
    listed = {path for path in objects if api.send("HEAD", path.rpartition("/")[0]).ok}
    assert named & listed == {path for path in listed if not api.send("GET", path).ok} != set()
    for number in range(12):
        api("PUT", f"/b{number}")
    for path in named & objects.keys():
        api.send("DELETE", path)
    assert node.cli("check", check=False).returncode == 3 and lost(node, "--accept-loss") == set()


@pytest.mark.long
def test_lost_fragments_are_reported_by_every_command(new_node, root):
    first, *others = cluster(new_node)
    first.cli("cluster", "policy", "add", "coded", "--erasure", "2+1")
    first.cli("cluster", "watch")
    objects = fill(first, "coded", "coded", count=16)
    for node in others:
        (node.folder / "d1").rename(root / f"{node.name}.dead")
    wait_until("both are out", lambda: summary(first)["devices"]["up"] == 1)
    for node in others:
        assert "--force" in refusal(node, "device", "replace", "d1")
        node.cli("device", "replace", "d1", "--force")

    for command in ["cluster", "watch"], ["cluster", "dispersion"], ["status"]:
        done = first.cli(*command, check=False)
        assert done.returncode == 3 and "Lost objects: 8" in done.stdout and "in place" not in done.stdout, done
    assert lost(first) == {path for path in objects if not swift(first).send("GET", path).ok}
    for node in others:
        node.kill()
        assert metric(node.up(), "kodiak_objects_lost") == 8


@pytest.mark.long
def test_status_and_probes_as_nodes_fail(new_node):
    first, *others = cluster(new_node, 5)
    assert summary(first)["health"] == "healthy"
    text = first.cli("status", "--max-used", 100).stdout
    assert "1 disk or 1 node without an outage, 2 disks or 2 nodes without data loss" in text
    others.pop().kill()
    assert (summary(first)["health"], summary(first)["may_fail"]["without_outage"]["nodes"]) == ("degraded", 0)
    assert "Node n5 is down" in advice(first) and first.cli("check", check=False).returncode == 2
    others.pop().kill()
    wait_until("a partition has no quorum", lambda: not health(first, "/readyz").ok)
    first.kill()
    assert summary(first.up())["health"] == "critical"
    wait_until("the node has rejoined", lambda: health(first, "/readyz/node").ok)
    minio = Api(first.endpoints()["s3"]["url"] + "/minio/health/")
    assert [minio.send("GET", name).status_code for name in ("live", "ready", "cluster")] == [200, 200, 503]
    others.pop().kill()
    wait_until("the node is in a minority", lambda: "cut off" in health(first, "/readyz/node").text)
    assert [minio.send("GET", name).status_code for name in ("live", "ready", "cluster")] == [200, 503, 503]


@pytest.mark.long
def test_idle_devices_compare_nothing_until_one_has_missed_a_write(new_node):
    first, _, behind = nodes = cluster(new_node)
    fill(first, count=1)

    def is_idle():
        calls = [metric(node, "kodiak_peer_calls_total", "digests") for node in nodes]
        passes = metric(first, "kodiak_job_passes_total", '"heal"') + 3
        wait_until("three passes have ended", lambda: metric(first, "kodiak_job_passes_total", '"heal"') >= passes)
        return calls == [metric(node, "kodiak_peer_calls_total", "digests") for node in nodes]

    account = swift(first)
    # A search stores the node's pending audit entries, which the device would otherwise miss.
    for node in nodes:
        node.cli("audit")
    wait_until("every device has them", lambda: "out of sync" not in first.cli("cluster", "dispersion").stdout)
    # A device that cannot raise its timestamp ceiling refuses writes.
    fault(behind, full=f"{behind.folder}/d1/ceiling")
    wait_until("the devices are idle", is_idle)
    account("PUT", "/filled/missed")
    assert "out of sync" in first.cli("cluster", "dispersion").stdout
    fault(behind, full=None)
    wait_until("it is repaired", lambda: "out of sync" not in first.cli("cluster", "dispersion").stdout)
    wait_until("the devices are idle again", is_idle)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs a second user")
def test_the_command_socket_serves_only_the_nodes_user(new_node):
    files = open_files(new_node().init("--devices", 1, "--part-power", 5).up())
    sockets = re.findall(r"(\d+) @(kodiak-node-\w+)", Path("/proc/net/unix").read_text())
    [name] = [name for inode, name in sockets if f"socket:[{inode}]" in files]

    def response(user):
        with socket.socket(socket.AF_UNIX) as connection:
            try:
                os.seteuid(user)
                connection.connect("\0" + name)
                connection.sendall(b'"Status"\n')
                return connection.recv(7)
            except ConnectionError:
                return b""
            finally:
                os.seteuid(0)

    assert [response(0), response(65534)] == [b'{"Done"', b""]


@pytest.mark.long
@pytest.mark.parametrize("device", ["d1", "d2"])
def test_lost_versions_and_keys_are_named_and_can_be_cleared(new_node, root, device):
    node, stored = new_node().up("--devices", 2), []
    s3 = node.s3()
    for bucket in (f"bucket{number}" for number in range(24)):
        s3.create_bucket(Bucket=bucket)
        s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
        for key in "aabb":
            version = s3.put_object(Bucket=bucket, Key=key, Body=b"x", ServerSideEncryption="AES256")["VersionId"]
            stored.append((bucket, key, version))
    node.cli("keyring", "export", root / "keys")
    node.stop()
    shutil.rmtree(node.folder / device)
    node.cli("device", "replace", device, "--force")
    node.up().cli("cluster", "watch", check=False)
    has_keys = json.loads(node.cli("keyring", "list", "--json").stdout) != []
    assert ("has no key version" in node.cli("check", check=False).stdout) != has_keys
    node.cli("keyring", "import", root / "keys")

    def lost_versions():
        return {it["version"] for it in json.loads(node.cli("check", "--json", check=False).stdout)["objects"]} - {None}

    api = swift(node)
    assert lost_versions()
    for bucket in {bucket for bucket, _, _ in stored}:
        api("PUT", f"/{bucket}", headers={"X-Versions-Enabled": "true"})
    for bucket, key, version in stored:
        assert api.send("DELETE", f"/{bucket}/{key}?version-id={version}").status_code in (204, 404)
    assert not lost_versions()


def test_fullness_agrees_with_df(new_node):
    node = new_node().up("--services", "none")
    percent = summary(node)["space"]["fullest_percent"]
    by_df = subprocess.check_output(["df", "--output=pcent", node.folder], text=True).split()[1]
    # df rounds up, and other tests write to the same disk.
    assert abs(percent - int(by_df.rstrip("%"))) <= 3
    warned = node.cli("status", "--max-used", 0, check=False)
    assert percent == 0 or (warned.returncode, "% full" in warned.stdout) == (2, True)
