"""The faults. Each is a context manager: entering it injects the fault, and leaving it does what ends the cause.

None of them repairs anything. That is up to the cloud.
"""

import contextlib
import random
import shutil
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial

from . import disk
from .cloud import Cloud, Role
from .machine import MOUNT, Machine, cut_power
from .workers import Workers

#: Seconds of changes that a rolled-back folder lacks.
ROLLBACK_SECONDS = 8
#: A short fault ends before a failover, or around one: Patroni's leader key lasts 20 seconds.
SHORT_SECONDS = (1, 25)
#: The check for service begins this long after the start of a long fault.
LONG_SECONDS = (0, 10)
#: A fault of one daemon shows only when the leader key has expired.
DAEMON_SECONDS = (25, 30)
#: After a minute without heartbeats, every node counts as down.
OUTAGE_SECONDS = (70, 80)


class Extent(Enum):
    """What a fault takes away, which decides what must still work."""

    #: A part of one machine. The other two must serve.
    PART = auto()
    #: One machine. The other two must serve, take over its volumes, and admit that no other may fail.
    MACHINE = auto()
    #: The link from one machine to the next. The remaining machine reaches both, and must serve.
    LINK = auto()
    #: All machines.
    CLOUD = auto()


@dataclass(frozen=True)
class Fault:
    name: str
    extent: Extent
    inject: Callable[[Cloud, Machine], AbstractContextManager[None]]
    long_seconds: tuple[int, int] = LONG_SECONDS
    reboots: bool = False
    #: An external Patroni needs an operator after this fault.
    damages_folders: bool = False


@contextmanager
def kill(program: str, cloud: Cloud, machine: Machine) -> Iterator[None]:
    """Its supervisor restarts it."""
    machine.signal(signal.SIGKILL, [cloud.pid(machine, program)])
    yield


@contextmanager
def kill_kodiak(cloud: Cloud, machine: Machine) -> Iterator[None]:
    """It stays down, while the database's daemons keep running."""
    machine.hold_service("kodiak")
    with kill("kodiak", cloud, machine):
        yield
    machine.release_service("kodiak")


@contextmanager
def pause(program: str, cloud: Cloud, machine: Machine) -> Iterator[None]:
    pids = [cloud.pid(machine, program)]
    machine.signal(signal.SIGSTOP, pids)
    if program == "postgres":
        pids += map(int, machine.run("pgrep", "--parent", pids[0], check=False).stdout.split())
        machine.signal(signal.SIGSTOP, pids)
    yield
    machine.signal(signal.SIGCONT, pids)


@contextmanager
def pause_database(cloud: Cloud, _: Machine) -> Iterator[None]:
    """Kodiak keeps running everywhere, but cannot record its heartbeats."""
    with contextlib.ExitStack() as pauses:
        for machine in cloud.machines:
            pauses.enter_context(pause("postgres", cloud, machine))
        yield


@contextmanager
def pause_machine(_: Cloud, machine: Machine) -> Iterator[None]:
    machine.pause()
    yield
    machine.resume()


@contextmanager
def power_off(cloud: Cloud, machine: Machine, before_start: Callable[[], None] = lambda: None) -> Iterator[None]:
    cloud.copy_logs()
    machine.power_off()
    yield
    machine.power_on()
    before_start()
    cloud.start_services(machine)


@contextmanager
def power_cut(cloud: Cloud, machine: Machine) -> Iterator[None]:
    """`machine` is the last to return."""
    cloud.copy_logs()
    cut_power(cloud.machines)
    yield
    for each in [*cloud.others(machine), machine]:
        each.power_on()
        cloud.start_services(each)
        time.sleep(3)


@contextmanager
def unplug(_: Cloud, machine: Machine) -> Iterator[None]:
    machine.set_link("down")
    yield
    machine.set_link("up")


@contextmanager
def _refusing(pairs: Sequence[tuple[Machine, Machine]]) -> Iterator[None]:
    for server, client in pairs:
        server.refuse(client)
    yield
    for server, _ in pairs:
        server.accept_all()


def refuse_inbound(cloud: Cloud, machine: Machine) -> AbstractContextManager[None]:
    return _refusing([(machine, peer) for peer in cloud.others(machine)])


def refuse_outbound(cloud: Cloud, machine: Machine) -> AbstractContextManager[None]:
    return _refusing([(peer, machine) for peer in cloud.others(machine)])


@contextmanager
def isolate(cloud: Cloud, machine: Machine) -> Iterator[None]:
    """Clients still reach the machine, so they see any stale answer that it gives."""
    with refuse_inbound(cloud, machine), refuse_outbound(cloud, machine):
        yield


def cut_link(cloud: Cloud, machine: Machine) -> AbstractContextManager[None]:
    """Separates `machine` from the first of the others."""
    peer = cloud.others(machine)[0]
    return _refusing([(machine, peer), (peer, machine)])


@contextmanager
def fill_disk(_: Cloud, machine: Machine) -> Iterator[None]:
    mount = machine.path(MOUNT)

    def keep_full() -> None:
        while workers.pause(1):
            disk.fill(mount)

    disk.fill(mount)
    with Workers() as workers:
        workers.start(keep_full)
        yield
    disk.free(mount)


def lose(folders: Sequence[str], cloud: Cloud, machine: Machine) -> AbstractContextManager[None]:
    """The machine crashes, and returns without these folders of the database."""

    def delete() -> None:
        for folder in folders:
            with contextlib.suppress(FileNotFoundError):
                shutil.rmtree(machine.path(cloud.database_folder / folder))

    return power_off(cloud, machine, delete)


@contextmanager
def roll_back(folders: Sequence[str], cloud: Cloud, machine: Machine) -> Iterator[None]:
    """The machine crashes, and returns with an earlier snapshot of these folders."""
    snapshot = MOUNT / "snapshot"
    machine.run("mkdir", snapshot)
    machine.pause()
    machine.run("cp", "--archive", *(cloud.database_folder / folder for folder in folders), snapshot)
    machine.resume()
    machine.run("sync", "--file-system", snapshot)
    time.sleep(ROLLBACK_SECONDS)

    def restore() -> None:
        for folder in folders:
            machine.run("rm", "-rf", cloud.database_folder / folder)
            machine.run("mv", snapshot / folder, cloud.database_folder)
        machine.run("rmdir", snapshot)
        machine.run("sync", "--file-system", MOUNT)

    with power_off(cloud, machine, restore):
        yield


DAEMONS = ["postgres", "patroni", "etcd"]
FOLDERS = {"postgres": ["postgres"], "etcd": ["etcd"], "both": ["postgres", "etcd"]}
FAULTS = [
    Fault("power-off", Extent.MACHINE, power_off, reboots=True),
    Fault("power-cut", Extent.CLOUD, power_cut, reboots=True),
    Fault("kill-kodiak", Extent.PART, kill_kodiak),
    *(Fault(f"kill-{it}", Extent.PART, partial(kill, it)) for it in DAEMONS),
    Fault("pause-machine", Extent.MACHINE, pause_machine),
    *(Fault(f"pause-{it}", Extent.PART, partial(pause, it), DAEMON_SECONDS) for it in ("kodiak", *DAEMONS)),
    Fault("pause-database", Extent.CLOUD, pause_database, OUTAGE_SECONDS),
    Fault("unplug", Extent.MACHINE, unplug),
    Fault("isolate", Extent.MACHINE, isolate),
    Fault("refuse-inbound", Extent.PART, refuse_inbound),
    Fault("refuse-outbound", Extent.PART, refuse_outbound),
    Fault("cut-link", Extent.LINK, cut_link),
    Fault("fill-disk", Extent.PART, fill_disk, DAEMON_SECONDS),
    *(
        Fault(f"{verb}-{name}", Extent.PART, partial(damage, folders), reboots=True, damages_folders=True)
        for verb, damage in [("lose", lose), ("roll-back", roll_back)]
        for name, folders in FOLDERS.items()
    ),
]


@dataclass(frozen=True)
class Step:
    """A fault at the machine that then has a role."""

    fault: Fault
    role: Role
    seconds: float
    #: After `seconds`, the fault continues until the cloud works without the machine.
    is_long: bool

    def __str__(self) -> str:
        return f"{self.fault.name}:{self.role}:{'long' if self.is_long else 'short'}"


def plan(faults: Sequence[Fault], count: int, seed: int) -> list[Step]:
    """No fault repeats before all have had a turn. Half of them hit the primary, and half are long."""
    numbers = random.Random(seed)
    steps: list[Step] = []
    while len(steps) < count:
        for fault in numbers.sample(faults, len(faults)):
            role = numbers.choices(list(Role), weights=[3, 2, 1])[0]
            steps.append(_step(fault, role, numbers.choice(["short", "long"]), numbers))
    return steps[:count]


def parse(text: str, seed: int) -> list[Step]:
    """Reads steps as they are printed, such as `power-off:primary:long,lose-etcd:third:short`."""
    numbers = random.Random(seed)
    faults = {fault.name: fault for fault in FAULTS}
    steps = [step.split(":") for step in text.split(",")]
    return [_step(faults[name], Role(role), length, numbers) for name, role, length in steps]


def _step(fault: Fault, role: Role, length: str, numbers: random.Random) -> Step:
    if {"long": True, "short": False}[length]:
        return Step(fault, role, numbers.uniform(*fault.long_seconds), is_long=True)

    # A machine that returns at once still holds its leases, which is the harder case.
    is_instant = fault.reboots and numbers.random() < 0.5
    return Step(fault, role, 0 if is_instant else numbers.uniform(*SHORT_SECONDS), is_long=False)
