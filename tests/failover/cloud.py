"""Kodiak on three machines, with a database that it manages or with an external one."""

import json
import os
import re
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Any

from framework import run, wait_until

from . import patroni
from .history import ADDRESS
from .machine import DATA, KODIAK, MOUNT, NETWORK, Lan, Machine

#: Seconds that the cloud may take for a failover or a recovery, on a busy machine. A volume needs 80 to move.
TIMEOUT = 200
#: The administrator's token must outlast the longest run, and so must the tokens that the clients check.
TOKEN_SECONDS = 7 * 86400
METRICS_PORT = 8082


class Role(StrEnum):
    """A machine's part in the database."""

    PRIMARY = "primary"
    SYNCHRONOUS = "synchronous"
    THIRD = "third"


class NotReady(Exception):
    """The cloud does not allow a failure now. The message says why."""


@dataclass(frozen=True)
class Credentials:
    access_key: str
    secret_key: str
    region: str
    password: str


class Cloud(ABC):
    """Identity, images, volumes and the object store, with three replicas."""

    #: The folder that has `postgres` and `etcd`, on each machine.
    database_folder: Path
    #: The one address, if the cloud has one.
    address: str | None = None

    def __init__(self, lan: Lan, has_servers: bool = False) -> None:
        """With `has_servers`, each machine also runs compute, and a hypervisor with libvirt's test driver."""
        self.has_servers = has_servers
        self.machines = [lan.add_machine() for _ in range(3)]

    @abstractmethod
    def install(self) -> None:
        """Turns three new machines into a running cloud."""

    @abstractmethod
    def start_services(self, machine: Machine) -> None:
        """Does what systemd does after a boot."""

    @abstractmethod
    def _pid_file(self, machine: Machine, daemon: str) -> Path:
        """For `etcd` and `patroni`."""

    @abstractmethod
    def _primary_and_standbys(self, status: Any) -> tuple[str | None, list[str]]:
        """The names of the primary and of the synchronous standbys."""

    def hosts(self) -> dict[str, str]:
        """Each name in a history's `via`, and its IP address."""
        return {it.name: it.address for it in self.machines} | ({ADDRESS: self.address} if self.address else {})

    def others(self, machine: Machine) -> list[Machine]:
        return [it for it in self.machines if it is not machine]

    def pid(self, machine: Machine, program: str) -> int:
        """The main process of `kodiak`, `postgres`, `patroni` or `etcd`."""
        if program == "kodiak":
            return machine.pid_in(machine.service_pid_file(program))
        if program == "postgres":
            return machine.pid_in(self.database_folder / "postgres/postmaster.pid")
        return machine.pid_in(self._pid_file(machine, program))

    def status(self, machine: Machine) -> Any:
        done = _ask(machine, "status", "--json")
        if not done.stdout.startswith("{"):
            raise NotReady(f"status failed on {machine}: {done.stderr.strip()}")
        return json.loads(done.stdout)

    def roles(self, asked: Machine) -> dict[Role, Machine]:
        """Each role's machine, if the status of `asked` says that a node may fail. Raises `NotReady` otherwise."""
        status = self.status(asked)
        if spare_nodes(status) < 1:
            raise NotReady(f"the status of {asked} allows no failure: {json.dumps(status['findings'])}")

        primary, standbys = self._primary_and_standbys(status)
        if not primary or not standbys:
            raise NotReady(f"the database has the primary {primary} and the synchronous standbys {standbys}")
        ranked = sorted(self.machines, key=lambda it: (it.name != primary, it.name not in standbys))
        return dict(zip(Role, ranked, strict=True))

    def require_may_stop(self, asked: Machine, machine: Machine) -> None:
        done = _ask(asked, "node", "may-stop", machine.name)
        if done.returncode != 0:
            raise NotReady(f"may-stop on {asked}: {done.stdout}{done.stderr}")

    def wait_until_protected(self) -> dict[Role, Machine]:
        first = self.machines[0]
        return wait_until("a node may fail", lambda: self.roles(first), TIMEOUT, retry_on=NotReady, interval=1)

    def copy_logs(self) -> None:
        """Adds the logs on the machines' disks to those of their services."""
        for machine in self.machines:
            if machine.is_on and (logs := machine.path(self.database_folder / "log")).is_dir():
                run("cp", "-r", "--no-target-directory", logs, machine.logs / "database", check=False)

    def _create_cluster(self, database: str) -> None:
        first = self.machines[0]
        for machine in self.machines:
            options = ["--node", machine.name, "--zone", machine.number, "--devices", 1, *machine.listeners()]
            options += ["--metrics", f"{machine.address}:{METRICS_PORT}"]
            if machine is first:
                machine.kodiak("cluster", "init", *options, "--part-power", 4, "--database", database)
            else:
                [token, *_] = re.findall(r"kodiak1-[\w-]{20,}", first.kodiak("cluster", "token").stdout)
                machine.kodiak("cluster", "join", *options, "--token", token)

            _configure(machine, "identity", "token_life", TOKEN_SECONDS)
            if self.has_servers:
                _add_compute(machine)
            if machine is first and self.address:
                _configure(machine, "cluster", "address", self.address)
            self._start_kodiak(machine)
            wait_until(f"{machine} is up", partial(_is_up, machine), TIMEOUT)

        first.kodiak("cluster", "watch")
        endpoints = json.loads(first.path(DATA / "endpoints.json").read_text())
        s3 = endpoints["s3"]
        self.credentials = Credentials(
            s3["access_key"], s3["secret_key"], s3["region"], endpoints["identity"]["password"]
        )

    def _start_kodiak(self, machine: Machine) -> None:
        machine.start_service("kodiak", KODIAK, "up", "--data", DATA)
        if self.address:
            serve = [KODIAK, "address", "serve", "--data", DATA]
            machine.start_service("address", *serve, capabilities=["net_admin", "net_raw"])


class ManagedCloud(Cloud):
    """Kodiak runs etcd, Patroni and PostgreSQL, and the cloud has one address."""

    database_folder = DATA / "database"
    address: str | None = f"{NETWORK}.100"

    def install(self) -> None:
        for machine in self.machines:
            machine.power_on()
        self._create_cluster("managed")

    def start_services(self, machine: Machine) -> None:
        self._start_kodiak(machine)

    def _pid_file(self, machine: Machine, daemon: str) -> Path:
        return self.database_folder / "pids" / daemon

    def _primary_and_standbys(self, status: Any) -> tuple[str | None, list[str]]:
        return status["database"]["primary"], status["database"]["synchronous"]


class Debian13Cloud(ManagedCloud):
    """The same with Debian 13's PostgreSQL, Patroni and etcd."""

    def install(self) -> None:
        for machine in self.machines:
            machine.usr = Path(os.environ["KODIAK_DEBIAN13"])
        super().install()


class ExternalCloud(Cloud):
    """The operator runs etcd and Patroni, and gives Kodiak their database's URL."""

    database_folder = MOUNT
    _config = MOUNT / "patroni.yml"

    @property
    def _addresses(self) -> Sequence[str]:
        return [it.address for it in self.machines]

    def install(self) -> None:
        for machine in self.machines:
            machine.power_on()
            folder = self.database_folder / "postgres"
            machine.write(self._config, patroni.patroni_config(machine.name, machine.address, self._addresses, folder))
            self._start_database(machine)
        wait_until("PostgreSQL has a synchronous standby", lambda: self._with_role("synchronous"), TIMEOUT, interval=1)
        self._create_cluster(patroni.database_url(self._addresses))

    def start_services(self, machine: Machine) -> None:
        self._start_database(machine)
        self._start_kodiak(machine)

    def _start_database(self, machine: Machine) -> None:
        etcd = patroni.etcd_command(machine.address, self._addresses, self.database_folder / "etcd")
        machine.start_service("etcd", *etcd)
        machine.start_service("patroni", "patroni", self._config)

    def _pid_file(self, machine: Machine, daemon: str) -> Path:
        return machine.service_pid_file(daemon)

    def _with_role(self, role: str) -> list[str]:
        return [it.name for it in self.machines if patroni.has_role(it.address, role)]

    def _primary_and_standbys(self, status: Any) -> tuple[str | None, list[str]]:
        # Kodiak cannot see this etcd. Like the operator, the test asks Patroni whether all members are back.
        if not self._with_role("asynchronous"):
            raise NotReady("Patroni has no third member")
        return next(iter(self._with_role("primary")), None), self._with_role("synchronous")


CLOUDS: dict[str, type[Cloud]] = {"managed": ManagedCloud, "debian13": Debian13Cloud, "external": ExternalCloud}


def spare_nodes(status: Any) -> int:
    return int(status["may_fail"]["without_outage"]["nodes"])


def _ask(machine: Machine, *arguments: str) -> subprocess.CompletedProcess[str]:
    try:
        return machine.kodiak(*arguments, check=False)
    except subprocess.TimeoutExpired as error:
        raise NotReady(f"{arguments} did not end on {machine}") from error


def _is_up(machine: Machine) -> bool:
    log = (machine.logs / "kodiak.log").read_text(errors="replace")
    assert "supervisor: exit status" not in log, f"Kodiak exited on {machine}:\n{log[-2000:]}"
    return machine.path(DATA / "endpoints.json").exists()


def _add_compute(machine: Machine) -> None:
    file = DATA / "kodiak.toml"
    section = f"""
[compute]
listen = "{machine.address}:8774"
host = "{machine.name}"
console.listen = "{machine.address}:6080"
hosts.listen = "{machine.address}:8775"
hypervisor.driver = "test"
"""
    machine.write(file, machine.path(file).read_text() + section)


def _configure(machine: Machine, section: str, key: str, value: object) -> None:
    file = DATA / "kodiak.toml"
    before, heading, rest = machine.path(file).read_text().partition(f"[{section}]\n")
    assert heading, f"kodiak.toml has no [{section}]"

    own, *after = re.split(r"(?m)^(?=\[)", rest, maxsplit=1)
    others = re.sub(rf"(?m)^{key} = .*\n", "", own)
    machine.write(file, "".join([before, heading, f"{key} = {json.dumps(value)}\n", others, *after]))
