"""The real clients: their data, their tasks and the checks of their results."""

import abc
import os
import random
import secrets
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import install
from driver import TIMEOUT_SECONDS, LoadFailed
from loads import MIB
from signed import BUCKET, S3Endpoint

Command = list[str | Path]


@dataclass(frozen=True)
class Task:
    """A timed command, with the output that it must print or the folder where it must reproduce the source."""

    name: str
    command: Command
    prints: str | None = None
    restores: Path | None = None


@dataclass(frozen=True)
class Workspace:
    """Keeps a client away from the user's configuration, credentials and caches."""

    source: Path
    home: Path
    s3: S3Endpoint

    @cached_property
    def environment(self) -> dict[str, str]:
        return {
            "PATH": os.defpath, "HOME": str(self.home), "LC_ALL": "C.UTF-8", "RESTIC_PASSWORD": secrets.token_hex(16),
            "AWS_ACCESS_KEY_ID": self.s3.access_key, "AWS_SECRET_ACCESS_KEY": self.s3.secret_key,
            "AWS_DEFAULT_REGION": self.s3.region, "AWS_EC2_METADATA_DISABLED": "true", "AWS_MAX_ATTEMPTS": "1",
        }

    def run(self, command: Command) -> str:
        return str(install.output_of(*command, cwd=self.source, env=self.environment, stdin=subprocess.DEVNULL,
                                     timeout=TIMEOUT_SECONDS))

    def verify(self, task: Task, output: str) -> None:
        if task.prints is not None and output != task.prints:
            raise LoadFailed(f"{task.name} printed {output[:200]!r} instead of {task.prints[:200]!r}")
        if task.restores:
            self.run(["diff", "--recursive", "--brief", self.source, task.restores])


class Client(abc.ABC):
    name: str
    program: Path

    @abc.abstractmethod
    def install(self) -> None: ...

    @abc.abstractmethod
    def create_data(self, source: Path, scale: float) -> None: ...

    @abc.abstractmethod
    def tasks(self, workspace: Workspace) -> Iterator[Task]:
        """Work between the tasks is not timed."""


def copy_repository(source: Path, scale: float) -> None:
    names = install.output_of("git", "ls-files", "-z", cwd=install.ROOT).split("\0")
    for name in names[::round(1 / scale)]:
        if (install.ROOT / name).is_file():
            (source / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(install.ROOT / name, source / name)


class AwsCli(Client):
    version = "2.36.47"
    name = f"AWS CLI {version}"

    def install(self) -> None:
        self.program = install.conda("awscli", self.version) / "aws"

    def create_data(self, source: Path, scale: float) -> None:
        copy_repository(source, scale)

    def tasks(self, workspace: Workspace) -> Iterator[Task]:
        # Loads the program's modules, which the first store would otherwise pay for.
        workspace.run([self.program, "--version"])
        sync: Command = [self.program, "--endpoint-url", workspace.s3.url, "s3", "sync", "--only-show-errors"]
        remote, copy = f"s3://{BUCKET}/tree", workspace.home / "copy"
        yield Task("sync up", [*sync, ".", remote])
        yield Task("sync down", [*sync, remote, copy], restores=copy)


class Restic(Client):
    version = "0.18.1"
    name = f"restic {version}"

    def install(self) -> None:
        self.program = install.conda("restic", self.version) / "restic"

    def create_data(self, source: Path, scale: float) -> None:
        copy_repository(source, scale)
        for seed in range(16):
            (source / f"random-{seed}").write_bytes(random.Random(seed).randbytes(int(32 * MIB * scale)))

    def tasks(self, workspace: Workspace) -> Iterator[Task]:
        restic: Command = [self.program, "--no-cache", "--quiet", "--repo", f"s3:{workspace.s3.url}/{BUCKET}/restic"]
        copy = workspace.home / "copy"
        workspace.run([*restic, "init"])
        yield Task("backup", [*restic, "backup", "."])
        yield Task("restore", [*restic, "restore", "latest", "--target", copy], restores=copy)


class DuckDb(Client):
    version = "1.5.1"
    name = f"DuckDB {version}"
    query = ("SELECT region, count(*), sum(id), sum(customer), sum(amount), bit_xor(trace) "
             "FROM '{}*.parquet' GROUP BY ALL ORDER BY ALL")
    expected: str

    def install(self) -> None:
        self.program = install.conda("duckdb-cli", self.version, f"duckdb-extension-httpfs={self.version}") / "duckdb"

    def sql(self, text: str, *options: str) -> Command:
        return [self.program, *options, "-init", os.devnull, "-bail", "-csv",
                "-c", f"SET autoinstall_known_extensions = false; {text}"]

    def create_data(self, source: Path, scale: float) -> None:
        rows = max(1, int(2_000_000 * scale))
        for number in range(16):
            select = ("SELECT id, hash(id, 1) % 50 AS region, hash(id, 2) % 1000000 AS customer, "
                      "hash(id, 3) % 100000 AS amount, hash(id, 4) AS trace "
                      f"FROM range({number * rows}, {(number + 1) * rows}) orders(id)")
            install.output_of(*self.sql(f"COPY ({select}) TO '{number}.parquet'"), cwd=source)
        self.expected = install.output_of(*self.sql(self.query.format("")), cwd=source)

    def tasks(self, workspace: Workspace) -> Iterator[Task]:
        for path in sorted(workspace.source.iterdir()):
            workspace.s3.request("PUT", f"/{BUCKET}/lake/{path.name}", path.read_bytes())
        setup = (f"LOAD httpfs; SET s3_endpoint = '{workspace.s3.host}'; SET s3_url_style = 'path'; "
                 "SET s3_use_ssl = false; SET http_retries = 0; ")
        # conda-forge cannot sign the extensions that it builds.
        command = self.sql(setup + self.query.format(f"s3://{BUCKET}/lake/"), "-unsigned")
        yield Task("Parquet scan", command, prints=self.expected)
