"""A volume that is newer than SQLite's last backup, so that the store has it only in the database's change log."""

import re

from harness import block, database
from harness.block import Extent
from harness.client import Client
from harness.nodes import Node
from harness.system import run, scratch_folder

from . import KIB
from .object_volumes import STORE

EXTENT = Extent(0, 8 * KIB, 0x91)


def populate(client: Client) -> dict[str, str]:
    """Call it after the last backup. The volume is the administrator's."""
    cinder = client.cinder("admin")
    volume = block.create(cinder, "volume", size=1, volume_type=STORE)
    block.write(cinder, volume, [EXTENT])
    return {"volume": volume}


def assert_only_logged(node: Node, volume: str) -> None:
    """Restores the database in a copy of a stopped node, first with the change log and then without it."""
    rows = f"volumes WHERE id = '{volume}'"
    with scratch_folder() as root:
        run("cp", "--archive", "--sparse=always", node.folder, root)
        copy = Node(root / node.folder.name, node.clock)

        [backup] = re.findall(r"(\S+) and the changes since then", copy.cli("identity", "restore"))
        assert database.count(copy, rows) == 1, "the change log lacks the volume"

        copy.cli("identity", "restore", f"--copy={backup}")
        assert database.count(copy, rows) == 0, "the last backup has the volume: capture again"
