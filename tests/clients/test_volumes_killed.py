"""Volumes and images while the program that makes them is killed: nothing stays half done, nothing is left behind."""

import contextlib
import glob
import os
import random
import select
import signal
import sqlite3
import subprocess
import threading
import time

import openstack as sdk
import pytest
from conftest import connect, down, up
from keystoneauth1.exceptions import ClientException

# Times that the program is killed.
ROUNDS = int(os.environ.get("KODIAK_VOLUME_KILLS", 4))
CONTENT = b"what has to be there again" * (1 << 20)
# Things of a kind that are kept from round to round: each has its bytes, and disks are not endless.
KEPT = 5
# Whatever has not become what it was to be by then is stuck.
PATIENCE = 300
# How much later it is after each start: what died with the program is given up, and what was freed is deleted.
LATER = 20
ABANDONED = f"freed >= {1 << 62}"
# Makes the program's clock one that can be set.
[CLOCK] = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")


def content_of(image):
    """What it begins with. Images that are sent have no bytes in common."""
    return CONTENT if image.name == "made" else image.id.encode() * (1 << 18)


def until_none(things):
    """Waits until there are none of them any more."""
    end = time.monotonic() + PATIENCE
    while left := things():
        assert time.monotonic() < end, left


class Cloud:
    """A cloud of its own, which is killed and comes back."""

    def __init__(self, data):
        self.data = data
        self.minutes = 0
        # Ids of images of which it has said that they have their bytes, or will have them.
        self.promised = set()

    def up(self):
        self.minutes += LATER
        clock = {"LD_PRELOAD": CLOCK, "FAKETIME": f"+{self.minutes}m", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        self.endpoints = up(self.data, env={**os.environ, **clock})
        self.connection = connect(self.endpoints["identity"])
        return self.connection.block_storage

    def kill(self):
        process = os.pidfd_open(self.endpoints["pid"])
        signal.pidfd_send_signal(process, signal.SIGKILL)
        # Until it has ended: `up` would find it and be content.
        select.select([process], [], [])
        os.close(process)

    def file(self, volume):
        return self.data / "volumes" / f"volume-{volume.id}.raw"

    def check(self, volume):
        with self.file(volume).open("rb") as file:
            assert file.read(len(CONTENT)) == CONTENT, volume
            assert file.seek(0, os.SEEK_END) == volume.size << 30

    def send_image(self, place):
        """Makes an image of bytes that are sent to it as its `file`, or to the `stage` from which it is imported."""
        images = self.connection.image
        image = images.create_image("sent", disk_format="raw", container_format="bare", allow_duplicates=True)
        kind = {"Content-Type": "application/octet-stream"}
        sent = images.put(f"/images/{image.id}/{place}", data=content_of(image), headers=kind)
        if place == "stage":
            self.import_image(image)
        elif sent.ok:
            self.promised.add(image.id)

    def import_image(self, image):
        """Has an image made of what was staged, if that has come as a whole."""
        method = {"method": {"name": "glance-direct"}}
        if self.connection.image.post(f"/images/{image.id}/import", json=method).ok:
            self.promised.add(image.id)

    def take_image_away(self, image):
        """Takes away an image that has the bytes that it should have."""
        if image.status == "active":
            content = content_of(image)
            # What follows in that of a volume is a GiB of zeros.
            part = {"Range": f"bytes=0-{len(content) - 1}"} if image.name == "made" else {}
            assert self.connection.image.get(f"/images/{image.id}/file", headers=part).content == content, image
        else:
            assert image.id not in self.promised, image
        self.promised.discard(image.id)
        self.connection.image.delete_image(image)

    def settled(self, volumes):
        """Waits until everything has become what it was to be. Who used volumes when the program died lets them go."""
        for attachment in volumes.attachments():
            volumes.delete_attachment(attachment)

        def unsettled():
            things = [*volumes.volumes(), *volumes.snapshots(), *volumes.backups()]
            assert not [thing for thing in things if "error" in thing.status], things
            images = [image for image in self.connection.image.images() if image.status not in ("queued", "active")]
            # Who staged one when the program died goes on.
            for image in images:
                if image.status == "uploading":
                    self.import_image(image)
            return images + [thing for thing in things if thing.status != "available"]

        until_none(unsettled)

    def chunks(self, condition="1 = 1"):
        """How many chunks may have an object in the store, whether something names them or not."""
        with contextlib.closing(sqlite3.connect(f"file:{self.data / 'control.db'}?mode=ro", uri=True)) as database:
            return database.execute(f"SELECT COUNT(*) FROM chunks WHERE {condition}").fetchone()[0]

    def stored(self):
        """Bytes of chunks that something names."""
        stores = self.connection.image.get("/info/stores/detail").json()["stores"]
        return stores[0]["properties"]["stored"]

    def exports(self):
        """Processes that serve volumes, and what is in the folder of their sockets."""
        servers = subprocess.run(["pgrep", "-af", f"^qemu.*{self.data}"], capture_output=True, text=True)
        return servers.stdout.splitlines() + [*(self.data / "nbd").iterdir()]


@pytest.fixture
def cloud(tmp_path_factory):
    # Sockets have short names.
    cloud = Cloud(tmp_path_factory.mktemp("killed") / "data")
    yield cloud
    down(cloud.data)


def use(volumes, volume):
    attachment = volumes.create_attachment(volume, connector={"host": "h"}, instance=None)
    volumes.complete_attachment(attachment)
    volumes.delete_attachment(attachment)


def work(cloud, chance, base, others):
    """Begins as much as the program lives to do."""
    volumes = cloud.connection.block_storage
    todo = [
        lambda volume: volumes.extend_volume(volume, volume.size + 1),
        lambda volume: volumes.create_backup(volume_id=volume.id),
        lambda volume: volumes.delete_volume(volume),
        lambda volume: volumes.upload_volume_to_image(volume, "made", disk_format="raw", container_format="bare"),
        lambda volume: use(volumes, volume),
    ]
    chance.shuffle(todo)
    begin = [lambda begin=begin, volume=volume: begin(volume) for begin, volume in zip(todo, others)]
    begin += [
        lambda: volumes.create_volume(size=1, source_volid=base.id),
        lambda: volumes.create_snapshot(volume_id=base.id),
        lambda: cloud.send_image("file"),
        lambda: cloud.send_image("stage"),
    ]
    for backup in volumes.backups():
        if backup.status == "available":
            begin.append(lambda backup=backup: volumes.create_volume(size=backup.size, backup_id=backup.id))
    chance.shuffle(begin)
    for one in begin:
        one()


def thin_out(cloud, volumes, base):
    """Begins to take away what there is too much of, once it has been looked at."""
    for volume in [volume for volume in volumes.volumes() if volume.id != base.id][KEPT:]:
        cloud.check(volume)
        volumes.delete_volume(volume, cascade=True)
    for backup in [*volumes.backups()][KEPT:]:
        volumes.delete_backup(backup)
    for snapshot in [*volumes.snapshots()][KEPT:]:
        volumes.delete_snapshot(snapshot)
    images = [*cloud.connection.image.images()]
    for image in images[KEPT:] + [image for image in images[:KEPT] if image.status == "queued"]:
        cloud.take_image_away(image)


def nothing_is_left(cloud):
    """No file, no server of a volume, and no chunk."""
    assert not [*(cloud.data / "volumes").iterdir()]
    until_none(cloud.exports)
    cloud.kill()
    cloud.up()
    until_none(cloud.stored)
    # The chunks of writers that were killed are marked, and freed three days later.
    until_none(lambda: cloud.chunks(f"{ABANDONED} AND CAST(freed AS TEXT) NOT IN (SELECT name FROM orphans)"))
    cloud.kill()
    cloud.minutes += 3 * 24 * 60
    cloud.up()
    until_none(lambda: cloud.chunks(ABANDONED))
    # What was freed is kept for a while for those who read it.
    cloud.kill()
    cloud.up()
    until_none(cloud.chunks)


@pytest.mark.usefixtures("qemu_utils")
def test_nothing_stays_half_done(cloud):
    volumes, chance = cloud.up(), random.Random(6)
    cloud.connection.set_volume_quotas("admin", volumes=-1, snapshots=-1, backups=-1, gigabytes=-1, backup_gigabytes=-1)
    base = volumes.wait_for_status(volumes.create_volume(size=1), interval=0.1)
    with cloud.file(base).open("r+b") as file:
        file.write(CONTENT)
    for _ in range(ROUNDS):
        others = [one for one in volumes.volumes() if one.id != base.id and one.status == "available"]
        chance.shuffle(others)
        killer = threading.Timer(chance.uniform(0, 0.6), cloud.kill)
        killer.start()
        try:
            work(cloud, chance, base, others)
        except (sdk.exceptions.SDKException, ClientException, OSError):
            pass  # It may be killed while it is asked.
        killer.join()
        volumes = cloud.up()
        cloud.settled(volumes)
        thin_out(cloud, volumes, base)
    cloud.settled(volumes)
    for volume in volumes.volumes():
        cloud.check(volume)
    for image in cloud.connection.image.images():
        cloud.take_image_away(image)
    assert not cloud.promised
    for backup in volumes.backups():
        volumes.delete_backup(backup)
    for volume in volumes.volumes():
        volumes.delete_volume(volume, cascade=True)
    until_none(lambda: [*volumes.volumes(), *volumes.snapshots(), *volumes.backups()])
    nothing_is_left(cloud)
