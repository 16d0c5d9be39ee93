"""Damage to a node's files that a test undoes again, and the refusals that it must cause."""

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path

from .node import Node


@contextlib.contextmanager
def flipped(file: Path) -> Iterator[None]:
    """Flips the lowest bit of the first decimal digit in a file, so that a key is still well-formed."""
    original = file.read_bytes()
    digit = re.search(rb"[0-9]", original)
    assert digit, f"{file} has no digit"

    damaged = bytearray(original)
    damaged[digit.start()] ^= 1
    file.write_bytes(damaged)
    try:
        yield
    finally:
        file.write_bytes(original)


def refusal(node: Node) -> str:
    """The error of a start that must fail."""
    start = node.cli("up", check=False)
    assert start.returncode == 1, f"the start ended with {start.returncode}:\n{start.stderr}"
    return start.stderr


def assert_refuses_key(node: Node, evidence: str) -> None:
    error = refusal(node)
    assert f"{node.folder}/placement.key is not the placement key of this store: {evidence}" in error, error
    assert "Put the original file back" in error
