"""Measures an image download, a sequential NBD read and a restore, each with an empty page cache."""

import argparse
import contextlib
from pathlib import Path
from typing import Any

import disks
import install
from blocks import upload
from cloud import NBD, Cloud, measured
from goals import row
from images import curl, middle

ROUNDS = 3


class Subject:
    """A node that holds one image and one backup of the same size. Their contents differ."""

    def __init__(self, cloud: Cloud, folder: Path, mib: int) -> None:
        self.cloud, self.mib = cloud, mib
        disks.write(folder / "disk.raw", mib, disks.mixed)
        self.image = upload(cloud, folder / "disk.raw")
        volume = cloud.volume(-(-mib // 1024))
        disks.write(cloud.file(volume), mib, disks.mixed)
        self.backup = cloud.ask("/v3/backups", {"backup": {"volume_id": volume}})["backup"]["id"]
        cloud.wait(f"/v3/backups/{self.backup}")

    def download(self) -> None:
        url = f"{self.cloud.endpoints['image']}/v2/images/{self.image}/file"
        curl("-H", f"X-Auth-Token: {self.cloud.token}", "-o", "/dev/null", url)

    def read_by_nbd(self) -> None:
        url = f"nbd://{self.cloud.endpoints['nbd']}/{self.cloud.token}/{self.image}"
        install.output_of("qemu-img", "bench", "-f", "raw", "-c", self.mib, "-d", 4, "-s", disks.MIB, url)

    def restore(self) -> None:
        volume = self.cloud.ask(f"/v3/backups/{self.backup}/restore", {"restore": {}})["restore"]["volume_id"]
        self.cloud.wait(f"/v3/volumes/{volume}")

    def run_round(self) -> dict[str, dict[str, float]]:
        figures = {}
        for name, work in {"download": self.download, "NBD read": self.read_by_nbd, "restore": self.restore}.items():
            self.cloud.restart(cold=True)
            took = measured(self.cloud.daemons, work)
            figures[name] = {"MiB/s": self.mib / took["seconds"], "CPU s/GiB": took["cpu_seconds"] * 1024 / self.mib}
        return figures


def measure(given: argparse.Namespace, folder: Path) -> dict[str, Any]:
    builds = {"kodiak": given.programs} | ({"before": given.before.resolve()} if given.before else {})
    with contextlib.ExitStack() as stack:
        subjects = {
            name: Subject(stack.enter_context(Cloud(programs, folder / name, NBD)), folder, given.size)
            for name, programs in builds.items()
        }
        return dict(middle([{name: one.run_round() for name, one in subjects.items()} for _ in range(ROUNDS)]))


def rows(figures: dict[str, Any]) -> list[list[str]]:
    before = figures.get("before")
    return [
        row(f"cold {name}: {unit}", value, before and ("before", before[name][unit]))
        for name, values in figures["kodiak"].items()
        for unit, value in values.items()
    ]
