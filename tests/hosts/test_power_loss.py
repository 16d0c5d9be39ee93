"""The node that exports a guest's volumes loses power, while the guest keeps running on another host."""

import contextlib
import fcntl
import os
import struct
from pathlib import Path

from datacenter import Datacenter, configure, sh
from harness import kill, until

EXT4_IOC_SHUTDOWN, NOLOGFLUSH = 0x8004587D, 2
BACKENDS = {"files": {"driver": "file", "folder": "volume-files"}, "objects": {"driver": "object"}}
#: Writes a numbered record to one sector after another. The guest caches none of them, and never sends a flush.
WRITER = """n=0; while [ ! -e /var/run/stop ]; do
    for device in {devices}; do
        echo record-$n | dd of=$device bs=512 seek=$n conv=sync oflag=direct || exit
    done
    n=$((n + 1)); echo $n >>/var/run/counts
done; touch /var/run/stopped"""


class Unreliable(Datacenter):
    """The control node's data folder is a file system of its own."""

    def start(self):
        self.disk = self.folder / "disk"
        sh("mkfs.ext4", "-q", self.disk, "16G")
        self.data.mkdir()
        sh("mount", "-o", "loop", self.disk, self.data)
        super().start()
        self.down()
        for name, settings in BACKENDS.items():
            configure(self.config, f"volume.backend.{name}", **settings)
        self.up()
        self.wait_for_hosts()
        sh("sync", "--file-system", self.data)

    def processes(self):
        """The server, its daemons and its exports. The tests' PID namespace has no other users of the folder."""
        found = {self.pid("namespace")}
        device = self.data.stat().st_dev
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                for file in process.glob("fd/*"):
                    with contextlib.suppress(OSError):
                        found |= {int(process.name)} if file.stat().st_dev == device else set()
        return [self.endpoints["pid"], *found]

    def lose_power(self):
        processes, folder = self.processes(), os.open(self.data, os.O_RDONLY)
        sh("kill", "-STOP", self.endpoints["pid"])
        fcntl.ioctl(folder, EXT4_IOC_SHUTDOWN, struct.pack("I", NOLOGFLUSH))
        os.close(folder)
        for pid in processes:
            with contextlib.suppress(ProcessLookupError):
                kill(pid)
        # The hosts' mount namespaces keep the dead file system mounted, so the node gets a copy of its disk.
        sh("umount", "--lazy", self.data)
        sh("cp", "--sparse=always", self.disk, self.folder / "copy")
        (self.folder / "copy").replace(self.disk)
        sh("mount", "-o", "loop", self.disk, self.data)

    def close(self):
        try:
            super().close()
        finally:
            sh("umount", "--lazy", self.data)


CLOUD = Unreliable


def test_a_guest_keeps_every_acknowledged_write(cloud):
    tenant = cloud.tenant("owner")
    guest = tenant.boot("writer").ready()
    for name in BACKENDS:
        cloud.admin.block_storage.create_type(name=name, extra_specs={"volume_backend_name": name})
    volumes = [tenant.volume(volume_type=name) for name in BACKENDS]
    devices = [guest.attach(volume) for volume in volumes]
    guest.ssh(f"echo 0 >/var/run/counts; ({WRITER.format(devices=' '.join(devices))}) >/dev/null 2>&1 &")

    def count():
        return int(guest.ssh("tail -n 1 /var/run/counts"))

    until(lambda: count() > 20, "the first records")
    acknowledged = count()
    cloud.lose_power()
    [file] = (cloud.data / "volume-files").rglob(f"*{volumes[0]}*")
    with file.open("rb") as stored:
        assert stored.read(acknowledged * 512).count(b"record-") < acknowledged, "the power loss dropped no write"

    cloud.up()
    resumed = guest.ready() and count()
    until(lambda: count() > resumed + 5, "the guest to write again")
    until(lambda: guest.run("touch /var/run/stop; test -e /var/run/stopped").returncode == 0, "the writer to stop")
    expected = [f"record-{number}" for number in range(count())]
    for device in devices:
        assert guest.ssh(f"dd if={device} bs=512 count={len(expected)} iflag=direct | tr -d '\\0'").split() == expected
    assert "I/O error" not in guest.ssh("dmesg")
