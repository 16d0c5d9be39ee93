"""Scratch databases on the server named by KODIAK_TEST_POSTGRES."""

import os
import re
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import urlsplit

from .system import MissingFacility, require, run

#: Lines that only some PostgreSQL versions accept, and comments that name the version.
VERSION_SPECIFIC = re.compile(rb"^(\\(un)?restrict |SET \w+_timeout |-- Dumped ).*\n", re.MULTILINE)


@contextmanager
def scratch_database() -> Iterator[str]:
    """Yields the URL of an empty database and drops it afterwards."""
    require("psql")
    server = os.environ.get("KODIAK_TEST_POSTGRES")
    if not server:
        raise MissingFacility("PostgreSQL (run under scripts/postgres)")
    name = f"upgrade_{uuid.uuid4().hex}"
    maintenance = urlsplit(server)._replace(path="/postgres").geturl()
    execute(maintenance, f"CREATE DATABASE {name}".encode())
    try:
        yield urlsplit(server)._replace(path=f"/{name}").geturl()
    finally:
        execute(maintenance, f"DROP DATABASE {name} WITH (FORCE)".encode())


def execute(url: str, script: bytes) -> None:
    run("psql", "--no-psqlrc", "--quiet", "--set=ON_ERROR_STOP=1", url, stdin=script)


def dump(url: str) -> bytes:
    """Returns plain SQL that names no role or tablespace."""
    script = run("pg_dump", "--no-owner", "--no-privileges", "--no-tablespaces", "--encoding=UTF8", url)
    return VERSION_SPECIFIC.sub(b"", script)
