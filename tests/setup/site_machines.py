"""Machines in namespaces, on which root runs `kodiak setup`."""

import json
import os
import re
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import boto3
import requests
from botocore.config import Config
from failover.machine import DATA, KODIAK, NETWORK, Lan, Machine
from framework import TIMEOUT, wait_until

ADDRESS = f"{NETWORK}.240"
RANGE = f"{NETWORK}.200-{NETWORK}.209"
#: The answers of a first machine with all services.
CLOUD = ["--hypervisor", "test", "--address", ADDRESS, "--lan", RANGE]
STORE = ["--object-storage-only"]
#: Longer than the command's own wait for a node.
SETUP_TIMEOUT = 900
FSTAB = Path("/etc/fstab")
#: An empty directory outside the data directory.
DISK = Path("/srv/disk")
PASSPHRASE = ["env", "KODIAK_PASSPHRASE=correct horse"]

#: Gives the machine an /etc/fstab of its own, and /dev/net/tun with the mode that udev gives it.
PREPARE = f"""set -e
touch /srv/fstab
mkdir -p {DISK}
mount --bind /srv/fstab {FSTAB}
mount -t tmpfs -o mode=755 net /dev/net
mknod -m 666 /dev/net/tun c 10 200"""


def boot(machine: Machine) -> Machine:
    machine.power_on()
    machine.run("sh", "-c", PREPARE, user="root")
    return machine


def boot_cloud_member(machine: Machine) -> None:
    """Starts what the package's units start on a machine that was set up with an address and a LAN range."""
    boot(machine)
    machine.start_service("kodiak", KODIAK, "up", "--data", DATA)
    machine.start_service("address", KODIAK, "address", "serve", "--data", DATA, capabilities=["net_admin", "net_raw"])
    machine.start_service("lan", KODIAK, "lan", "serve", "eth0", "--data", DATA, capabilities=["net_admin"])


def new_machine(lan: Lan) -> Machine:
    return boot(lan.add_machine())


def add_bridge(machine: Machine) -> None:
    """Moves the machine's address to a Linux bridge, as a Proxmox host has it."""
    script = f"""ip address flush dev eth0
        ip link add br0 up type bridge
        ip link set eth0 master br0
        ip address add {machine.address}/24 dev br0"""
    machine.run("sh", "-ec", script, user="root")


def setup_command(machine: Machine, *arguments: object, wrapper: Sequence[str] = ()) -> list[str]:
    data = [] if "--data" in arguments else ["--data", DATA]
    return machine.command(*wrapper, KODIAK, "setup", *arguments, *data, user="root")


def attempt(machine: Machine, *arguments: object, wrapper: Sequence[str] = ()) -> subprocess.CompletedProcess[str]:
    """Runs `kodiak setup` without a terminal. Standard error is a part of the output."""
    command = setup_command(machine, *arguments, wrapper=wrapper)
    done = subprocess.run(
        command, input="", stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=SETUP_TIMEOUT
    )
    print(f"{machine.name}$ sudo kodiak setup", *arguments, f"\n{done.stdout}")
    return done


def setup(machine: Machine, *arguments: object) -> str:
    done = attempt(machine, "--yes", *arguments)
    assert done.returncode == 0, done.stdout
    return done.stdout


def refusal(machine: Machine, *arguments: object, wrapper: Sequence[str] = ()) -> str:
    done = attempt(machine, "--yes", *arguments, wrapper=wrapper)
    assert done.returncode != 0, done.stdout
    return done.stdout


def kill_after(machine: Machine, file: str, *arguments: object) -> None:
    """Kills the command and its children as soon as it has created a file in the data directory."""
    command = setup_command(machine, "--yes", *arguments)
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, start_new_session=True) as process:
        wait_until(f"{file} exists", machine.path(DATA / file).exists, interval=0.002)
        os.killpg(process.pid, signal.SIGKILL)
    assert machine.path(DATA / "setup-unfinished.json").exists()


def lines(printed: str) -> list[str]:
    return re.findall(r"sudo kodiak setup (kodiak1-\S+)", printed)


def three_machines(lan: Lan, *answers: object) -> list[Machine]:
    first = new_machine(lan)
    others = []
    for line in lines(setup(first, *answers)):
        others.append(new_machine(lan))
        setup(others[-1], line)
    return [first, *others]


def write_kit(machine: Machine) -> bytes:
    machine.run(*PASSPHRASE, KODIAK, "recovery", "create", "/tmp/cloud.kit", "--data", DATA, user="root")
    return machine.path("/tmp/cloud.kit").read_bytes()


def rebuild(machine: Machine, kit: bytes) -> None:
    """Loses the data directory in a power cut, and restores it from a kit and `DISK`."""
    machine.power_off()
    boot(machine).run("rm", "-rf", DATA, user="root")
    machine.path("/tmp/copy.kit").write_bytes(kit)
    machine.run(*PASSPHRASE, KODIAK, "recovery", "restore", "/tmp/copy.kit", DISK, "--data", DATA)


def status(machine: Machine) -> dict[str, Any]:
    done = machine.kodiak("status", "--json", check=False)
    assert done.stdout, done.stderr
    result: dict[str, Any] = json.loads(done.stdout)
    return result


def wait_until_protected(machine: Machine, margin: str = "may_fail") -> None:
    """Waits until any one machine may fail. `margin` is the figure of `kodiak status` that must say so."""

    def is_protected(report: dict[str, Any]) -> bool:
        return bool(report["health"] in ("healthy", "unprotected") and report[margin]["without_outage"]["nodes"] == 1)

    wait_until("a machine may fail", lambda: status(machine), 300, accept=is_protected, interval=3)


class Client:
    """Another computer on the LAN, with the first machine's credentials. It trusts only that machine's authority."""

    def __init__(self, first: Machine, folder: Path) -> None:
        self.endpoints = json.loads(first.path(DATA / "endpoints.json").read_text())
        self.authority = folder / "ca.crt"
        self.authority.write_text(first.path(DATA / "tls/ca.crt").read_text())
        self.session = requests.Session()
        self.session.trust_env = False
        self.session.verify = str(self.authority)

    def s3(self, host: str) -> Any:
        s3 = self.endpoints["s3"]
        return boto3.client(
            "s3",
            endpoint_url=f"https://{host}:8080",
            region_name=s3["region"],
            aws_access_key_id=s3["access_key"],
            aws_secret_access_key=s3["secret_key"],
            verify=str(self.authority),
            config=Config(proxies={}, connect_timeout=5),
        )

    def log_in(self, host: str) -> dict[str, str]:
        """Returns the catalog's public URLs by service type."""
        login = self.endpoints["identity"]
        domain = {"id": "default"}
        user = {"name": login["user"], "domain": domain, "password": login["password"]}
        auth = {
            "identity": {"methods": ["password"], "password": {"user": user}},
            "scope": {"project": {"name": login["project"], "domain": domain}},
        }
        response = self.call("POST", f"https://{host}:5000/v3/auth/tokens", json={"auth": auth})
        self.session.headers["X-Auth-Token"] = response.headers["X-Subject-Token"]
        return {
            service["type"]: endpoint["url"]
            for service in response.json()["token"]["catalog"]
            for endpoint in service["endpoints"]
            if endpoint["interface"] == "public"
        }

    def call(self, method: str, url: str, **options: Any) -> requests.Response:
        # A kept connection would outlive the machine that had the address.
        headers = {"Connection": "close", **options.pop("headers", {})}
        response = self.session.request(method, url, headers=headers, timeout=(5, TIMEOUT), **options)
        if not response.ok:
            raise requests.HTTPError(f"{method} {url} returned {response.status_code}: {response.text}")
        return response
