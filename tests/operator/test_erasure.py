"""Erasure coding on one node and on few, from the commands that an operator types."""

import json
import random
import shlex
import shutil

import pytest
from nodes import FREE_PORT, kodiak, wait_until
from stores import advice, assert_stored, configure, fill, refusal, summary, swift
from test_disks import small_disk

STORE_ONLY = ("--services", "none")


def fill_buckets(node, policy="Policy-0", prefix="bucket"):
    return {key: value for it in range(6) for key, value in fill(node, f"{prefix}{it}", policy, 4).items()}


def crash_and_lose(node, *disks):
    node.kill()
    for disk in disks:
        shutil.rmtree(node.folder / disk)
    return node.up()


def survives(node):
    return [(it["survives"]["disks"], it["survives"]["nodes"]) for it in summary(node)["policies"]]


def test_six_disks_keep_everything_through_a_crash_that_kills_two(new_node, root):
    disks = [root / f"disk {number}" for number in range(6)]
    node = new_node().up("--device", *disks, "--services", "image")
    assert "(erasure code 4+2) survives the loss of any 2 disks, but not of a node. Usable" in node.log_text()
    assert "devices d1, d2, d3, d4, d5, d6 share a disk" in node.log_text()
    objects, content = fill_buckets(node), random.Random(1).randbytes(500_000)
    node.s3().create_bucket(Bucket="secret")
    node.s3().put_object(Bucket="secret", Key="key", Body=content, ServerSideEncryption="AES256")
    glance = node.glance(node.admin_token())
    image = glance("POST", "/images", json={"disk_format": "raw", "container_format": "bare"}).json()["id"]
    glance("PUT", f"/images/{image}/file", data=content, headers={"Content-Type": "application/octet-stream"})

    objects |= fill(crash_and_lose(node, disks[0]), "degraded", count=8)
    assert_stored(crash_and_lose(node, disks[1]), objects)
    assert swift(node).send("PUT", "/degraded/refused", data=content).status_code == 503
    assert "Writes over 16 KiB to Policy-0 can fail" in advice(node)
    for name in "d1", "d2":
        node.cli("device", "replace", name)
    node.cli("cluster", "watch")
    assert_stored(crash_and_lose(node, *disks[2:4]), objects)
    assert node.s3().get_object(Bucket="secret", Key="key")["Body"].read() == content
    assert node.glance(node.admin_token())("GET", f"/images/{image}/file").content == content


@pytest.mark.parametrize(("count", "choice"), [(1, "1 replica"), (2, "2 replicas"), (4, "3+1"), (5, "3+2"), (8, "4+2")])
def test_the_protection_follows_the_number_of_disks(new_node, root, count, choice):
    options = [f"--device={root}/disk{number}" for number in range(count)]
    node = new_node().up(*options, *STORE_ONLY)
    assert f"{choice}) " in node.log_text()
    assert "no effect" not in node.cli("up", *options).stderr
    assert node.cli("up", "--device", root / "x", "--erasure", "9+1", "--index", root).stderr.count("no effect") == 3


def test_impossible_layouts_create_no_store(new_node, root):
    node, disk = new_node(), root / "disk"
    (root / "used/file").mkdir(parents=True)
    for options, error in [
        (("--devices", 5, "--erasure", "4+2"), "6 fragments need 6 devices"),
        (("--erasure", "4+2", "--replicas", 3), "cannot be used with"),
        (("--device", disk, disk / "inner"), "overlaps"),
        (("--device", disk, root / "used"), "not empty"),
        (("--device", root / "none/*"), "matches no directory"),
        (("--device", root / "disk-{1...4}"), "does not expand lists"),
        (("--device", f"{disk},{root}/other"), "does not expand lists"),
        (("--device", root), "contains the data directory"),
        (("--device", disk, "--index", disk / "index"), "inside a device"),
    ]:
        assert error in node.cli("up", *options, check=False).stderr
        assert not node.config.exists()


def test_a_pattern_does_not_become_a_device(new_node, root):
    node = new_node().up()
    for command in ("add", "d9"), ("replace", "d1"):
        for name, error in ("none-*", "matches no directory"), ("disk-{1...4}", "does not expand lists"):
            assert error in node.cli("device", *command, root / name, check=False).stderr
            assert not (root / name).exists()


def test_objects_of_32_kib_take_less_than_twice_their_size(new_node):
    node = new_node().up("--erasure", "4+2", *STORE_ONLY)
    api = swift(node)
    api("PUT", "/small")
    for number in range(100):
        api("PUT", f"/small/{number}", data=random.Random(number).randbytes(32 << 10))
    node.stop()
    files = [*node.folder.glob("d?/volumes/*"), *node.folder.glob("d?/index/*.sst")]
    print(ratio := sum(file.stat().st_size for file in files) / (100 * 32 << 10))
    assert 1.5 < ratio <= 1.9


def test_a_policy_on_a_standalone_node_raises_the_rest_and_survives_a_restore(new_node, root):
    node = new_node().up("--devices", 6, *STORE_ONLY)
    node.cli("recovery", "create", root / "kit", KODIAK_PASSPHRASE="a long passphrase")
    objects, add = fill_buckets(node), ("cluster", "policy", "add")
    assert "needs 7 devices" in refusal(node, *add, "cold", "--erasure", "5+2")
    assert "already exists" in refusal(node, *add, "policy-0", "--erasure", "4+2")
    assert "`available`" in refusal(node, *add, "cold", "--erasure", "4+2", "--mode", "available")
    assert survives(node) == [(0, 0)]
    printed = node.cli(*add, "cold", "--erasure", "4+2", "--default").stdout
    assert "Policy-0 (5 replicas) survives the loss of any 2" in printed
    assert "cold (erasure code 4+2) survives the loss of any 2" in printed
    objects |= fill_buckets(node, "cold", "coded")
    node.kill()

    restored, disks = new_node("restored"), [node.folder / f"d{number}" for number in range(3, 7)]
    restored.cli("recovery", "restore", root / "kit", *disks, KODIAK_PASSPHRASE="a long passphrase")
    assert_stored(restored.up(), objects)
    policies = json.loads(restored.cli("cluster", "policy", "list", "--json").stdout)["policies"]
    assert [policy["default"] for policy in policies] == [False, True]


@pytest.mark.parametrize("kind", ["standalone", pytest.param("cluster", marks=pytest.mark.long)])
def test_a_store_that_falls_short_starts_and_names_its_remedy(new_node, kind):
    node, model = new_node().up("--devices", 4, *STORE_ONLY), new_node("model").up("--erasure", "3+1", *STORE_ONLY)
    node.stop()
    shutil.copy(model.folder / "rings/object-0.ring", node.folder / "rings")
    node.config.write_text(node.config.read_text().replace("[cluster]", '[cluster]\nprotection = [{erasure = "3+1"}]'))
    if kind == "cluster":
        node.cli("cluster", "convert", "--node", "n1", "--cluster-listen", FREE_PORT)
    node.up().cli("cluster", "watch")
    objects = fill_buckets(node)
    command = kodiak("config", "check", node.config).stderr.split("run: kodiak ")[1].splitlines()[0]
    assert command in advice(node) and survives(node) == [(0, 0)]
    kodiak(*shlex.split(command))
    node.cli("cluster", "watch")
    assert "set-replicas" not in advice(node) and survives(node) == [(1, 0)]
    assert_stored(crash_and_lose(node, "d2"), objects)


@pytest.mark.long
def test_a_stronger_policy_raises_the_one_that_holds_the_images(new_node):
    node = new_node().up("--devices", 4, *STORE_ONLY)
    node.cli("cluster", "policy", "add", "second", "--replicas", 1, "--default")
    node.stop()
    node.cli("enable", "identity", "image")
    node.up().cli("cluster", "policy", "add", "cold", "--erasure", "3+1")
    assert survives(node) == [(1, 0)] * 3


@pytest.mark.long
@pytest.mark.parametrize("origin", ["init", "standalone"])
def test_three_nodes_survive_a_node_or_two_disks(new_node, origin):
    first, objects = new_node(), {}
    if origin == "init":
        first.init("--devices", 4, "--erasure", "4+2", "--part-power", 6).up()
        assert "needs 2 more devices" in advice(first)
        objects = fill(first, count=2)
        assert swift(first).send("PUT", "/filled/large", data=bytes(20_000)).status_code == 503
    else:
        objects = fill(first.up("--erasure", "4+2", *STORE_ONLY))
        first.stop()
        first.cli("cluster", "convert", "--node", "n1", "--cluster-listen", FREE_PORT)
        first.up()
    second, third = (new_node(name).join(first, "--devices", 4).up() for name in ("n2", "n3"))
    wait_until("the fragments have spread", lambda: survives(first) == [(2, 1)], 600)
    first.cli("cluster", "watch")
    objects |= fill_buckets(second)
    first.kill()
    assert_stored(third, objects)
    objects |= fill(third, "degraded", count=8)
    first.up().cli("cluster", "watch")
    crash_and_lose(second, "d1")
    assert_stored(crash_and_lose(third, "d2"), objects)


def test_an_index_on_another_path_can_be_moved_lost_and_rolled_back(new_node, root):
    node, ssd = new_node().up("--devices", 2, *STORE_ONLY), root / "ssd"
    objects = fill(node, count=8)

    def restart(places):
        assert_stored(node.up(), objects)
        assert [len(list(folder.glob("d*/index/CURRENT"))) for folder in (node.folder, ssd)] == places
        objects.update(fill(node, f"after{len(objects)}", count=4))

    node.stop()
    ssd.mkdir()
    configure(node, "index", path=str(ssd))
    restart([0, 2])
    node.stop()
    shutil.copytree(ssd, root / "backup")
    restart([0, 2])
    node.stop()
    assert node.log_text().count("needles=0") == 3, "an index was rebuilt"
    shutil.copytree(root / "backup", ssd, dirs_exist_ok=True)
    restart([0, 2])

    node.stop()
    for index in ssd.glob("*/index"):
        shutil.rmtree(index)
        shutil.copytree(root / "backup" / index.relative_to(ssd), index)
    restart([0, 2])

    ssd.rename(root / "unmounted")
    wait_until("both are rebuilt", lambda: node.log_text().count("device reopened") == 2)
    assert "is unusable" in advice(node)
    objects |= fill(node, "meanwhile", count=8)
    node.kill()
    restart([2, 0])
    node.kill()
    (root / "unmounted").rename(ssd)
    restart([0, 2])


def test_an_only_replica_that_has_lost_records_is_not_copied(new_node):
    node = new_node().up(*STORE_ONLY)
    node.stop()
    (node.folder / "d1/lost-records").touch()
    assert "lost log records" in refusal(node.up(), "cluster", "set-replicas", 3, "--force")
    assert "lost log records" in refusal(node, "cluster", "policy", "add", "cold", "--erasure", "2+1")


def test_listings_are_unavailable_until_lost_records_are_accepted(new_node):
    node = new_node().up(*STORE_ONLY)
    fill(node, count=1)
    node.stop()
    (node.folder / "d1/lost-records").touch()
    assert swift(node.up()).send("GET", "/filled").status_code == 503

    (node.folder / "d1/lost-records").unlink()
    wait_until("the listing is served", lambda: swift(node).send("GET", "/filled").status_code == 200)


def test_replicas_that_would_not_fit_are_refused(new_node, root):
    with small_disk(root / "small", "200m") as disk:
        node = new_node().up("--device", *(disk / name for name in "abcde"), "--replicas", 1, *STORE_ONLY)
        fill(node, count=1)
        swift(node)("PUT", "/filled/large", data=bytes(45 << 20))
        assert "from 1 to 5 replicas" in refusal(node, "cluster", "set-replicas", 5)
        assert "from 1 to 5 replicas" in refusal(node, "cluster", "policy", "add", "cold", "--erasure", "3+2")


def test_status_and_watch_wait_for_the_fragments_that_a_returning_disk_has_missed(new_node, root):
    node = new_node().up("--erasure", "2+1", *STORE_ONLY)
    node.stop()
    (node.folder / "d1").rename(root / "away")
    objects = fill(node.up(), count=8)
    node.stop()
    (root / "away").rename(node.folder / "d1")
    configure(node, "storage.repair", rate=1)
    assert "Wait for the repair" in advice(node.up()) and summary(node)["health"] == "degraded"
    assert node.cli("cluster", "watch", "--timeout", 1, check=False).returncode == 2
    node.stop()
    configure(node, "storage.repair", rate=1 << 30)
    node.up().cli("cluster", "watch")
    assert_stored(crash_and_lose(node, "d2"), objects)


def test_large_objects_and_their_ranges_are_read_with_a_disk_missing(new_node):
    node, content = new_node().up("--erasure", "3+1", *STORE_ONLY), random.Random(2).randbytes(13_000_001)
    node.s3().create_bucket(Bucket="large")
    node.s3().put_object(Bucket="large", Key="plain", Body=content)
    node.s3().put_object(Bucket="large", Key="encrypted", Body=content, ServerSideEncryption="AES256")
    s3 = crash_and_lose(node, "d1").s3()
    for begin in 0, 1, 2_000_000, 0:
        for key in "plain", "encrypted":
            assert s3.get_object(Bucket="large", Key=key, Range=f"bytes={begin}-")["Body"].read() == content[begin:]


@pytest.mark.parametrize("origin", ["raised", pytest.param("new", marks=pytest.mark.long)])
@pytest.mark.parametrize("moment", ["stopped", pytest.param("running", marks=pytest.mark.long)])
def test_listings_survive_the_loss_of_the_index_path_and_a_disk(new_node, root, origin, moment):
    layout = ("--devices", 3) if origin == "raised" else ("--erasure", "2+1")
    node = new_node().up(*layout, "--index", root / "ssd", *STORE_ONLY)
    objects = fill_buckets(node)
    for path in list(objects)[::5]:
        swift(node)("DELETE", path)
        del objects[path]
    if origin == "raised":
        assert any("flushed" in it.read_text() for it in node.folder.glob("d?/listing-sources.json"))
        node.cli("cluster", "set-replicas", 3)
    node.cli("cluster", "watch")
    if moment == "stopped":
        node.kill()
    (node.folder / "d1").rename(root / "dead")
    (root / "ssd").rename(root / "dead ssd")
    if moment == "stopped":
        node.up()
    else:
        wait_until("both are rebuilt", lambda: node.log_text().count("device reopened") == 2)
    assert_stored(node, objects)
    assert len(swift(node)("GET").text.split()) == 6


def test_a_missing_device_adds_no_capacity(new_node):
    node = new_node().up("--erasure", "2+1", *STORE_ONLY)
    before = summary(node)["policies"][0]["usable_bytes"]
    assert summary(crash_and_lose(node, "d1"))["policies"][0]["usable_bytes"] == pytest.approx(before, rel=0.02)


def test_a_warning_about_a_damaged_fragment_names_its_device(new_node):
    node = new_node().up("--erasure", "2+1", *STORE_ONLY)
    objects = fill(node, count=4)
    start = objects["/filled/3"][:32]
    [segment] = [it for it in node.folder.glob("d?/volumes/*") if start in head(it)]
    with segment.open("r+b") as file:
        file.seek(head(segment).index(start))
        file.write(bytes(32))
    assert_stored(node, objects)
    warning = next(line for line in node.log_text().splitlines() if "fragment is damaged" in line)
    assert f"device {segment.parent.parent.name}:" in warning and 'node="local"' in warning


def head(segment):
    with segment.open("rb") as file:
        return file.read(4 << 20)
