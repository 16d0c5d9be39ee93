"""Nodes with disks of two classes, and a look at what those disks really hold."""

from collections.abc import Callable, Iterable
from pathlib import Path

from framework.node import Node
from framework.prediction import Disk

SET = ("cluster", "class", "set")


class Machine:
    """A standalone node that has not started. Its first devices are the SSDs."""

    def __init__(self, node: Node, mount: Callable[[str, int], Path], ssds: int, hdds: int, ssd_mib: int = 200) -> None:
        sizes = enumerate([ssd_mib] * ssds + [400] * hdds, 1)
        self.node = node
        self.disks = [Disk(node, f"d{number}", mount(f"{node.name}-{number}", size)) for number, size in sizes]
        self.ssds = self.disks[:ssds]
        self.hdds = self.disks[ssds:]
        for disk in self.disks:
            disk.path.mkdir()

        classes = {disk: "ssd" if disk in self.ssds else "hdd" for disk in self.disks}
        #: The options of `kodiak up`.
        self.devices = [f"--device={disk.path}" for disk in self.disks]
        self.classes = [f"--class={disk.mount}={name}" for disk, name in classes.items()]
        #: The options of `kodiak cluster class set`.
        self.assignments = [f"--device={disk.name}={name}" for disk, name in classes.items()]

    def up(self, *options: object, services: str = "none") -> Node:
        return self.node.up("--services", services, *self.devices, *options)


def holders(disks: Iterable[Disk], sample: bytes) -> list[Disk]:
    """The disks that have these bytes in a log segment."""
    return [disk for disk in disks if any(sample in file.read_bytes() for file in disk.mount.glob("*/volumes/*.vol"))]


def refusal(node: Node, *arguments: object) -> str:
    done = node.cli(*arguments, check=False)
    assert done.returncode == 1, done
    return done.stderr
