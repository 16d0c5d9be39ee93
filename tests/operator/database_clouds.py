"""Control plane data for the tests of `kodiak database`."""

import random
import re
import sqlite3
from contextlib import closing
from typing import Any

from nodes import TIMEOUT, Node

IMAGE = random.Random(1).randbytes(100_000)


def add_image(node: Node, data: bytes = IMAGE) -> str:
    glance = node.glance(node.admin_token())
    image: str = glance("POST", "/images", json={"disk_format": "raw", "container_format": "bare"}).json()["id"]
    glance("PUT", f"/images/{image}/file", data=data, headers={"Content-Type": "application/octet-stream"})
    return image


def read_image(node: Node, image: str) -> bytes:
    return node.glance(node.admin_token())("GET", f"/images/{image}/file").content


def user_names(node: Node) -> set[str]:
    return {user["name"] for user in node.keystone(node.admin_token())("GET", "/users").json()["users"]}


def set_url(node: Node, url: str | None) -> None:
    """Edits `database.url` as an operator would."""
    text = re.sub(r'^url = "postgres.*\n', "", node.config.read_text(), flags=re.MULTILINE)
    node.config.write_text(text.replace("[database]\n", f'[database]\nurl = "{url}"\n') if url else text)


def sqlite(node: Node, statement: str, *values: object, file: str = "control.db") -> list[Any]:
    with closing(sqlite3.connect(node.folder / file)) as database, database:
        return database.execute(statement, values).fetchall()


def refusal(node: Node) -> str:
    """Starts a node that must exit with an error, and returns its output."""
    node.log.unlink(missing_ok=True)
    node.spawn("up", "--data", node.folder)
    assert node.process and node.process.wait(TIMEOUT) == 1, node.log_tail()
    return node.log_text()
