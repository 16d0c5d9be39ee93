"""The owner of a test's folder and processes."""

import tempfile
from contextlib import ExitStack
from pathlib import Path

from .node import Node


class Sandbox:
    """A temporary folder and the nodes in it. Leaving the `with` block ends their processes and deletes the folder."""

    def __init__(self) -> None:
        self._cleanup = ExitStack()
        # pytest's tmp_path is too long for the Unix sockets that a node creates below it.
        self.folder = Path(self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="kodiak-")))

    def __enter__(self) -> "Sandbox":
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def new_node(self, name: str = "n1") -> Node:
        """Returns a node that has no data yet and is not running."""
        node = Node(self.folder / name)
        self._cleanup.callback(node.close)
        return node
