"""Images up and down: beside the object store for the same bytes, and beside Glance with files."""

import contextlib
import json
import statistics
import urllib.request

import daemons as daemon
import disks
import install
from cloud import SHA512, Cloud, measured
from daemons import Daemons
from goals import row

GLANCE = "32.0.0"
ROUNDS = 3


def curl(*arguments):
    # Nobody waits for leave to send.
    return install.output_of("curl", "-sS", "--fail-with-body", "-H", "Expect:", *arguments)


class Target:
    """Where a disk goes and comes from."""

    def __init__(self, daemons, url, *headers):
        self.daemons, self.url, self.headers = daemons, url, [word for header in headers for word in ("-H", header)]

    def place(self):
        return self.url

    def leave(self, place):
        """What is written over makes room by itself."""

    def transfer(self, disk):
        """MiB a second and processor seconds a GiB, both ways."""
        place, size = self.place(), disk.stat().st_size
        up = ["-H", "Content-Type: application/octet-stream", "-X", "PUT", "-T", disk]
        figures = {}
        for way, arguments in (("up", up), ("down", ["-o", "/dev/null"])):
            took = measured(self.daemons, lambda: curl(*self.headers, *arguments, place))
            figures[way] = {"mib_per_second": size / disks.MIB / took["seconds"],
                            "cpu_seconds_per_gib": took["cpu_seconds"] / size * disks.GIB}
        self.leave(place)
        return figures


class Images(Target):
    """Kodiak's or Glance's."""

    def place(self):
        body = {"name": "disk", "disk_format": "raw", "container_format": "bare"}
        made = curl(*self.headers, "-H", "Content-Type: application/json", "-d", json.dumps(body), f"{self.url}/v2/images")
        return f"{self.url}/v2/images/{json.loads(made)['id']}/file"

    def leave(self, place):
        curl(*self.headers, "-X", "DELETE", place.removesuffix("/file"))


def images_of(cloud):
    return Images(cloud.daemons, cloud.endpoints["image"], f"X-Auth-Token: {cloud.token}")


def store_of(cloud):
    """The object store itself."""
    swift = cloud.endpoints["swift"]
    login = urllib.request.Request(swift["auth_url"], headers={"X-Auth-User": swift["user"], "X-Auth-Key": swift["key"]})
    with urllib.request.urlopen(login, timeout=60) as answer:
        token, url = f"X-Auth-Token: {answer.headers['X-Auth-Token']}", answer.headers["X-Storage-Url"]
    curl("-H", token, "-X", "PUT", "-d", "", f"{url}/bench")
    return Target(cloud.daemons, f"{url}/bench/disk", token)


@contextlib.contextmanager
def glance(folder):
    """OpenStack's own with its file store on the same disk. It does not sync what it has written."""
    binaries = install.venv(f"glance-{GLANCE}", f"glance=={GLANCE}", "oslo.policy==4.8.0", "gunicorn==27.0.1")
    (port,) = daemon.free_ports(1)
    paste = next(binaries.parent.glob("**/glance-api-paste.ini"))
    (folder / "images").mkdir(parents=True)
    (folder / "glance-api.conf").write_text(f"""
[database]
connection = sqlite:///{folder}/glance.db
[glance_store]
stores = file
default_store = file
filesystem_store_datadir = {folder}/images
[paste_deploy]
config_file = {paste}
[oslo_policy]
enforce_new_defaults = false
enforce_scope = false
""")
    install.output_of(binaries / "glance-manage", "--config-file", folder / "glance-api.conf", "db_sync")
    (folder / "gunicorn.conf.py").write_text(
        f'wsgi_app = "glance.wsgi.api:application"\nworkers = 2\nthreads = 8\ntimeout = 600\nbind = "127.0.0.1:{port}"\n'
        "control_socket_disable = True\n")
    daemons, url = Daemons(folder), f"http://127.0.0.1:{port}"
    try:
        daemons.start("glance", binaries / "gunicorn", environment={"OS_GLANCE_CONFIG_DIR": str(folder)})
        daemons.wait("answer", daemon.answers(f"{url}/v2/images"))
        yield Images(daemons, url)
    finally:
        daemons.stop()


def middle(rounds):
    """The median of each figure."""
    return {key: middle([one[key] for one in rounds]) if isinstance(value, dict)
            else statistics.median(one[key] for one in rounds) for key, value in rounds[0].items()}


def measure(given, folder):
    """They take turns, so that whatever else this machine does meets all of them."""
    disk = folder / "disk.raw"
    disks.write(disk, given.size, disks.mixed)
    with contextlib.ExitStack() as stack:
        cloud = stack.enter_context(Cloud(given.programs, folder / "fastest"))
        other = stack.enter_context(Cloud(given.programs, folder / "sha512", SHA512))
        targets = {"store": store_of(cloud), "image": images_of(cloud), "image_sha512": images_of(other)}
        if not given.without_glance:
            targets["glance"] = stack.enter_context(glance(folder / "glance"))
        rounds = []
        for _ in range(ROUNDS):
            figures = {}
            for name, target in targets.items():
                # What the store has already would not be written.
                disks.renew(disk)
                figures[name] = target.transfer(disk)
            rounds.append(figures)
    return {"mib": given.size, **middle(rounds)}


def rows(figures):
    shown = []
    # The hash is made on the way in.
    for name, way, words in (("image", "up", "image up"), ("image_sha512", "up", "image up, hash = sha512"),
                             ("image", "down", "image down")):
        factor = {"at_least": 3 if way == "up" else 1}
        for beside, rate, cost in (("store", {"at_least": 0.8}, {}), ("glance", factor, {"at_most": 0.1})):
            if beside in figures:
                ours, theirs = figures[name][way], figures[beside][way]
                for key, unit, goal in (("mib_per_second", "MiB/s", rate), ("cpu_seconds_per_gib", "CPU s/GiB", cost)):
                    shown.append(row(f"{words}: {unit}", ours[key], (beside, theirs[key]), **goal))
    return shown
