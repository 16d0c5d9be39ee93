"""A cloud is restored at another site from its checkpoints."""

import re
import shlex
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from checkpoints import BUCKET, SECRET, checkpoint, content, nova, status, with_types, write_attached
from database_clouds import add_image, read_image, refusal, sqlite, user_names
from nodes import TIMEOUT, psql, wait_until
from sites import Minio, rules
from stores import advice, configure, metric, summary
from test_cluster_services import check_catalog_names, create, grow, needs_qemu, qemu_io, restore

pytestmark = needs_qemu
long = pytest.mark.long


def test_the_kit_restores_a_cloud_in_an_empty_directory(new_node, offsite):
    old, new = offsite.standalone(new_node("old")), new_node("new")
    cinder, token, image = with_types(old), old.admin_token(), add_image(old, content(1))
    kept, lost = (create(cinder, "volume", size=1, volume_type=kind) for kind in ("store", "file"))
    write_attached(cinder, kept, "write -P 7 1M 4k")
    checkpoint(old)
    listed = old.cli("checkpoint", "list").stdout
    assert "applied database migration" not in old.log_text().rpartition("control plane running")[2]
    assert lost in listed and kept not in listed
    old.kill()

    report = offsite.restore(new)
    assert lost in report and "uploads a full copy of its data to far/checkpoints" in report
    cinder = new.up().cinder(new.admin_token())
    assert read_image(new, image) == content(1)
    qemu_io(cinder, kept, "read -P 7 1M 4k")
    assert status(cinder, "volume", lost) == "error"
    assert new.cinder(token).send("GET", "/volumes").status_code == 401
    check_catalog_names(new, cinder.headers["X-Auth-Token"])


@long
def test_only_new_chunks_travel_encrypted_and_old_ones_expire(new_node, offsite):
    old = offsite.standalone(new_node("old"), keep=2)
    checkpoint(old)
    old.keystone(old.admin_token()).create("/users", user={"name": "a-recognisable-name"})
    first = add_image(old, content(1))
    checkpoint(old)
    before, second = offsite.names("/data/"), add_image(old, content(1, 3))
    assert len(before) == 2 and "Sent 1 new chunk." in old.cli("checkpoint", "create").stdout
    [third] = offsite.names("/data/") - before
    digests = [digest.encode() for [digest] in sqlite(old, "SELECT digest FROM chunks")]
    for name in offsite.names():
        stored = name.encode() + offsite.read(name)
        assert not any(it in stored for it in [content(1)[:16], b"recognisable", b"SQLite", b"OS_PASSWORD", *digests])
        assert not offsite.read(name).startswith(b"\x28\xb5\x2f\xfd"), "only compressed"

    offsite.s3.delete_object(**BUCKET, Key=third)
    with_both = checkpoint(old)
    old.glance(old.admin_token())("DELETE", f"/images/{second}")
    checkpoint(old)
    offsite.restore(new := new_node("new"), "--checkpoint", with_both)
    checkpoint(old)
    assert offsite.names("/data/") == before and len(offsite.names("/heads/")) == 2
    assert [read_image(new.up(), first), read_image(new, second)] == [content(1), content(1, 3)]
    assert "a-recognisable-name" in user_names(new)


@long
def test_kills_during_a_checkpoint_and_a_restore(new_node, offsite):
    old, images = offsite.standalone(new_node("old"), keep=1), {}
    checkpoint(old)
    for seed, moment in enumerate([b"/data/", b".database.", b"DELETE /"]):
        image = add_image(old, content(seed, 20))
        offsite.silence_after(moment)
        with ThreadPoolExecutor() as threads:
            threads.submit(checkpoint, old)
            assert offsite.triggered.wait(TIMEOUT)
            old.kill()
        offsite.resume()
        offsite.restore(new := new_node(f"new{seed}"))
        configure(new, "checkpoint", bucket="elsewhere")
        new.up()
        assert all(read_image(new, it) == data for it, data in images.items())
        assert new.glance(new.admin_token()).send("GET", f"/images/{image}/file").ok == (moment == b"DELETE /")
        new.kill()
        sent = old.up().cli("checkpoint", "create").stdout
        assert moment == b"/data/" or "Sent 0 new" in sent
        images[image] = content(seed, 20)

    new = new_node("new")
    for moment in ".database.", max(offsite.names("/data/"), key=lambda name: int(name.split(".")[1])):
        offsite.silence_after(moment.encode())
        new.spawn(*offsite.command("--data", new.folder), **SECRET)
        assert offsite.triggered.wait(TIMEOUT), new.log_tail()
        new.kill()
        offsite.resume()
        assert "has not completed" in refusal(new)
        assert "has not completed" in new.cli("status", check=False).stderr
    offsite.restore(new)
    new.up()
    assert all(read_image(new, it) == data for it, data in images.items())


@long
def test_a_cluster_on_postgresql_with_a_stalled_writer(new_node, new_database, offsite):
    database, target = new_database(), new_database()
    first = offsite.protect(new_node().init("--devices", 1, "--part-power", 5, KODIAK_DATABASE=database), keep=1)
    second, third = grow(first, new_node)
    token, cinder = first.admin_token(), first.cinder(first.admin_token())
    checkpoint(first)
    base = add_image(first, b"\5" * (2 << 20))
    derived = create(cinder, "volume", size=1, imageRef=base)
    first.glance(token)("DELETE", f"/images/{base}")
    snapshot = create(cinder, "snapshot", volume_id=derived)
    backups = [create(cinder, "backup", volume_id=derived, metadata=it) for it in ({}, {"encrypted": "true"})]
    stranded, image = create(cinder, "volume", size=1), add_image(first, content(1, 20))
    write_attached(third.cinder(token), derived, "write -P 6 0 4k")

    offsite.silence_after(b"/data/")
    with ThreadPoolExecutor() as threads:
        stalled = threads.submit(second.cli, "checkpoint", "create", check=False)
        assert offsite.triggered.wait(TIMEOUT)
        write_attached(second.cinder(token), stranded, "write -P 8 3M 4k")
        second.process.send_signal(signal.SIGSTOP)
        offsite.resume()
        services = "/os-services?host=n2@store"
        wait_until("n2 is down", lambda: cinder("GET", services).json()["services"][0]["state"] == "down")
        checkpoint(first)
        second.process.send_signal(signal.SIGCONT)
        assert stalled.result().returncode == 1
    assert psql(database, "SELECT count(*) FROM manifests WHERE mark = 'checkpoint' AND until > 0") == "0"
    for node in first, second, third:
        node.kill()

    nodes = [new_node("m1").init("--devices", 1, "--part-power", 5).up()]
    nodes += [new_node(name).join(nodes[0], "--devices", 1).up() for name in ("m2", "m3")]
    nodes[0].cli("cluster", "watch")
    command = "checkpoint", "restore", offsite.kit
    for node in nodes:
        node.stop()
        assert "needs PostgreSQL" in node.cli(*command, check=False, **SECRET).stderr
        assert "holds a cloud" in node.cli(*command, "--database", database, check=False, **SECRET).stderr
        node.cli(*command, "--database", target, **SECRET)
        node.up()
    assert not any(member["other_users"] for member in nodes[0].status()["members"])
    cinder = nodes[2].cinder(nodes[0].admin_token())
    assert read_image(nodes[0], image) == content(1, 20)
    qemu_io(cinder, stranded, "read -P 8 3M 4k")
    qemu_io(cinder, derived, "read -P 6 0 4k")
    copies = [create(cinder, "volume", size=1, snapshot_id=snapshot), *(restore(cinder, it) for it in backups)]
    for volume in derived, *copies:
        qemu_io(cinder, volume, "read -P 5 4k 1M")
    checkpoint(nodes[1])


@long
def test_an_image_that_is_deleted_while_it_travels_arrives(new_node, offsite):
    old = offsite.standalone(new_node("old"))
    checkpoint(old)
    image = add_image(old, content(1, 40))
    offsite.silence_after(b"/data/")
    with ThreadPoolExecutor() as threads:
        writing = threads.submit(checkpoint, old)
        assert offsite.triggered.wait(TIMEOUT)
        assert "has been running for" in old.cli("status", check=False).stdout
        old.glance(old.admin_token())("DELETE", f"/images/{image}")
        wait_until("the sweeper has run", lambda: not sqlite(old, "SELECT id FROM manifests WHERE mark IS NULL"))
        offsite.resume()
        writing.result()
    after = old.cli("status", check=False)
    assert after.stdout and "has been running for" not in after.stdout, after
    offsite.restore(new := new_node("new"))
    assert read_image(new.up(), image) == content(1, 40)


@long
def test_clouds_with_the_same_key_keep_their_own_checkpoints(new_node, offsite):
    old, new, empty = offsite.standalone(new_node("old"), keep=1), new_node("new"), new_node("empty")
    add_image(old)
    time, before = checkpoint(old), offsite.names()
    offsite.restore(new)
    empty.folder.mkdir()
    shutil.copy(old.folder / "identity.key", empty.folder)
    for node in [new.up(), offsite.standalone(empty, keep=1)] * 2:
        checkpoint(node)
    assert before < offsite.names()
    assert "with --checkpoint" in offsite.refusal(other := new_node("other"))
    refused = other.cli("checkpoint", "restore", offsite.kit, "--listen", "198.51.100.1:80", check=False, **SECRET)
    assert "not an address of this machine" in refused.stderr
    assert "1 image" in offsite.restore(other, "--dry-run", "--checkpoint", time) and not other.folder.exists()
    theirs = offsite.names() - before
    checkpoint(old)
    assert theirs < offsite.names()


@long
def test_refusals_and_damage(new_node, offsite, root):
    old, new = offsite.standalone(new_node("old")), new_node("new")
    damaged = add_image(old, content(1, 1))
    cinder = with_types(old)
    volume = create(cinder, "volume", size=1, volume_type="store", imageRef=damaged, name="root")
    snapshot = create(cinder, "snapshot", volume_id=volume)
    checkpoint(old)
    [chunk], whole = offsite.names("/data/"), add_image(old, content(2, 1))
    checkpoint(old)
    assert "in use" in offsite.refusal(old)
    old.stop()
    assert "already has a control plane" in offsite.refusal(old)
    used = new_node("used").up("--services", "identity", "--devices", 1)
    used.cli("recovery", "create", root / "other.kit", **SECRET)
    store = new_node("store").up("--services", "none", "--devices", 1)
    store.s3().create_bucket(Bucket="mine")
    store.stop()
    assert "not empty" in store.cli("checkpoint", "restore", offsite.kit, check=False, **SECRET).stderr
    store.up().s3().head_bucket(Bucket="mine")

    changes, offsite.kit = root / "changes.toml", root / "other.kit"
    assert "from another cloud, or was written before [checkpoint]" in offsite.refusal(new)
    sections = re.findall(r"(?m)^\[(?:checkpoint|proxy.remote.far)\]\n(?:\w.*\n)+", old.config.read_text())
    changes.write_text("".join(sections))
    assert re.search("kit does not match .* another identity.key", offsite.refusal(new, "--settings", changes))
    configure(old, "proxy.remote.far", secret_key="rotated since")
    offsite.kit = root / "outdated.kit"
    old.cli("recovery", "create", offsite.kit, **SECRET)
    assert "see --settings" in offsite.refusal(new) and not new.folder.exists()

    [other] = offsite.names("/data/") - {chunk}
    offsite.s3.put_object(**BUCKET, Key=chunk, Body=offsite.read(other))
    error = offsite.refusal(new, "--settings", changes)
    assert chunk in error and f'part of image {damaged} "", snapshot {snapshot} "", volume {volume} "root".' in error
    assert damaged in offsite.restore(new, "--settings", changes, "--accept-loss")
    assert read_image(new.up(), whole) == content(2, 1)
    assert status(new.glance(new.admin_token()), "image", damaged) == "deactivated"


@long
def test_the_schedule_and_its_failures_show_in_status_and_metrics(new_node, offsite):
    old = offsite.standalone(new_node("old"), every="1s")
    wait_until("there are two checkpoints", lambda: len(offsite.names("/heads/")) > 1)
    assert metric(old, "kodiak_checkpoint_time_seconds") and "checkpoint" not in advice(old)
    offsite.refuse()
    wait_until("the failure shows", lambda: metric(old, "kodiak_checkpoint_failing"))
    assert "checkpoint failed" in advice(old) and summary(old)["health"] == "degraded"
    assert "Connection refused" in advice(old) and "ca_file" not in advice(old)
    offsite.resume()
    wait_until("it works again", lambda: not metric(old, "kodiak_checkpoint_failing"))


@long
def test_a_versioned_bucket_and_an_untrusted_certificate_are_reported(new_node, offsite):
    old = offsite.standalone(new_node("old"))
    assert not old.cli("checkpoint", "create").stderr
    for state in "Enabled", "Suspended":
        offsite.s3.put_bucket_versioning(**BUCKET, VersioningConfiguration={"Status": state})
        for command in "create", "list":
            assert ("bucket is versioned" in old.cli("checkpoint", command).stderr) == (state == "Enabled")
    assert "bucket is versioned" in old.log_text()

    private = new_node("private").up("--services", "none", "--devices", 1, "--tls")
    configure(old, "proxy.remote.far", endpoint=private.endpoints()["s3"]["url"])
    error = old.cli("checkpoint", "list", check=False).stderr
    assert "invalid peer certificate" in error and "ca_file" in error


@long
def test_a_restored_user_reaches_a_replicated_bucket_with_the_same_key(new_node, offsite):
    old, new = offsite.standalone(new_node("old")), new_node("new")
    keystone = old.keystone(old.admin_token())
    project = keystone.create("/projects", project={"name": "shop"})["id"]
    user = keystone.create("/users", user={"name": "ann"})["id"]
    [role] = keystone("GET", "/roles?name=member").json()["roles"]
    keystone("PUT", f"/projects/{project}/users/{user}/roles/{role['id']}")
    key = keystone("POST", f"/users/{user}/credentials/OS-EC2", json={"tenant_id": project}).json()["credential"]
    keys = {"aws_access_key_id": key["access"], "aws_secret_access_key": key["secret"]}
    for s3, bucket in (offsite.s3, "data"), (old.s3(**keys), "photos"):
        s3.create_bucket(Bucket=bucket)
        s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    s3.put_bucket_replication(Bucket="photos", ReplicationConfiguration=rules())
    checkpoint(old)
    s3.put_object(Bucket="photos", Key="cat", Body=b"after the checkpoint")
    old.cli("replication", "status", "--wait")
    old.kill()

    [command] = re.findall(r"kodiak (import .*) --data", offsite.restore(new))
    new.up().cli(*shlex.split(command))
    assert new.s3(**keys).get_object(Bucket="photos", Key="cat")["Body"].read() == b"after the checkpoint"
    new.s3(**keys).put_object(Bucket="photos", Key="dog", Body=b"")
    new.cli("import", "finish", "--all")


@long
def test_a_backup_in_an_external_store_needs_that_store(new_node, offsite, root):
    old = new_node("old").up("--devices", 1, "--services", "image,volume")
    old.stop()
    (root / "nas").mkdir()
    configure(old, "chunks.store.nas", kind="folder", path=str(root / "nas"))
    cinder = with_types(offsite.protect(old))
    volume = create(cinder, "volume", size=1, volume_type="file")
    qemu_io(cinder, volume, "write -P 3 0 4k")
    backup = create(cinder, "backup", volume_id=volume, container="nas")
    time = checkpoint(old)
    old.kill()
    assert backup in offsite.restore(new := new_node("new"))
    cinder = new.up().cinder(new.admin_token())
    qemu_io(cinder, restore(cinder, backup), "read -P 3 0 4k")
    cinder("DELETE", f"/volumes/{volume}")
    wait_until("the lost volume is deleted", lambda: not cinder.send("GET", f"/volumes/{volume}").ok)
    new.kill()

    shutil.rmtree(root / "nas")
    assert "chunks.store.nas" in offsite.refusal(bare := new_node("bare"), "--checkpoint", time)
    offsite.restore(bare, "--checkpoint", time, "--accept-loss")
    assert status(bare.up().cinder(bare.admin_token()), "backup", backup) == "error"


@long
def test_each_server_returns_in_the_state_that_its_disks_allow(new_node, offsite):
    old, new = new_node("old").up("--devices", 1, "--services", "image,volume,compute"), new_node("new")
    old.stop()
    configure(old, "compute.hypervisor", driver="test")
    configure(old, "compute", ram_allocation_ratio=10, cpu_allocation_ratio=10)
    cinder, api, image = with_types(offsite.protect(old)), nova(old), add_image(old)

    def wait(server, wanted):
        wait_until(f"{server} is {wanted}", lambda: status(api, "server", server) == wanted)

    def boot(root, *others):
        volumes = [it and create(cinder, "volume", size=1, volume_type=it, imageRef=image) for it in (root, *others)]
        disk = {"source_type": "volume", "destination_type": "volume", "delete_on_termination": True}
        disks = [disk | {"uuid": it, "boot_index": -1 if at else 0} for at, it in enumerate(volumes) if it]
        request = {"name": "s", "flavorRef": "1", "networks": "none", "imageRef": "" if root else image}
        server = api.create("/servers", server=request | {"block_device_mapping_v2": disks})["id"]
        wait(server, "ACTIVE")
        return server, volumes[-1]

    (running, attached), (stopped, extended), (on_file, _) = boot("store", "store"), boot("store"), boot("file")
    (local, freed), (partial, lost) = boot(None, "store"), boot("store", "file")
    api("POST", f"/servers/{stopped}/action", json={"os-stop": None})
    wait(stopped, "SHUTOFF")
    cinder("POST", f"/volumes/{extended}/action", json={"os-reset_status": {"status": "error_extending"}})
    checkpoint(old)
    old.kill()
    assert set(re.findall(r"  server (\S+)", offsite.restore(new))) == {on_file, local, partial}

    cinder, api = new.up().cinder(new.admin_token()), nova(new)
    wait(running, "ACTIVE")
    wait(stopped, "SHUTOFF")
    assert [status(api, "server", it) for it in (on_file, local, partial)] == ["ERROR", "ERROR", "SHELVED_OFFLOADED"]
    api("DELETE", f"/servers/{local}")
    api("DELETE", f"/servers/{partial}/os-volume_attachments/{lost}")
    wait_until("the volume is detached", lambda: lost not in api("GET", f"/servers/{partial}").text)
    for server, action in (partial, "unshelve"), (stopped, "os-start"):
        api("POST", f"/servers/{server}/action", json={action: None})
        wait(server, "ACTIVE")
    wait_until("the server is deleted", lambda: not api.send("GET", f"/servers/{local}").ok)
    assert [status(cinder, "volume", it) for it in (attached, freed, lost)] == ["in-use", "available", "error"]


@long
def test_many_chunks_go_through_minio_from_sqlite_to_postgresql_and_back(new_node, new_database, root, request):
    minio, node = Minio(root / "minio").start(), new_node("old").up("--devices", 1, "--services", "image")
    request.addfinalizer(minio.kill)
    minio.create("checkpoints")
    node.stop()
    configure(node, "proxy.remote.far", endpoint=minio.url, access_key=minio.keys[0], secret_key=minio.keys[1])
    configure(node, "checkpoint", remote="far", bucket="checkpoints", keep=1)
    configure(node, "chunks", size=4096, compress=True)
    data = content(1, 5) + b"compressible" * 1000
    image = add_image(node.up(), data)
    for name, options in ("second", ["--database", new_database()]), ("third", []):
        checkpoint(node)
        assert "Sent 0 new" in node.cli("checkpoint", "create").stdout
        node.cli("recovery", "create", kit := root / f"{name}.kit", **SECRET)
        node.kill()
        node = new_node(name)
        node.cli("checkpoint", "restore", kit, "--listen", "127.0.0.1:0", *options, **SECRET)
        assert read_image(node.up(), image) == data
