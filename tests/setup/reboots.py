"""Reboots machines as systemd does with the package's units, and watches what clients notice."""

import configparser
import shlex
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path

import boto3
import requests
from botocore.config import Config
from failover.machine import DATA, KODIAK, MOUNT, Machine
from framework import wait_until
from site_machines import ADDRESS, Client, boot_cloud_member

UNITS = Path(__file__).parents[2] / "packaging/systemd"


def stop_unit(machine: Machine, name: str) -> str:
    unit = configparser.ConfigParser(strict=False, interpolation=None)
    unit.read(UNITS / name)
    paths = {"/usr/bin/kodiak": str(KODIAK), "/var/lib/kodiak": str(DATA)}
    command = machine.command(*(paths.get(word, word) for word in shlex.split(unit["Service"]["ExecStop"])))
    return run_for_long(command, f"{machine.name} stops {name}")


def run_for_long(command: list[str], title: str, status: int = 0) -> str:
    """Prints each line with its time, and returns both output streams."""
    print(f"{clock()} {title}")
    lines = []
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        for line in process.stdout or ():
            print(clock(), line, end="")
            lines.append(line)
    assert process.returncode == status, "".join(lines)
    return "".join(lines)


def clock() -> str:
    return time.strftime("%H:%M:%S")


def shut_down(machine: Machine) -> str:
    """Returns what the units have printed."""
    machine.hold_service("kodiak")
    printed = stop_unit(machine, "kodiak-maintenance.service") + stop_unit(machine, "kodiak-guests.service")
    machine.run("sync", "--file-system", MOUNT, user="root")
    machine.save_logs()
    machine.power_off()
    return printed


def reboot(machine: Machine) -> str:
    printed = shut_down(machine)
    boot_cloud_member(machine)
    return printed


def reboot_in_turn(machines: list[Machine]) -> None:
    """Each machine's guests return before the next one reboots."""
    for machine in machines:
        assert f"{machine.name} may reboot" in reboot(machine)
        wait_until(
            "every node is in service",
            lambda it=machine: it.kodiak("maintenance", "status", check=False).stdout,
            600,
            accept=lambda shown: shown.count("in service") == len(machines),
            interval=3,
        )


class Traffic:
    """Clients on the shared address that keep their connections, and never repeat a request."""

    def __init__(self, client: Client) -> None:
        self.failures: list[str] = []
        #: The seconds that each request has taken, by client.
        self.durations: dict[str, list[float]] = {}
        self._stop = threading.Event()
        self._compute = client.log_in(ADDRESS)["compute"]
        self._session = requests.Session()
        self._session.trust_env = False
        self._session.verify = str(client.authority)
        self._session.headers.update(client.session.headers)
        keys = client.endpoints["s3"]
        self._s3 = boto3.client(
            "s3",
            endpoint_url=f"https://{ADDRESS}:8080",
            region_name=keys["region"],
            aws_access_key_id=keys["access_key"],
            aws_secret_access_key=keys["secret_key"],
            verify=str(client.authority),
            config=Config(proxies={}, retries={"total_max_attempts": 1}),
        )
        if not self._s3.list_buckets()["Buckets"]:
            self._s3.create_bucket(Bucket="traffic")
        clients = {"s3": self._use_s3, "api": self._use_api}
        self._threads = [threading.Thread(target=self._repeat, args=it) for it in clients.items()]

    def _use_s3(self, number: int) -> None:
        self._s3.put_object(Bucket="traffic", Key="key", Body=str(number).encode())
        assert self._s3.get_object(Bucket="traffic", Key="key")["Body"].read() == str(number).encode()

    def _use_api(self, number: int) -> None:
        flavor = {"id": f"f{number}", "name": f"f{number}", "ram": 1, "vcpus": 1, "disk": 1}
        for method, path, body in ("POST", "", {"flavor": flavor}), ("DELETE", f"/f{number}", None):
            response = self._session.request(method, f"{self._compute}/flavors{path}", json=body, timeout=60)
            assert response.ok, response.text

    def _repeat(self, name: str, request: Callable[[int], None]) -> None:
        durations = self.durations.setdefault(name, [])
        while not self._stop.wait(0.2):
            began = time.monotonic()
            try:
                request(len(durations))
            except Exception as error:
                self.failures.append(f"{clock()} {name}: {error!r}")
                print(self.failures[-1])
            durations.append(time.monotonic() - began)
            if durations[-1] > 2:
                print(f"{clock()} {name} has waited {durations[-1]:.1f} s")

    def __enter__(self) -> "Traffic":
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()
        for name, durations in self.durations.items():
            print(f"{name}: {len(durations)} rounds, the slowest took {max(durations):.1f} s")
