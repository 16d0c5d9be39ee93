"""Measures a volume through a joined host's relay and a gateway, beside the same with the build of `--before`.

A paused server keeps the volume attached, and `qemu-img bench` takes the place of its QEMU on the host's socket.
Each time includes the flush at the end. The clouds run in a network namespace of their own.
"""

import argparse
import contextlib
import json
import os
import statistics
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import disks
import install
from cloud import Cloud
from goals import row

ROUNDS = 5
TIMEOUT = 300
SMALL = ["-s", 4096, "-S", 13 * disks.MIB + 4096]


def loads(mib: int) -> dict[str, tuple[int, list[Any]]]:
    """The number of requests in each load, and its options for `qemu-img bench`."""
    write = ["-w", "--pattern=90"]
    return {
        "1 MiB writes, 4 at once": (mib, [*write, "-d", 4, "-s", disks.MIB]),
        "1 MiB reads, 4 at once": (mib, ["-d", 4, "-s", disks.MIB]),
        "4 KiB writes, one at a time": (10_000, [*write, "-d", 1, *SMALL]),
        "4 KiB writes, 16 at once": (40_000, [*write, "-d", 16, *SMALL]),
        "4 KiB writes, a flush after 16": (4_000, [*write, "-d", 16, "--flush-interval=16", *SMALL]),
        "4 KiB reads, 16 at once": (40_000, ["-d", 16, *SMALL]),
    }


def compute(cloud: Cloud, path: str, body: Any = None) -> Any:
    headers = {"X-Auth-Token": cloud.token, "Content-Type": "application/json", "OpenStack-API-Version": "compute 2.74"}
    data = json.dumps(body).encode() if body else None
    request = urllib.request.Request(f"{cloud.endpoints['compute']}/v2.1/{path}", data, headers)
    with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
        return json.loads(response.read() or "null")


def wait(what: str, is_done: Callable[[], Any]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {TIMEOUT} s for {what}")
        time.sleep(0.2)


@contextlib.contextmanager
def relayed_volume(programs: Path, folder: Path, number: int, mib: int) -> Iterator[str]:
    """The URL of a `file` volume on a joined host's socket."""
    kodiak, host, address = programs / "kodiak", folder / "h", f"198.51.100.{number}"
    install.output_of("ip", "address", "add", address, "dev", "lo")
    gateway = ("[compute.hosts]\n", f'[compute.hosts]\nlisten = "127.0.0.1:{8775 + number}"\n')
    with Cloud(programs, folder, gateway) as cloud:
        token = json.loads(install.output_of(kodiak, "host", "token", "bench", "--json", "--data", cloud.data))["token"]
        join = ["host", "join", "--driver", "qemu", "--address", address, "--data", host]
        install.output_of(kodiak, *join, env=os.environ | {"KODIAK_TOKEN": token})
        install.output_of(kodiak, "up", "-d", "--data", host)
        wait("the host", lambda: compute(cloud, "os-services?host=bench")["services"])
        volume = cloud.volume(-(-mib // 1024))
        cloud.ask(f"/v3/volumes/{volume}/action", {"os-set_bootable": {"bootable": True}})
        root = {"boot_index": 0, "source_type": "volume", "destination_type": "volume", "uuid": volume}
        wanted = {"name": "b", "flavorRef": "1", "host": "bench", "networks": "none", "block_device_mapping_v2": [root]}
        server = "servers/" + compute(cloud, "servers", {"server": wanted})["server"]["id"]
        wait("the server to start", lambda: compute(cloud, server)["server"]["status"] == "ACTIVE")
        compute(cloud, f"{server}/action", {"pause": None})
        wait("the server to pause", lambda: compute(cloud, server)["server"]["status"] == "PAUSED")
        (socket,) = host.glob("host/shared/volume-*.sock")
        # The socket's own path can be too long for an address.
        link = folder / "volume"
        link.symlink_to(socket)
        yield f"nbd+unix:///{volume}?socket={link}"


def measure_isolated(folder: Path, mib: int, builds: list[Path]) -> dict[str, list[float]]:
    """The median requests per second of each load, for each build. The builds take turns."""
    with contextlib.ExitStack() as stack:
        volumes = [relayed_volume(build, folder / str(at), at, mib) for at, build in enumerate(builds, 1)]
        urls = [stack.enter_context(volume) for volume in volumes]
        figures = {}
        for name, (count, options) in loads(mib).items():
            rates: dict[str, list[float]] = {url: [] for url in urls}
            for url in urls * ROUNDS:
                began = time.monotonic()
                install.output_of("qemu-img", "bench", "-f", "raw", "-t", "writeback", "-c", count, *options, url)
                rates[url].append(count / (time.monotonic() - began))
            figures[name] = [statistics.median(each) for each in rates.values()]
        return figures


def measure(given: argparse.Namespace, folder: Path) -> dict[str, Any]:
    builds = [given.programs, *([given.before.resolve()] if given.before else [])]
    command = [install.ROOT / "scripts/isolated", sys.executable, __file__, folder, given.size, *builds]
    output = install.output_of(*command, env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)})
    return {"mib": given.size, "per_second": json.loads(output)}


def rows(figures: dict[str, Any]) -> list[Any]:
    target = 0.8 if all(len(rates) > 1 for rates in figures["per_second"].values()) else None
    return [
        row(f"through a host's relay, {name}: per s", ours, ("before", *before) if before else None, at_least=target)
        for name, (ours, *before) in figures["per_second"].items()
    ]


if __name__ == "__main__":
    print(json.dumps(measure_isolated(Path(sys.argv[1]), int(sys.argv[2]), [Path(build) for build in sys.argv[3:]])))
