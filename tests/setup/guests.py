"""A real, highly available guest in a cloud that `kodiak setup` has created."""

import contextlib
import itertools
import json
import os
import re
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from failover.machine import DATA, NETWORK, Lan, Machine
from framework import kodiak, run, wait_until
from site_machines import ADDRESS, RANGE, Client, add_bridge, lines, new_machine, setup, wait_until_protected

#: Seconds for an emulated guest to boot, or to be recovered, on a busy machine.
BOOT_TIMEOUT = 400


class GuestCloud:
    """The first machine has the guest, its volume, the routers, the database's primary and the address."""

    def __init__(self, lan: Lan, folder: Path, launch: Sequence[object] = (), has_bridge: bool = False) -> None:
        """`launch` has further options for `kodiak launch`. `has_bridge` puts the second machine's card in a bridge."""
        self.machines: list[Machine] = [new_machine(lan) for _ in range(3)]
        if has_bridge:
            add_bridge(self.machines[1])
        first, *others = self.machines
        printed = setup(first, "--hypervisor", "qemu", "--address", ADDRESS, "--lan", RANGE)
        self.client = Client(first, folder)
        self.key = folder / "key"
        self._laptop = {"HOME": str(folder), "XDG_CONFIG_HOME": str(folder / "config")}
        kodiak("login", *re.findall(r"kodiak login (\S+)", printed), **self._laptop)

        self.address = self._launch(launch)
        wait_until("the guest answers", self.answers, BOOT_TIMEOUT, interval=1)
        for machine, line in zip(others, lines(printed), strict=True):
            setup(machine, line)
        wait_until_protected(first)

    def _launch(self, extra: Sequence[object]) -> str:
        catalog = self.client.log_in(ADDRESS)
        self._compute = catalog["compute"]
        self._network = catalog["network"]
        flavor = {"name": "test", "ram": 128, "vcpus": 1, "disk": 1}
        self.client.call("POST", f"{catalog['compute']}/flavors", json={"flavor": flavor})
        about = {"name": "guest", "disk_format": "qcow2", "container_format": "bare"}
        image = self.client.call("POST", f"{catalog['image']}/v2/images", json=about).json()["id"]
        self.client.call(
            "PUT",
            f"{catalog['image']}/v2/images/{image}/file",
            data=Path(os.environ["KODIAK_GUEST_IMAGE"]).read_bytes(),
            headers={"Content-Type": "application/octet-stream"},
        )

        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.key)
        options = ["--ha", "--flavor", "test", "--key", f"{self.key}.pub", "--json", *extra]
        [server] = json.loads(self.kodiak("launch", *options, "guest", "web"))
        return str(server["address"])

    def kodiak(self, *arguments: object) -> str:
        """Runs a command on the administrator's own computer."""
        return kodiak(*arguments, **self._laptop).stdout

    def network(self, method: str, path: str, **options: Any) -> Any:
        response = self.client.call(method, f"{self._network}/v2.0{path}", **options)
        return response.json() if response.content else None

    def compute(self, method: str, path: str, **options: Any) -> Any:
        headers = {"OpenStack-API-Version": "compute 2.96"}
        response = self.client.call(method, self._compute + path, headers=headers, **options)
        return response.json() if response.content else None

    def servers(self) -> dict[str, Any]:
        """By name."""
        return {server["name"]: server for server in self.compute("GET", "/servers/detail")["servers"]}

    def settled(self, name: str) -> Any:
        def is_idle(server: Any) -> bool:
            return not server["OS-EXT-STS:task_state"]

        return wait_until(f"{name} is idle", lambda: self.servers()[name], BOOT_TIMEOUT, accept=is_idle, interval=0.5)

    def add_empty_server(self, name: str) -> None:
        """It is not highly available. Its QEMU opens a volume, and finds no system on it."""
        disk = {"source_type": "blank", "destination_type": "volume", "volume_size": 1, "boot_index": 0}
        [flavor] = [it["id"] for it in self.compute("GET", "/flavors")["flavors"] if it["name"] == "test"]
        server = {"name": name, "flavorRef": flavor, "networks": "none", "block_device_mapping_v2": [disk]}
        self.compute("POST", "/servers", json={"server": server})
        assert self.settled(name)["status"] == "ACTIVE"

    def history(self, name: str) -> list[tuple[str, str | None]]:
        """Each action with the reason why it failed, the newest first."""
        actions = self.compute("GET", f"/servers/{self.servers()[name]['id']}/os-instance-actions")["instanceActions"]
        return [(it["action"], it["message"]) for it in actions]

    def live_migrate(self, name: str, to: Machine | None = None) -> None:
        action = {"os-migrateLive": {"host": to and to.name, "block_migration": "auto"}}
        self.compute("POST", f"/servers/{self.servers()[name]['id']}/action", json=action)
        self.settled(name)
        assert self.history(name)[0] == ("live-migration", None)

    def machines_running(self, server: Any) -> list[Machine]:
        """Those that have a QEMU for the server."""
        pattern = f"^[^ ]*qemu-system.*guest={server['id']}"
        return [it for it in self.machines if it.is_on and it.run("pgrep", "-f", pattern, check=False).stdout]

    def answers(self) -> bool:
        """Whether the guest's ssh server responds on its floating IP."""
        try:
            with socket.create_connection((self.address, 22), timeout=1) as connection:
                connection.settimeout(5)
                return connection.recv(4) == b"SSH-"
        except OSError:
            return False

    def ssh_command(self, command: str) -> list[str]:
        options = ["-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null", "-oBatchMode=yes", "-F/dev/null"]
        return ["ssh", *options, "-i", str(self.key), f"root@{self.address}", command]

    def ssh(self, command: str) -> str:
        return run(*self.ssh_command(command)).stdout

    def reaches(self, address: str, port: int) -> bool:
        """Whether the guest can open a TCP connection."""
        return "yes" in self.ssh(f"if nc -w 3 {address} {port} -e true; then echo yes; fi")


class Session:
    """An ssh session that keeps sending data in both directions. Leaving it fails if it has broken."""

    LINE = b"x" * 4000 + b"\n"

    def __init__(self, cloud: GuestCloud) -> None:
        self._ssh = subprocess.Popen(cloud.ssh_command("cat"), stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._echoes = 0
        self._thread = threading.Thread(target=self._exchange)

    def _exchange(self) -> None:
        assert self._ssh.stdin and self._ssh.stdout
        with contextlib.suppress(BrokenPipeError):
            while os.write(self._ssh.stdin.fileno(), self.LINE) and self._ssh.stdout.readline() == self.LINE:
                self._echoes += 1
                time.sleep(0.1)

    def _wait_for_echo(self) -> None:
        before = self._echoes
        wait_until("an echo", lambda: self._echoes > before + 1 or self._ssh.poll() is not None)
        assert self._ssh.poll() is None, "the ssh session has broken"

    def __enter__(self) -> "Session":
        self._thread.start()
        self._wait_for_echo()
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        with self._ssh:
            try:
                if not failure:
                    self._wait_for_echo()
            finally:
                self._ssh.kill()
                self._thread.join()


class Worker:
    """A second guest, without a floating IP. It keeps connecting to this computer, through SNAT."""

    SCRIPT = """#!/bin/sh
    (until nc -w 3 {web} 22 -e true; do sleep 1; done; touch /tmp/reached) >/dev/null 2>&1 &
    (while usleep 250000; do ls /tmp/reached | nc -w 1 {office} {port} & done) >/dev/null 2>&1 &
    """

    def __init__(self, cloud: GuestCloud, folder: Path) -> None:
        self._cloud = cloud
        self._listener = socket.create_server((f"{NETWORK}.1", 0))
        #: The time, the source address and the content of each connection.
        self._calls: list[tuple[float, str, bytes]] = []
        self._thread = threading.Thread(target=self._accept)
        office, port = self._listener.getsockname()
        (folder / "script").write_text(self.SCRIPT.format(web=cloud.address, office=office, port=port))
        cloud.kodiak("launch", "--no-ssh", "--flavor", "test", "--user-data", folder / "script", "guest", "worker")

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, (source, _) = self._listener.accept()
                began = time.monotonic()
                with connection, contextlib.suppress(OSError):
                    connection.settimeout(0.2)
                    self._calls.append((began, source, connection.recv(100)))

    def move_to(self, machine: Machine) -> None:
        """Also forgets the pauses so far. It waits for the end of the boot, which an emulated migration can crash."""
        self.next_source()
        if self._cloud.machines_running(self._cloud.servers()["worker"]) != [machine]:
            self._cloud.live_migrate("worker", machine)
        self.next_source()
        self._calls = self._calls[-1:]

    def next_source(self) -> str:
        """Waits for a new connection, and returns the address that it came from."""
        now = time.monotonic()
        wait_until("a connection of the worker", lambda: self._calls and self._calls[-1][0] > now, BOOT_TIMEOUT)
        return self._calls[-1][1]

    def has_reached_web(self) -> bool:
        return any(content for _, _, content in self._calls)

    def longest_pause(self) -> float:
        return max(later[0] - earlier[0] for earlier, later in itertools.pairwise(self._calls))

    def __enter__(self) -> "Worker":
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        with self._listener:
            self._listener.shutdown(socket.SHUT_RDWR)
            self._thread.join()


class Writer:
    """Appends numbered records in the guest, and flushes each one.

    A guest's clock stops while it is paused. So it also prints each record on its console, which this computer watches.
    """

    LOOP = """n=0; while [ ! -e /tmp/stop ]; do
        echo $n >>/records && sync /records && echo "record $n." >/dev/ttyS0; n=$((n + 1)); usleep 200000
    done; echo $((n - 1)) >/tmp/last"""

    def __init__(self, cloud: GuestCloud) -> None:
        self.last = -1
        #: The longest time without a new record, and without a response on the floating IP, in seconds.
        self.pauses = {"disk": 0.0, "network": 0.0}
        self._cloud = cloud
        self._server = cloud.servers()["web"]["id"]
        self._stop = threading.Event()
        probes = {"disk": self._has_new_record, "network": self._is_reachable}
        self._threads = [threading.Thread(target=self._watch, args=it) for it in probes.items()]

    def _has_new_record(self) -> bool:
        before = self.last
        for machine in self._cloud.machines:
            with contextlib.suppress(OSError):
                console = machine.path(DATA / "servers" / self._server / "console.log").read_bytes()
                self.last = max([self.last, *map(int, re.findall(rb"record (\d+)\.", console[-200:]))])
        return self.last > before

    def _is_reachable(self) -> bool:
        with socket.socket() as probe:
            probe.settimeout(0.5)
            if probe.connect_ex((self._cloud.address, 22)) != 0:
                return False
            self._stop.wait(0.4)
            # Closing with unread data sends one reset. If a pause loses that, the guest keeps the connection,
            # and its ssh server refuses new ones after a few.
            with contextlib.suppress(OSError):
                probe.setblocking(False)
                probe.recv(65536)
            return not self._stop.is_set()

    def _watch(self, name: str, works: Callable[[], bool]) -> None:
        previous = time.monotonic()
        while not self._stop.wait(0.05):
            if works():
                pause = time.monotonic() - previous
                previous += pause
                self.pauses[name] = max(self.pauses[name], pause)
                if pause > 1.5:
                    print(f"{time.strftime('%H:%M:%S')} the guest's {name} has paused for {pause:.1f} s")

    def records(self) -> list[int]:
        """As the volume has them."""
        return [int(line) for line in self._cloud.ssh("echo 3 >/proc/sys/vm/drop_caches; cat /records").split()]

    def __enter__(self) -> "Writer":
        self._cloud.ssh(f"rm -f /tmp/stop /tmp/last; setsid sh -c '{self.LOOP}' </dev/null >/dev/null 2>&1 &")
        wait_until("the first record", self._has_new_record)
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()
        if not failure:
            stop = "touch /tmp/stop; cat /tmp/last"
            self.last = int(wait_until("the last record", lambda: self._cloud.ssh(stop), retry_on=AssertionError))
