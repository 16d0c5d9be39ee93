"""Computers on a LAN, simulated with namespaces. They need root, and `scripts/isolated` around the calling process.

    with Lan(folder) as lan:
        machine = lan.add_machine()
        machine.power_on()
        machine.kodiak("cluster", "init", *machine.listeners())
        machine.start_service("kodiak", KODIAK, "up", "--data", DATA)
"""

import os
import signal
import socket
import subprocess
import uuid
from collections.abc import Iterable, Sequence
from pathlib import Path

from framework import run

from . import disk

NETWORK = "10.93.0"
BRIDGE = "lan"

# These paths are the same on every machine. `Machine.path` reaches them from outside.
MOUNT = Path("/srv")
DATA = MOUNT / "kodiak"
KODIAK = Path("/run/bin/kodiak")

#: The unprivileged user. It exists only on the machines.
USER = "kodiak"
UID = 64123
#: `RestartSec` of the package's units.
RESTART_SECONDS = 5

#: Process 1 of a machine. Its arguments are the host name, the disk, the program and a folder with files for /etc.
BOOT = f"""set -e
hostname "$1"
mount -t sysfs sysfs /sys
mount -t tmpfs -o mode=755 run /run
mkdir /run/bin /run/services
touch {KODIAK} && mount --bind -o ro "$3" {KODIAK}
cp "$4"/* /run
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
mount --bind /run/passwd /etc/passwd
mount --bind /run/group /etc/group
mount -o loop,discard "$2" {MOUNT}
install -d -o {USER} -g {USER} -m 755 {MOUNT}
mount -t tmpfs tmp /tmp
mount -t tmpfs shm /dev/shm
echo booted
sleep infinity; :"""

#: Stands in for systemd with `Restart=always` and `KillMode=process`. Its arguments are a name and a command.
SUPERVISOR = f"""unit=/run/services/$1; shift
while :; do
    while [ -e "$unit.held" ]; do sleep 0.2; done
    env --default-signal "$@" &
    echo $! >"$unit.pid"
    wait $!
    echo "supervisor: exit status $? at $(date -u +%FT%T)"
    rm "$unit.pid"
    sleep {RESTART_SECONDS}
done"""

#: Connection tracking must see each connection's first packet, to know its direction in a later partition.
FIREWALL = """table ip faults {
    chain track { type filter hook output priority 0; ct state new counter; }
    chain input { type filter hook input priority 0; }
}"""


class Machine:
    """It has its own network, processes, mounts, host name and disk. Each start is a new boot."""

    def __init__(self, number: int, folder: Path, disk_size: str = "4G") -> None:
        self.number = number
        self.name = f"n{number}"
        self.address = f"{NETWORK}.{10 + number}"
        #: Takes effect at the next boot.
        self.binary = Path(os.environ["KODIAK"])
        #: Replaces /usr from the next boot on, to run another release's programs.
        self.usr: Path | None = None
        #: The services' output. It is not on the machine's disk, so no fault damages it.
        self.logs = folder / "logs" / self.name
        self.logs.mkdir(parents=True)
        self._etc = folder / f"{self.name}-etc"
        self._etc.mkdir()
        self._disk = disk.Disk(folder / f"{self.name}.img", disk_size)
        self._unshare: subprocess.Popen[str] | None = None
        self._init: int | None = None

    def __repr__(self) -> str:
        return self.name

    # Power

    @property
    def is_on(self) -> bool:
        return self._init is not None

    def power_on(self) -> None:
        """Boots the machine, without any services."""
        assert not self.is_on, f"{self.name} is already on"
        self._write_etc()

        namespaces = ["--net", "--pid", "--mount", "--uts", "--ipc", "--fork", "--kill-child", "--mount-proc"]
        arguments = [self.name, str(self._disk.image), str(self.binary), str(self._etc)]
        command = ["unshare", *namespaces, "sh", "-c", BOOT, "init", *arguments]
        with (self.logs / "boot.log").open("a") as log:
            self._unshare = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True, cwd="/")
        assert self._unshare.stdout
        with self._unshare.stdout as output:
            assert output.readline() == "booted\n", (self.logs / "boot.log").read_text()
        self._init = int(run("pgrep", "--parent", self._unshare.pid).stdout)

        self._connect()
        if self.usr:
            self.run("mount", "--bind", "-o", "ro", self.usr, "/usr", user="root")

    def power_off(self) -> None:
        """Cuts the power: no peer is told, and unsynced writes are lost."""
        cut_power([self])

    def save_logs(self) -> None:
        """Copies the logs of processes that `kodiak setup` has started, which are on the machine's disk."""
        for log in self.path(DATA).glob("*.log"):
            (self.logs / f"setup-{log.name}").write_bytes(log.read_bytes())
        for log in self.path(DATA).glob("database/log/*.log"):
            (self.logs / log.name).write_bytes(log.read_bytes())

    def _write_etc(self) -> None:
        (self._etc / "boot_id").write_text(f"{uuid.uuid4()}\n")
        entries = {"passwd": f"{USER}:x:{UID}:{UID}::{DATA}:/bin/sh\n", "group": f"{USER}:x:{UID}:\n"}
        for name, entry in entries.items():
            others = [it for it in Path("/etc", name).read_text().splitlines(True) if not it.startswith(f"{USER}:")]
            (self._etc / name).write_text("".join([*others, entry]))

    def _connect(self) -> None:
        card = ["name", "eth0", "address", f"02:00:00:00:00:{self.number:02x}", "netns", self._init]
        run("ip", "link", "add", self.name, "type", "veth", "peer", *card)
        run("ip", "link", "set", self.name, "master", BRIDGE, "up")
        self.run("nft", FIREWALL, user="root")
        for command in f"address add {self.address}/24 dev eth0", "link set eth0 up", "link set lo up":
            self.run("ip", *command.split(), user="root")

    def _end(self) -> None:
        assert self._init and self._unshare
        run("ip", "link", "delete", self.name)
        disk.discard_unsynced_writes(self.path(MOUNT))
        os.kill(self._init, signal.SIGKILL)
        self._init = None
        self._unshare.wait()
        self._disk.wait_until_released()

    # Commands and files

    def command(self, *words: object, user: str = USER, capabilities: Sequence[str] = ()) -> list[str]:
        """The command line that runs `words` on this machine. `capabilities` are names such as `net_admin`."""
        return [*self._enter(), *_as_user(user, capabilities), *map(str, words)]

    def run(self, *words: object, user: str = USER, check: bool = True) -> subprocess.CompletedProcess[str]:
        return run(*self.command(*words, user=user), check=check)

    def kodiak(self, *arguments: object, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Runs a command of Kodiak on this machine's data directory."""
        return self.run(KODIAK, *arguments, "--data", DATA, check=check)

    def listeners(self) -> list[str]:
        """Options for `kodiak cluster init` and `join`."""
        return ["--listen", f"{self.address}:8080", "--cluster-listen", f"{self.address}:8081"]

    def path(self, inside: Path | str) -> Path:
        """Where the caller finds a file of this machine, until it is powered off."""
        return Path(f"/proc/{self._init}/root{inside}")

    def write(self, inside: Path, text: str) -> None:
        """Writes and syncs a file of the unprivileged user."""
        self.path(inside).write_text(text)
        os.chown(self.path(inside), UID, UID)
        run("sync", "--file-system", self.path(inside))

    def _enter(self) -> list[str]:
        assert self.is_on, f"{self.name} is off"
        return ["nsenter", f"--target={self._init}", "--net", "--pid", "--mount", "--uts", "--ipc"]

    # Services and processes

    def start_service(self, name: str, *words: object, user: str = USER, capabilities: Sequence[str] = ()) -> None:
        """Runs a command until the machine is powered off, and restarts it whenever it ends."""
        service = [*_as_user(user, capabilities), *map(str, words)]
        command = [*self._enter(), "setsid", "--fork", "sh", "-c", SUPERVISOR, "supervisor", name, *service]
        with (self.logs / f"{name}.log").open("a") as log:
            subprocess.run(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=True)

    def hold_service(self, name: str) -> None:
        """Keeps a service from restarting, until `release_service`."""
        self.path(f"/run/services/{name}.held").touch()

    def release_service(self, name: str) -> None:
        self.path(f"/run/services/{name}.held").unlink()

    def service_pid_file(self, name: str) -> Path:
        return Path(f"/run/services/{name}.pid")

    def pid_in(self, file: Path) -> int:
        """The first word of a file on this machine."""
        return int(self.path(file).read_text().split()[0])

    def signal(self, number: signal.Signals, pids: Iterable[int]) -> None:
        """`pids` are as this machine sees them. Those that have ended are ignored."""
        self.run("kill", f"-{number.value}", *pids, user="root", check=False)

    def pause(self) -> None:
        """Stops every process. The kernel still answers on the network."""
        stopped: set[int] = set()
        # A process may fork before its signal arrives.
        while running := self._pids() - stopped:
            self.signal(signal.SIGSTOP, running)
            stopped |= running

    def resume(self) -> None:
        self.signal(signal.SIGCONT, self._pids())

    def _pids(self) -> set[int]:
        return {int(name) for name in os.listdir(self.path("/proc")) if name.isdigit()} - {1}

    # Network

    def set_link(self, state: str) -> None:
        """`down` pulls the cable, and `up` puts it back."""
        run("ip", "link", "set", self.name, state)

    def refuse(self, peer: "Machine") -> None:
        """Drops the packets of every connection that `peer` has opened or opens. The other direction still works."""
        self.run("nft", f"add rule ip faults input ip saddr {peer.address} ct direction original drop", user="root")

    def accept_all(self) -> None:
        self.run("nft", "flush chain ip faults input", user="root")

    def holds(self, address: str) -> bool:
        return f" {address}/" in self.run("ip", "-oneline", "address").stdout


def cut_power(machines: Iterable[Machine]) -> None:
    """Powers machines off together: none of them can react to another's end."""
    running = [machine for machine in machines if machine.is_on]
    for machine in running:
        machine.set_link("down")
    for machine in running:
        machine.pause()
    for machine in running:
        machine._end()


def _as_user(user: str, capabilities: Sequence[str]) -> list[str]:
    granted = ",".join(["-all", *(f"+{name}" for name in capabilities)])
    limits = [] if user == "root" else [f"--inh-caps={granted}", f"--ambient-caps={granted}"]
    path = f"PATH={KODIAK.parent}:/usr/sbin:/usr/bin:/sbin:/bin"
    identity = [f"--reuid={user}", f"--regid={user}", "--init-groups", "--reset-env"]
    return ["setpriv", *identity, *limits, "env", path, "LANG=C.UTF-8"]


class Lan:
    """A bridge with machines. The calling process is a client on it."""

    def __init__(self, folder: Path) -> None:
        interfaces = [name for _, name in socket.if_nameindex()]
        assert "KODIAK_ISOLATED" in os.environ and interfaces == ["lo"], "run this under scripts/isolated"
        self.folder = folder
        self.machines: list[Machine] = []
        # A bridge would otherwise change its MAC address as machines come and go.
        run("ip", "link", "add", BRIDGE, "address", "02:00:00:00:01:00", "type", "bridge")
        run("ip", "address", "add", f"{NETWORK}.1/24", "dev", BRIDGE)
        run("ip", "link", "set", BRIDGE, "up")

    def add_machine(self) -> Machine:
        """The machines are named n1, n2 and so on. A new one is off."""
        self.machines.append(Machine(len(self.machines) + 1, self.folder))
        return self.machines[-1]

    def __enter__(self) -> "Lan":
        return self

    def __exit__(self, *_: object) -> None:
        cut_power(self.machines)
        run("ip", "link", "delete", BRIDGE)
