#!/usr/bin/env python3
"""Measures how creates, pages and summaries slow down when a project has ten times the volumes and images.

bench/volume/project_size.py FOLDER-WITH-THE-PROGRAMS                    on SQLite
scripts/postgres bench/volume/project_size.py FOLDER-WITH-THE-PROGRAMS   on PostgreSQL

A small and a large cloud run side by side and get each request in turn, so that other load affects both alike.
Images are created through the API. Volumes, snapshots and backups are copies of one real row each, made in SQL.
"""

import argparse
import contextlib
import dataclasses
import http.client
import json
import os
import pathlib
import sqlite3
import statistics
import sys
import tempfile
import time
import urllib.parse
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

ROOT = pathlib.Path(__file__).resolve().parent.parent
sys.path[:0] = [str(ROOT / "peers"), str(ROOT / "identity")]

import goals  # noqa: E402
import install  # noqa: E402
from cloud import Cloud  # noqa: E402

GROWTH = 10
# The most that a request may slow down: creates and pages, and what is allowed to be linear.
FLAT, LINEAR = 1.5, 10
FILLERS = 8
QUOTA = 1_000_000
# Volumes in the object store take no space while they are empty.
BACKEND = ("[volume.server]", f'[volume.backend.object]\ndriver = "object"\ncapacity = {QUOTA}\n\n[volume.server]')
TABLES = {"volumes": "volumes", "snapshots": "volume_snapshots", "backups": "volume_backups"}


class Client:
    """One token's connection to one service."""

    def __init__(self, url: str, token: str) -> None:
        self.url, self.token = url, token
        self.connection = http.client.HTTPConnection(urllib.parse.urlsplit(url).netloc, timeout=120)
        self.seconds, self.issued_token = 0.0, ""

    def send(self, request: str, body: Any = None) -> Any:
        """Sends `METHOD PATH` and records how long the response took."""
        method, path = request.split(" ")
        is_data = isinstance(body, bytes)
        headers = {
            "X-Auth-Token": self.token,
            "Content-Type": "application/octet-stream" if is_data else "application/json",
            "OpenStack-API-Version": "volume 3.71",
        }
        content = body if is_data or body is None else json.dumps(body).encode()
        begun = time.perf_counter()
        self.connection.request(method, path, content, headers)
        response = self.connection.getresponse()
        text = response.read()
        self.seconds, self.issued_token = time.perf_counter() - begun, response.headers.get("X-Subject-Token", "")
        if response.status >= 300:
            raise SystemExit(f"{request} failed with {response.status}: {text!r}")
        return json.loads(text) if text else None

    def create(self, plural: str, fields: dict[str, Any]) -> str:
        """Creates a volume, snapshot or backup and waits for it. `seconds` is then the time of the POST."""
        kind = plural.removesuffix("s")
        made, seconds = str(self.send(f"POST /v3/{plural}", {kind: fields})[kind]["id"]), self.seconds
        while (status := self.send(f"GET /v3/{plural}/{made}")[kind]["status"]) != "available":
            if status.startswith("error"):
                raise SystemExit(f"{kind} {made} has the status {status}")
            time.sleep(0.005)
        self.seconds = seconds
        return made


@dataclasses.dataclass
class Member:
    project: str
    token: str


class Site:
    """A cloud in which one project has `size` volumes, snapshots and backups, and two share `size` images."""

    def __init__(self, cloud: Any, postgres: str | None, size: int) -> None:
        self.cloud, self.postgres, self.size = cloud, postgres, size
        self.tokens = {"admin": cloud.token}
        self.members = {name: self.new_member(name) for name in ("member", "neighbour", "newcomer")}
        self.tokens |= {name: member.token for name, member in self.members.items()}
        self.names = {"project": self.members["member"].project, "deep": str(size * 9 // 10)}
        self.fill_images()
        self.fill_volumes()
        if postgres:
            # Autovacuum would do this within a minute. Each bulk insert left thousands of dead versions of the totals.
            self.sql("VACUUM ANALYZE")

    def client(self, service: str, caller: str) -> Client:
        endpoint = self.cloud.endpoints[service]
        return Client(endpoint["auth_url"] if service == "identity" else endpoint, self.tokens[caller])

    def new_member(self, name: str) -> Member:
        identity, password = self.client("identity", "admin"), uuid.uuid4().hex
        project = identity.send("POST /v3/projects", {"project": {"name": name}})["project"]["id"]
        user = identity.send("POST /v3/users", {"user": {"name": name, "password": password}})["user"]["id"]
        role = identity.send("GET /v3/roles?name=member")["roles"][0]["id"]
        identity.send(f"PUT /v3/projects/{project}/users/{user}/roles/{role}")
        login = {"methods": ["password"], "password": {"user": {"id": user, "password": password}}}
        identity.send("POST /v3/auth/tokens", {"auth": {"identity": login, "scope": {"project": {"id": project}}}})
        return Member(project, identity.issued_token)

    def fill_images(self) -> None:
        """The public and the shared images are the oldest, so they come last in a list."""
        admin, member, neighbour = (self.client("image", caller) for caller in ("admin", "member", "neighbour"))
        project = self.names["project"]
        for _ in range(20):
            admin.send("POST /v2/images", {"visibility": "public"})
            shared = neighbour.send("POST /v2/images", {})["id"]
            neighbour.send(f"POST /v2/images/{shared}/members", {"member": project})
            member.send(f"PUT /v2/images/{shared}/members/{project}", {"status": "accepted"})

        def fill(filler: int) -> list[str]:
            client = self.client("image", "neighbour" if filler % 2 else "member")
            return [
                client.send(
                    "POST /v2/images", {"name": f"i{filler}-{n}", "tags": [f"t{n % 5}"], "os_distro": f"d{n % 5}"}
                )["id"]
                for n in range(self.size // FILLERS)
            ]

        with ThreadPoolExecutor(FILLERS) as pool:
            own = next(iter(list(pool.map(fill, range(FILLERS)))))
        self.names["image"] = own[len(own) // 5]

    def fill_volumes(self) -> None:
        admin, member = self.client("volume", "admin"), self.client("volume", "member")
        admin.send("POST /v3/types", {"volume_type": {"name": "t", "extra_specs": {"volume_backend_name": "object"}}})
        # An unlimited quota would not be checked.
        limited = [
            "volumes",
            "snapshots",
            "gigabytes",
            "backups",
            "backup_gigabytes",
            "volumes_t",
            "snapshots_t",
            "gigabytes_t",
        ]
        admin.send(f"PUT /v3/os-quota-sets/{self.names['project']}", {"quota_set": dict.fromkeys(limited, QUOTA)})
        volume = self.names["volume"] = member.create("volumes", {"size": 1, "volume_type": "t"})
        member.create("snapshots", {"volume_id": volume})
        member.create("backups", {"volume_id": volume})
        for plural, table in TABLES.items():
            self.multiply(plural, table)

    def multiply(self, plural: str, table: str) -> None:
        """Copies the table's only row. Copy `n` has the id and name `PLURAL-n`, and is older than copy `n - 1`."""
        own = {
            "id": f"'{plural}-' || n",
            "name": f"'{plural}-' || n",
            "volume_id": "'volumes-' || n",
            "metadata": """'{"number":"' || n || '"}'""",
            "created_at": "created_at - n",
        }
        columns = self.sql(
            f"SELECT column_name FROM information_schema.columns WHERE table_name = '{table}'"
            if self.postgres
            else f"SELECT name FROM pragma_table_info('{table}')"
        )
        self.sql(
            f"INSERT INTO {table} ({', '.join(columns)}) "
            f"WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {self.size}) "
            f"SELECT {', '.join(own.get(column, column) for column in columns)} FROM {table}, numbers"
        )

    def sql(self, statement: str) -> list[str]:
        if self.postgres:
            return psql(self.postgres, statement)
        with contextlib.closing(sqlite3.connect(self.cloud.data / "control.db", timeout=60)) as database, database:
            return [str(row[0]) for row in database.execute(statement)]


def psql(url: str, statement: str) -> list[str]:
    return str(install.output_of("psql", "-XAtq", "-v", "ON_ERROR_STOP=1", "-c", statement, url)).split()


@contextlib.contextmanager
def site(programs: pathlib.Path, folder: pathlib.Path, size: int) -> Iterator[Site]:
    cloud, url = Cloud(programs, folder, BACKEND), None
    with contextlib.ExitStack() as stack:
        if server := os.environ.get("KODIAK_TEST_POSTGRES"):
            name, parts = f"bench_{uuid.uuid4().hex}", urllib.parse.urlsplit(server)
            operator, url = (parts._replace(path=f"/{database}").geturl() for database in ("postgres", name))
            psql(operator, f"CREATE DATABASE {name}")
            stack.callback(psql, operator, f"DROP DATABASE {name} WITH (FORCE)")
            install.output_of(cloud.kodiak.program, "database", "migrate", "--data", cloud.data, "--to", url)
        stack.enter_context(cloud)
        yield Site(cloud, url, size)


@dataclasses.dataclass
class Request:
    title: str
    service: str
    # Leaves the time to report in the client's `seconds`.
    run: Callable[[Client, Site], object]
    caller: str = "member"
    target: float = FLAT


def get(service: str, path: str, caller: str = "member", target: float = FLAT) -> Request:
    title = f"GET {path}" + ("" if caller == "member" else f" as {caller}")
    return Request(title, service, lambda client, at: client.send(f"GET {path.format(**at.names)}"), caller, target)


def upload(client: Client, _: Site) -> None:
    image = client.send("POST /v2/images", {"disk_format": "raw", "container_format": "bare"})["id"]
    client.send(f"PUT /v2/images/{image}/file", bytes(4096))


def requests() -> Iterator[Request]:
    for plural in TABLES:
        for query in ("limit=20", f"limit=20&marker={plural}-{{deep}}", f"name={plural}-{{deep}}"):
            yield get("volume", f"/v3/{plural}/detail?{query}")
        yield get("volume", f"/v3/{plural}/detail?all_tenants=1&limit=20", "admin")
    yield get("volume", "/v3/volumes/detail?status=error")
    yield get("volume", "/v3/snapshots/detail?volume_id=volumes-{deep}")
    yield get("volume", "/v3/backups/detail?volume_id=volumes-{deep}")
    yield get("volume", "/v3/limits")
    yield get("volume", "/v3/volumes/summary", target=LINEAR)
    filters = ["marker={image}", "name=i0-3", "status=queued", "visibility=public", "visibility=shared", "tag=t3"]
    for query in ["", *filters, "os_distro=d3", "sort=name:asc"]:
        yield get("image", f"/v2/images?limit=20&{query}".rstrip("&"))
    yield get("image", "/v2/images?limit=20", "newcomer")
    yield get("image", "/v2/images?limit=20", "admin")
    yield get("image", "/v2/images?limit=20&owner={project}", "admin")
    # Last, because they change what the lists return.
    yield Request("Create an image", "image", lambda client, _: client.send("POST /v2/images", {}))
    yield Request("Upload 4 KiB to an image", "image", upload)
    yield Request(
        "Create a volume", "volume", lambda client, _: client.create("volumes", {"size": 1, "volume_type": "t"})
    )
    yield Request(
        "Create a snapshot", "volume", lambda client, at: client.create("snapshots", {"volume_id": at.names["volume"]})
    )
    yield Request(
        "Create a backup", "volume", lambda client, at: client.create("backups", {"volume_id": at.names["volume"]})
    )


def measure(request: Request, sites: list[Site], samples: int) -> list[float]:
    """The median milliseconds at each site."""
    clients = [at.client(request.service, request.caller) for at in sites]
    times: list[list[float]] = [[] for _ in sites]
    for _ in range(samples):
        for client, at, taken in zip(clients, sites, times, strict=True):
            request.run(client, at)
            taken.append(client.seconds * 1000)
    return [statistics.median(taken) for taken in times]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", type=pathlib.Path, help="folder with kodiak")
    parser.add_argument(
        "--size", type=int, default=1000, help="entries of each kind in the small cloud (default: %(default)s)"
    )
    parser.add_argument("--samples", type=int, default=41, help="of each request (default: %(default)s)")
    parser.add_argument("--folder", type=pathlib.Path, default="/var/tmp", help="for the clouds (default: %(default)s)")
    given = parser.parse_args()
    database, sizes = (
        "postgresql" if os.environ.get("KODIAK_TEST_POSTGRES") else "sqlite",
        [given.size, given.size * GROWTH],
    )
    results, rows = {}, []
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kodiak-size.", dir=given.folder)))
        sites = [stack.enter_context(site(given.programs.resolve(), folder / str(size), size)) for size in sizes]
        for request in requests():
            small, large = results[request.title] = measure(request, sites, given.samples)
            rows.append(goals.row(request.title, large, (f"at {sizes[0]:,}:", small), at_most=request.target))
    print(f"Median milliseconds at {sizes[1]:,} entries, on {database}\n")
    goals.show(rows)
    out = install.ROOT / f"bench-results/project-size-{database}.json"
    out.parent.mkdir(exist_ok=True)
    out.write_text(json.dumps({"sizes": sizes, "milliseconds": results}, indent=2) + "\n")


if __name__ == "__main__":
    main()
