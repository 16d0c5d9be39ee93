"""Images and volumes while a disk is full: that of the object store, of the volumes, or of the control plane's database.

Whatever is asked for then is done, or refused so that people know why. Once there is room all of it works, and nothing is left
of what did not.
"""

import concurrent.futures
import contextlib
import dataclasses
import http.server
import os
import pathlib
import re
import signal
import sqlite3
import subprocess
import threading
import time
import traceback

import openstack as sdk
import pytest
from conftest import KODIAK, configured, connect, down, up
from keystoneauth1.exceptions import ClientException

MIB = 1 << 20
# Of the small disk, and of everything that is written to it.
DISK, SIZE = 640 * MIB, 16 * MIB
# What stays free when it is full. Nothing fits, but volumes are still given to the back end: with less they are refused before.
LEFT = {"store": 0, "volumes": 8 * MIB, "database": 0}
# Seconds for an answer, and for what follows on it: a step is tried five times, and an image of a volume has a GiB.
ANSWER, END = 120, 300
# What the program may need more of memory than before.
MEMORY = 512 * MIB
NO_ROOM = re.compile(r"\b(full|no room|no space|available space|insufficient storage)\b", re.IGNORECASE)


class Disk:
    """A small file system."""

    def __init__(self, folder):
        self.folder, self.filler = folder, folder / "somebody-else"
        folder.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK}", "tmpfs", folder], check=True)

    def fill(self, left):
        """Somebody else takes all room but some."""
        with self.filler.open("ab") as file:
            while (more := self.free() - left) > 0:
                # The cloud takes some, and gives some back, meanwhile.
                with contextlib.suppress(OSError):
                    os.posix_fallocate(file.fileno(), file.seek(0, os.SEEK_END), min(more, MIB))

    def free(self):
        about = os.statvfs(self.folder)
        return about.f_bavail * about.f_frsize

    def close(self):
        # What still uses it is ending.
        subprocess.run(["umount", "--lazy", self.folder], check=True)


def settings(place, disk):
    """Has one thing on the small disk, and everything else beside it."""
    devices = [f'[[storage.devices]]\nname = "d{number}"\npath = "{disk}/d{number}"\n' for number in (1, 2, 3)]
    database, volumes = (f"{disk}/" if place == other else "" for other in ("database", "volumes"))
    return "\n".join([
        # Room that it has reserved is none for the filler.
        *(["[storage]\nallocate_step = 4194304\n", *devices] if place == "store" else []),
        f'[database]\nfile = "{database}control.db"\n',
        f'[volume.backend.file]\ndriver = "file"\nfolder = "{volumes}volumes"\n',
        '[volume.backend.object]\ndriver = "object"\n',
        "[image.import]\nprivate_addresses = true\nports = []\n",
        "[chunks]\nfree_after = 0\n",
        "[queue]\nlease = 10\n",
    ])


class Elsewhere(http.server.BaseHTTPRequestHandler):
    """A web server with an image that is never the same, and takes a second."""

    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", str(SIZE))
        self.end_headers()
        with contextlib.suppress(OSError):
            self.wfile.write(os.urandom(SIZE // 2))
            time.sleep(1)
            self.wfile.write(os.urandom(SIZE // 2))

    def log_message(self, *_):
        pass


@dataclasses.dataclass
class Outcome:
    """What came of something, and what people are told if that is nothing."""

    done: bool
    said: str = ""


class Refused(Exception):
    """In the words of the service."""


class Stuck(Exception):
    """Something does not end."""


def wait(ended, what):
    """Until it is true."""
    until = time.monotonic() + END
    while not (answer := ended()):
        if time.monotonic() > until:
            raise Stuck(what())
        time.sleep(0.05)
    return answer


def passes(status):
    """Whether a status is one of transition."""
    return status in ("backing-up", "restoring-backup") or status.endswith("ing") and not status.startswith("error")


class Cloud:
    """A cloud, and what is there before the disk is full."""

    def __init__(self, store, address):
        self.store, self.address = store, address
        self.connection = connect(store.endpoints["identity"])
        self.connection.session.timeout = ANSWER
        self.connection.set_volume_quotas("admin", volumes=-1, gigabytes=-1)
        for backend in "file", "object":
            kind = {"name": backend, "extra_specs": {"volume_backend_name": backend}}
            self.ask("volume", "POST", "/types", volume_type=kind)
        self.image = self.new_image()
        self.send(self.image, "file")
        self.origin, self.saved, self.shown, self.target = (self.new_volume() for _ in range(4))
        self.renew()
        # One for each who restores it.
        self.backups = [self.ended("backups", self.new("backups", volume_id=self.origin))["id"] for _ in range(2)]
        self.used = {backend: self.attach(self.new_volume(volume_type=backend)) for backend in ("file", "object")}

    def ask(self, service, verb, path, /, data=None, **body):
        """What a service answers."""
        sent = {"data": data, "headers": {"Content-Type": "application/octet-stream"}} if data else {"json": body or None}
        proxy, version = {"image": (self.connection.image, None), "volume": (self.connection.block_storage, "3.60")}[service]
        answer = proxy.request(path, verb, raise_exc=False, microversion=version, status_code_retries=0, **sent)
        if answer.status_code >= 400:
            said = re.search(r'"message":\s*"([^"]*)', answer.text)
            raise Refused(f"{answer.status_code} {said[1] if said else answer.text}")
        return answer.json() if answer.content else None

    def new(self, kind, **about):
        """Begins to make something of volumes; its id."""
        return self.ask("volume", "POST", f"/{kind}", **{kind[:-1]: about})[kind[:-1]]["id"]

    def new_volume(self, **about):
        volume = self.new("volumes", size=1, **{"volume_type": "file", **about})
        assert self.ended("volumes", volume)["status"] == "available"
        return volume

    def new_image(self):
        return self.ask("image", "POST", "/images", name="i", disk_format="raw", container_format="bare")["id"]

    def send(self, image, where):
        self.ask("image", "PUT", f"/images/{image}/{where}", data=os.urandom(SIZE))

    def attach(self, volume):
        """Has a volume used: the attachment, and where whoever uses it writes."""
        wanted = {"volume_uuid": volume, "connector": {"host": "h"}, "instance_uuid": None}
        made = self.ask("volume", "POST", "/attachments", attachment=wanted)["attachment"]
        self.ask("volume", "POST", f"/attachments/{made['id']}/action", **{"os-complete": None})
        info = made["connection_info"]
        return made["id"], f"nbd+unix:///{info['export']}?socket={info['socket']}"

    def renew(self):
        """Bytes that the store does not have, and an image that waits for its import."""
        self.staged = self.new_image()
        self.send(self.staged, "stage")
        for volume in self.origin, self.saved, self.shown:
            with (self.volumes / f"volume-{volume}.raw").open("r+b") as file:
                file.write(os.urandom(SIZE))

    def configured(self, section, name):
        """A path in the configuration."""
        text = (self.store.data / "kodiak.toml").read_text().partition(f"[{section}]")[2]
        return self.store.data / re.search(rf'^{name} = "(.*)"', text, re.MULTILINE)[1]

    @property
    def volumes(self):
        return self.configured("volume.backend.file", "folder")

    @property
    def database(self):
        return self.configured("database", "file")

    def memory(self):
        """The most that the program has had; it has to live."""
        status = pathlib.Path(f"/proc/{self.store.endpoints['pid']}/status").read_text()
        return int(re.search(r"VmHWM:\s*(\d+) kB", status)[1]) << 10

    def ended(self, kind, thing):
        """A thing as it is once it has become what it stays."""
        def shown():
            if kind == "images":
                return self.ask("image", "GET", f"/images/{thing}")
            return self.ask("volume", "GET", f"/{kind}/{thing}")[kind[:-1]]

        return wait(lambda: (now := shown()) and not passes(now["status"]) and now, lambda: f"{kind} {shown()['status']}")

    def messages(self, thing):
        """What people are told about a thing."""
        messages = self.ask("volume", "GET", "/messages")["messages"]
        return " ".join(message["user_message"] for message in messages if message["resource_uuid"] == thing)

    def became(self, kind, thing, about=None):
        """What came of making a thing. People may be told `about` another one."""
        shown = self.ended(kind, thing)
        if shown["status"] in ("available", "active"):
            return Outcome(True)
        if kind == "images":
            said = " ".join(task["message"] for task in self.ask("image", "GET", f"/images/{thing}/tasks")["tasks"])
        else:
            said = f"{self.messages(about or thing)} {shown.get('fail_reason') or ''}"
        return Outcome(False, f"{shown['status']}: {said}")

    def things(self):
        """Everything that is there, by kind and id, and its status."""
        there = {("images", image["id"]): image["status"] for image in self.ask("image", "GET", "/images")["images"]}
        for kind in "backups", "snapshots", "volumes":
            found = self.ask("volume", "GET", f"/{kind}/detail")[kind]
            there |= {(kind, thing["id"]): thing["status"] for thing in found}
        return there

    def remove(self, things):
        """Takes things away, and waits until they are gone."""
        volumes = {thing for thing in things if thing[0] == "volumes"}
        # A volume stays as long as it has snapshots.
        for some in things - volumes, volumes:
            for kind, thing in some:
                self.ask("image" if kind == "images" else "volume", "DELETE", f"/{kind}/{thing}")
            wait(lambda: not self.things().keys() & some, lambda: f"after their deletion: {self.things()}")

    def strays(self):
        """Files with bytes of disks that nobody has, or that could not be made."""
        whole = [thing for (_, thing), status in self.things().items() if not status.startswith("error")]
        files = [file for file in self.volumes.iterdir() if file.stat().st_blocks]
        return [file.name for file in files if not any(thing in file.name for thing in whole)]

    def wait_for_room(self):
        """Until the scheduler of volumes knows that there is some."""
        def knows():
            pools = self.ask("volume", "GET", "/scheduler-stats/get_pools?detail=true")["pools"]
            return all(pool["capabilities"]["free_capacity_gb"] > 0.1 for pool in pools)

        wait(knows, lambda: "the scheduler knows of no room")


# Where something cannot be done while the disk is full, by what is done. Each of them begins it, and returns what waits for
# its end.
NEEDS = {}


def needs(*places):
    def remember(do):
        NEEDS[do] = places
        return do

    return remember


@needs("store", "database")
def upload(cloud):
    image = cloud.new_image()
    cloud.send(image, "file")
    return lambda: cloud.became("images", image)


def import_of(cloud, image, **method):
    cloud.ask("image", "POST", f"/images/{image}/import", method=method)
    return lambda: cloud.became("images", image)


@needs("store", "database")
def glance_direct(cloud):
    image = cloud.new_image()
    cloud.send(image, "stage")
    return import_of(cloud, image, name="glance-direct")


@needs("database")
def import_of_staged(cloud):
    return import_of(cloud, cloud.staged, name="glance-direct")


@needs("store", "database")
def web_download(cloud):
    return import_of(cloud, cloud.new_image(), name="web-download", uri=cloud.address)


def volume_of(cloud, **source):
    volume = cloud.new("volumes", size=1, volume_type="file", **source)
    return lambda: cloud.became("volumes", volume)


@needs("volumes", "database")
def volume_of_image(cloud):
    return volume_of(cloud, imageRef=cloud.image)


@needs("volumes", "database")
def volume_of_volume(cloud):
    return volume_of(cloud, source_volid=cloud.origin)


@needs("volumes", "database")
def volume_of_backup(cloud):
    return volume_of(cloud, backup_id=cloud.backups[0])


@needs("volumes", "database")
def restore(cloud):
    backup = cloud.backups[1]
    cloud.ask("volume", "POST", f"/backups/{backup}/restore", restore={"volume_id": cloud.target})
    return lambda: cloud.became("volumes", cloud.target, about=backup)


@needs("volumes", "database")
def snapshot(cloud):
    made = cloud.new("snapshots", volume_id=cloud.origin)
    return lambda: cloud.became("snapshots", made)


@needs("store", "database")
def backup(cloud):
    made = cloud.new("backups", volume_id=cloud.saved)
    return lambda: cloud.became("backups", made)


@needs("store", "database")
def image_of_volume(cloud):
    action, wanted = "os-volume_upload_image", {"image_name": "i", "disk_format": "raw", "container_format": "bare"}
    image = cloud.ask("volume", "POST", f"/volumes/{cloud.shown}/action", **{action: wanted})[action]["image_id"]

    def end():
        assert cloud.ended("volumes", cloud.shown)["status"] == "available"
        if ("images", image) in cloud.things():
            return cloud.became("images", image)
        return Outcome(False, cloud.messages(cloud.shown))

    return end


def write(cloud, backend):
    content, url = cloud.store.data / "content", cloud.used[backend][1]
    content.write_bytes(os.urandom(SIZE))

    def qemu(*command):
        done = subprocess.run(command, capture_output=True, text=True, timeout=ANSWER)
        said = (done.stdout + done.stderr).strip()
        return Outcome(done.returncode == 0 and "failed" not in said, said)

    written = qemu("qemu-io", "-f", "raw", "-c", f"write -s {content} 0 {SIZE}", "-c", "flush", url)
    # All of it, and zeros behind it, whatever came before.
    done = qemu("qemu-img", "compare", "-f", "raw", "-F", "raw", content, url) if written.done else written
    return lambda: done


@needs("volumes")
def write_to_file(cloud):
    return write(cloud, "file")


# A flush goes to the local log, or to the store's journal if the database is on another disk. Neither is full here.
@needs()
def write_to_object(cloud):
    return write(cloud, "object")


def attempt(work, *arguments):
    """What came of something, or why nothing."""
    try:
        return work(*arguments)
    except (Refused, sdk.exceptions.SDKException, ClientException) as error:
        return Outcome(False, str(error))


def begun(cloud, operations=tuple(NEEDS)):
    """Begins all of them."""
    return {do: attempt(do, cloud) for do in operations}


def ended(all_begun):
    """What came of them. What is stuck has its exception: the others go on."""
    outcomes = {}
    for do, end in all_begun.items():
        try:
            outcomes[do] = end if isinstance(end, Outcome) else attempt(end)
        except Stuck as error:
            outcomes[do] = error
    return outcomes


@dataclasses.dataclass
class Course:
    """How it went."""

    # What came of everything while the disk was full, once there was room, and of what was under way when it became full.
    full: dict
    again: dict
    caught: dict
    # Bytes that a failure has left, and what was there when everything had been taken away.
    strays: list
    left: list
    memory: int


def run(cloud, disk, place):
    """Fills a disk, and makes room again."""
    before, kept = cloud.memory(), cloud.things().keys()
    caught = {}
    if place == "database":
        disk.fill(SIZE)
        # Its log is written over from its beginning before it grows.
        with contextlib.closing(sqlite3.connect(cloud.database, timeout=ANSWER)) as database:
            database.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        caught = begun(cloud, [web_download, volume_of_volume, snapshot, volume_of_backup])
    disk.fill(LEFT[place])
    full = ended(begun(cloud))
    if caught:
        # The download ends while it is full.
        time.sleep(2)
    strays = cloud.strays()
    disk.filler.unlink()
    caught = ended(caught)
    cloud.remove(cloud.things().keys() - kept)
    cloud.renew()
    cloud.wait_for_room()
    again = ended(begun(cloud))
    return Course(full, again, caught, strays, memory=cloud.memory() - before, left=cleared(cloud))


def cleared(cloud):
    """What is left once everything has been taken away."""
    for attachment, _ in cloud.used.values():
        cloud.ask("volume", "DELETE", f"/attachments/{attachment}")
    cloud.remove(cloud.things().keys())
    left = [file.name for file in cloud.volumes.iterdir()]
    down(cloud.store.data)
    with contextlib.closing(sqlite3.connect(cloud.database)) as database:
        # What was on its way into the store is released by its own process after a quarter of an hour.
        database.execute("UPDATE manifests SET until = 0 WHERE until > 1")
        database.commit()
        left += [row for row, in database.execute("PRAGMA integrity_check") if row != "ok"]
        up(cloud.store.data)

        def chunks():
            return database.execute("SELECT COUNT(*) FROM chunks").fetchone()[0]

        try:
            wait(lambda: not chunks(), lambda: f"{chunks()} chunks")
        except Stuck as error:
            left.append(str(error))
    return left


def served(folder, address, place):
    """All of it with one of the disks."""
    folder.mkdir()
    disk, data = Disk(folder / "disk"), folder / "data"
    try:
        with configured(data, settings(place, disk.folder)) as store:
            return run(Cloud(store, address), disk, place)
    finally:
        subprocess.run([KODIAK, "down", "--data", data], capture_output=True)
        # Servers of volumes that are used outlive it.
        for server in (data / "nbd").glob("*.pid"):
            with contextlib.suppress(OSError):
                os.kill(int(server.read_text()), signal.SIGTERM)
        disk.close()


@pytest.fixture(scope="module")
def courses(qemu_utils, tmp_path_factory):
    """How it goes with each disk: side by side, since most of it is waiting.

    All threads have ended before a test begins: pytest changes the environment then, which clients read.
    """
    folder = tmp_path_factory.mktemp("full")
    try:
        Disk(folder / "probe").close()
    except subprocess.CalledProcessError:
        if os.environ.get("CI") == "true":
            raise
        pytest.skip("cannot mount a tmpfs")
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Elsewhere)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    address = f"http://127.0.0.1:{server.server_port}/"
    with concurrent.futures.ThreadPoolExecutor(len(LEFT)) as threads:
        ended = {place: threads.submit(served, folder / place, address, place) for place in LEFT}
    server.shutdown()
    return ended


@pytest.fixture
def course(courses, place):
    if error := courses[place].exception():
        pytest.fail("".join(traceback.format_exception(error)), pytrace=False)
    return courses[place].result()


def each(chosen=lambda place, do: True):
    """A test for each disk and what is done with it."""
    cases = [pytest.param(place, do, id=f"{place}-{do.__name__}") for place in LEFT for do in NEEDS if chosen(place, do)]
    return pytest.mark.parametrize("place, do", cases)


each_disk = pytest.mark.parametrize("place", LEFT)


@each()
def test_it_is_done_unless_it_needs_room(course, place, do):
    outcome = course.full[do]
    assert isinstance(outcome, Outcome) and outcome.done == (place not in NEEDS[do]), outcome


@each(lambda place, do: place in NEEDS[do])
def test_people_are_told_that_there_is_no_room(course, do):
    assert NO_ROOM.search(course.full[do].said), course.full[do]


@each()
def test_it_is_done_once_there_is_room(course, do):
    assert course.again[do] == Outcome(True, course.again[do].said), course.again[do]


@pytest.mark.parametrize("place", ["database"])
def test_what_was_under_way_is_done_once_there_is_room(course):
    assert all(outcome == Outcome(True) for outcome in course.caught.values()), course.caught


@each_disk
def test_a_failure_leaves_no_bytes(course):
    assert course.strays == []


@each_disk
def test_everything_can_be_taken_away(course):
    assert course.left == []


@each_disk
def test_it_needs_no_more_memory(course):
    assert course.memory < MEMORY
