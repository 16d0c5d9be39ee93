"""A remote for checkpoints, and clouds that write to it."""

import mmap
import random
import re
import subprocess

from nodes import TIMEOUT, Api
from relay import Relay
from stores import configure

SECRET = {"KODIAK_PASSPHRASE": "correct horse"}
BUCKET = {"Bucket": "checkpoints"}


class Offsite(Relay):
    """A store behind a relay, and the kit of the cloud that uses it."""

    def __init__(self, node):
        self.s3, self.keys, self.kit = node.s3(), node.endpoints()["s3"], node.folder.with_name("kit")
        super().__init__("127.0.0.1", int(self.keys["url"].rpartition(":")[2]))
        self.node = node
        self.s3.create_bucket(**BUCKET)

    def protect(self, node, **settings):
        """Starts a stopped node with checkpoints, and with a backend in the store."""
        keys = {name: self.keys[name] for name in ("access_key", "secret_key")}
        configure(node, "proxy.remote.far", endpoint=f"http://127.0.0.1:{self.port}", accounts=["*"], **keys)
        configure(node, "checkpoint", remote="far", bucket="checkpoints", **settings)
        configure(node, "volume.backend.store", driver="object")
        configure(node, "chunks", free_after=0)
        if not self.kit.exists():
            node.cli("recovery", "create", self.kit, **SECRET)
        return node.up()

    def standalone(self, node, services="image,volume", **settings):
        node.up("--devices", 1, "--services", services).stop()
        return self.protect(node, **settings)

    def command(self, *options):
        return "checkpoint", "restore", self.kit, "--listen", "127.0.0.1:0", "--devices", 1, *options

    def restore(self, node, *options):
        return node.cli(*self.command(*options), **SECRET).stdout

    def refusal(self, node, *options):
        done = node.cli(*self.command(*options), check=False, **SECRET)
        assert done.returncode == 1, done.stdout + done.stderr
        return done.stderr

    def names(self, part=""):
        return {it["Key"] for it in self.s3.list_objects_v2(**BUCKET).get("Contents", []) if part in it["Key"]}

    def read(self, name):
        return self.s3.get_object(**BUCKET, Key=name)["Body"].read()


def checkpoint(node):
    """Writes one, and returns its time."""
    return re.search(r"Checkpoint (\S+)", node.cli("checkpoint", "create").stdout)[1]


def content(seed, mebibytes=2):
    return random.Random(seed).randbytes(mebibytes << 20)


def corrupt(node, pattern):
    """Flips a bit wherever the node's only device has these bytes."""
    [device] = (file.parent for file in node.folder.glob("*/identity"))
    for path in (it for it in device.rglob("*") if it.is_file() and it.stat().st_size):
        with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as data:
            at = 0
            while (at := data.find(pattern, at)) >= 0:
                data[at + len(pattern) // 2] ^= 1
                at += len(pattern)


def with_types(node):
    """The volume API, with a type named after each backend."""
    cinder = node.cinder(node.admin_token())
    for name in "store", "file":
        cinder.create("/types", volume_type={"name": name, "extra_specs": {"volume_backend_name": name}})
    return cinder


def write_attached(cinder, volume, command):
    """Flushes a write and stays attached, so that it is not folded into the manifest."""
    attachment = cinder.create("/attachments", attachment={"volume_uuid": volume, "connector": {"host": "client"}})
    url = "nbd+unix:///{export}?socket={socket}".format_map(attachment["connection_info"])
    subprocess.run(["qemu-io", "-f", "raw", "-c", "flush", "-c", command, url], check=True, timeout=TIMEOUT)


def status(api, kind, resource):
    body = api("GET", f"/{kind}s/{resource}").json()
    return body.get(kind, body)["status"]


def nova(node):
    headers = {"X-Auth-Token": node.admin_token(), "OpenStack-API-Version": "compute 2.67"}
    return Api(f"{node.endpoints()['compute']}/v2.1", headers)
