"""Reads a deployment's control plane database, to check what the APIs do not show."""

import sqlite3
import tomllib
from contextlib import closing

from .nodes import Node
from .system import run


def count(node: Node, rows: str) -> int:
    """`rows` is the part of a query after FROM."""
    query = f"SELECT count(*) FROM {rows}"
    settings = tomllib.loads(node.config.read_text())["database"]

    if "url" in settings:
        return int(run("psql", "--no-psqlrc", "--tuples-only", f"--command={query}", settings["url"]))

    with closing(sqlite3.connect(node.folder / settings["file"])) as connection:
        return int(connection.execute(query).fetchone()[0])
