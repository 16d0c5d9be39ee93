"""Runs `kodiak trace`, `kodiak top` and `kodiak usage`."""

import contextlib
import json
import os
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from framework import Node, wait_until
from framework.command import spawn
from overrides import STORE_ONLY, drop_in

SECRET = "the-secret-of-the-tests"
USERS = f"""
user = [
    {{ account = "kodiak", name = "guest", key = "{SECRET}" }},
    {{ account = "other", name = "owner", key = "{SECRET}", admin = true }},
]
"""
#: Clears the screen, starts a line, starts an 8-bit control sequence and reverses the text.
HOSTILE = "사진\x1b[2J\n\x9b\u202e"
ESCAPED = r"사진\u001b[2J\u000a\u009b\u202e"


def start(node: Node, settings: str = "") -> Node:
    drop_in(node, USERS + settings)
    return node.up(*STORE_ONLY)


def s3_of(node: Node, user: str, secret: str = SECRET) -> Any:
    return node.s3(aws_access_key_id=user, aws_secret_access_key=secret)


def usage(node: Node, *options: object) -> Any:
    return json.loads(node.cli("usage", "--json", *options).stdout)


def problems(report: Any) -> dict[str, str]:
    return {node["name"]: node["problem"] for node in report["nodes"] if node["problem"]}


class Watch:
    """A running command."""

    def __init__(self, node: Node, *arguments: object) -> None:
        self.log: Path = node.folder.with_name(f"watch-{uuid.uuid4().hex}.log")
        self.process = spawn(os.environ["KODIAK"], *arguments, "--data", node.folder, log=self.log, environment={})

    def text(self) -> str:
        """The complete lines so far."""
        assert self.process.poll() in (None, 0), self.log.read_text()
        return self.log.read_bytes().rpartition(b"\n")[0].decode()

    def wait_for(self, text: str) -> str:
        return wait_until(f"the command prints {text!r}", self.text, accept=lambda printed: text in printed)

    def records(self) -> list[Any]:
        return [json.loads(line) for line in self.text().split("\n") if line.startswith("{")]

    def find(self, **fields: object) -> Any:
        """Waits for the first line of JSON with these fields."""

        def matching(records: list[Any]) -> list[Any]:
            return [record for record in records if fields.items() <= record.items()]

        return matching(wait_until(f"a line has {fields}", self.records, accept=matching))[0]


@contextlib.contextmanager
def watching(node: Node, *arguments: object) -> Iterator[Watch]:
    """The command sees every request that is sent inside the block."""
    watch = Watch(node, *arguments)
    try:
        watch.wait_for("Press Ctrl-C")
        yield watch
    finally:
        watch.process.kill()
        watch.process.wait()
