"""Starts Kodiak or MinIO in each layout of fairness.py."""

import os
import tomllib
import uuid
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import install
from daemons import Daemons
from hosts import Host
from kodiak import Kodiak
from kodiak_erasure import KodiakDisks
from minio import Minio, MinioErasure
from stores import Server, Start

TITLES = {"disk": "One disk", "disks": "4+2", "nodes": "Three nodes", "nodes-ec": "Three nodes, 4+2"}
CLUSTERS = ("nodes", "nodes-ec")
# scripts/postgres sets this variable to the URL of its temporary server.
POSTGRES = "KODIAK_TEST_POSTGRES"


def has_journal(server: Server, layout: str) -> bool:
    """On one disk, a flush only syncs the volume's local log and does not reach the object store."""
    return isinstance(server, Kodiak) and layout != "disk"


def has_object_backend(folder: Path, layout: str) -> bool:
    """A standalone 0.3.0 has none by default. Adding one would not help, because its flushes skip the journal."""
    if layout in CLUSTERS:
        return True
    return "store" in tomllib.loads((folder / "data/kodiak.toml").read_text())["volume"].get("backend", {})


def create_database() -> str:
    server = urlsplit(os.environ[POSTGRES])
    name = f"bench_{uuid.uuid4().hex}"
    install.output_of("psql", server._replace(path="/postgres").geturl(), "-c", f"CREATE DATABASE {name}")
    return server._replace(path=f"/{name}").geturl()


def starter(server: Server, layout: str, hosts: dict[str, Host], volumes: bool) -> Start:
    """Kodiak runs only the object store, unless it needs `volumes`."""
    assert isinstance(server, Kodiak | Minio)

    def start(daemons: Daemons, folder: Path) -> dict[str, Any]:
        if layout in CLUSTERS:
            start_nodes = server.start_replicated if layout == "nodes" else server.start_erasure
            options = ["--database", create_database()] if volumes else []
            return start_nodes(daemons, folder, hosts, *options)
        if isinstance(server, Minio):
            minio = Minio() if layout == "disk" else MinioErasure()
            minio.program = server.program
            return minio.start(daemons, folder)
        if layout == "disk":
            return dict(server.start(daemons, folder, "--services", "none"))
        disks = KodiakDisks(server.program.parent)  # type: ignore[no-untyped-call]
        disks.program = server.program
        disks.services = "volume" if volumes else "none"
        return disks.start(daemons, folder)

    return start
