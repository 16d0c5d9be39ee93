"""A fixture on disk: `manifest.json`, `data.tar.xz`, recovery kits and, for a cluster, `database.sql.xz`."""

import json
import lzma
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from . import postgres
from .nodes import Deployment
from .system import Clock, require, run, scratch_folder

FIXTURES = Path(__file__).parent.parent / "fixtures"
#: Replaces the database URL in the archived configuration.
DATABASE_PLACEHOLDER = "@DATABASE_URL@"
#: Replaces the deployment's folder in the clients' files, which name the certificate authority.
ROOT_PLACEHOLDER = "@ROOT@"
#: The columns in which a killed node leaves the path of its NBD sockets.
PATH_COLUMNS = {"volume_attachments": "connection", "volume_services": "capabilities"}
#: Seconds that the nodes appear to have been down. Tokens issued during the capture must outlast it.
DOWNTIME = 300


@dataclass(frozen=True)
class Fixture:
    folder: Path

    @staticmethod
    def discover() -> list["Fixture"]:
        return [Fixture(folder) for folder in sorted(FIXTURES.glob("*/*/"))]

    @property
    def name(self) -> str:
        return f"{self.folder.parent.name}-{self.folder.name}"

    @cached_property
    def manifest(self) -> Any:
        return json.loads((self.folder / "manifest.json").read_bytes())

    @property
    def is_cluster(self) -> bool:
        return len(self.manifest["nodes"]) > 1

    @property
    def has_fixed_addresses(self) -> bool:
        return self.is_cluster or "hosts" in self.manifest

    def kit(self, node: str) -> Path:
        return self.folder / f"{node}.kit"

    def save(self, deployment: Deployment, records: dict[str, Any], database: str | None = None) -> None:
        """Archives a stopped deployment, together with the values that the tests compare against."""
        files = {}
        replace_in_configs(deployment, str(deployment.root), ROOT_PLACEHOLDER)
        _replace_in_database(deployment, database, str(deployment.root), ROOT_PLACEHOLDER)
        if database:
            files["database.sql.xz"] = postgres.dump(database)
            replace_in_configs(deployment, database, DATABASE_PLACEHOLDER)
        else:
            # SQLite's free pages still hold the socket paths of deleted attachments.
            with closing(sqlite3.connect(deployment.first.folder / "control.db")) as connection:
                connection.execute("VACUUM")
        for name, node in deployment.nodes.items():
            kit = deployment.root / self.kit(name).name
            node.cli("recovery", "create", str(kit))
        files["data.tar.xz"] = _archive(deployment)
        for name, content in files.items():
            if bytes(deployment.root) in content:
                raise RuntimeError(f"{name} would contain the absolute path {deployment.root}")

        self.folder.mkdir(parents=True)
        for name, content in files.items():
            # The largest dictionary spans several nodes, so replicas take almost no extra space.
            (self.folder / name).write_bytes(lzma.compress(content, preset=9))
        for kit in deployment.root.glob("*.kit"):
            (self.folder / kit.name).write_bytes(kit.read_bytes())
        stopped_at = int(deployment.first.clock.now().timestamp())
        members = {"nodes": list(deployment.nodes), "hosts": list(deployment.hosts), "sites": list(deployment.sites)}
        manifest = {"stopped_at": stopped_at, **members, **records}
        (self.folder / "manifest.json").write_text(json.dumps(manifest, indent=2) + "\n")

    @contextmanager
    def restore(self) -> Iterator[Deployment]:
        """Yields a stopped copy whose clock resumes shortly after the capture."""
        require("tar")
        clock = Clock(self.manifest["stopped_at"] + DOWNTIME)
        with ExitStack() as stack:
            root = stack.enter_context(scratch_folder())
            run("tar", "-xf-", "--no-same-owner", "--touch", "-C", root, stdin=self._read("data.tar.xz"))
            hosts = self.manifest.get("hosts", ())
            deployment = Deployment(root, self.manifest["nodes"], clock, hosts, self.manifest.get("sites", ()))
            database = None
            replace_in_configs(deployment, ROOT_PLACEHOLDER, str(root))
            if self.is_cluster:
                database = stack.enter_context(postgres.scratch_database())
                postgres.execute(database, b"BEGIN;\n" + self._read("database.sql.xz") + b"COMMIT;\n")
                # The job queue goes by PostgreSQL's clock, which is not set back.
                ahead = f"(extract(epoch FROM now()) - {clock.now().timestamp()}) * 1000000"
                shifts = ", ".join(f"{column} = {column} + {ahead}" for column in ("due", "made", "deadline"))
                postgres.execute(database, f"UPDATE jobs SET {shifts}".encode())
                replace_in_configs(deployment, DATABASE_PLACEHOLDER, database)
            if "object_volumes" in self.manifest:
                _replace_in_database(deployment, database, ROOT_PLACEHOLDER, str(root))
            yield stack.enter_context(closing(deployment))

    def _read(self, name: str) -> bytes:
        return lzma.decompress((self.folder / name).read_bytes())


def _archive(deployment: Deployment) -> bytes:
    options = ["--sparse", "--sort=name", "--owner=0", "--group=0", "--numeric-owner"]
    rocksdb_logs = ["--exclude=LOG", "--exclude=LOG.old.*"]
    folders = [*deployment.nodes, *deployment.hosts, *deployment.sites]

    # A killed node leaves preallocated zeros, which tar would store. In the copy they are holes.
    with scratch_folder() as copy:
        run("cp", "--archive", "--sparse=always", *(deployment.root / name for name in folders), copy)
        return run("tar", "-cf-", *options, *rocksdb_logs, "-C", copy, *folders)


def _replace_in_database(deployment: Deployment, url: str | None, old: str, new: str) -> None:
    script = "".join(
        f"UPDATE {table} SET {column} = replace({column}, '{old}', '{new}');" for table, column in PATH_COLUMNS.items()
    )
    if url:
        postgres.execute(url, script.encode())
    else:
        with closing(sqlite3.connect(deployment.first.folder / "control.db")) as connection:
            connection.executescript(script)
            # The change log's table repeats the changed rows.
            if connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'captured_changes'").fetchall():
                with connection:
                    connection.execute("UPDATE captured_changes SET statement = replace(statement, ?, ?)", (old, new))


def replace_in_configs(deployment: Deployment, old: str, new: str) -> None:
    for node in deployment.nodes.values():
        for file in filter(Path.exists, (node.config, node.folder / "openrc", node.folder / "clouds.yaml")):
            file.write_text(file.read_text().replace(old, new))
