"""Kodiak itself, measured like its peers."""

import json
import os
import time
from pathlib import Path
from typing import Any

import install
from daemons import Daemons
from hosts import Host

NODES = ("n1", "n2", "n3")


class Kodiak:
    name = "Kodiak"
    synced = "data and records, every write"
    api = "s3"
    # Further options of `kodiak up` for each node of a cluster.
    node_options: tuple[str, ...] = ()

    def __init__(self, programs, hosts=None):
        self.program = programs / "kodiak"
        self.hosts = hosts or dict.fromkeys(NODES, Host())

    def install(self):
        return install.output_of(self.program, "version").split()[1]

    def start(self, daemons, folder, *options):
        data = folder / "data"
        self.up(daemons, "n1", data, "--listen", f"{self.hosts['n1'].address}:0", "--devices", "1", *options)
        return json.loads((data / "endpoints.json").read_text())

    def start_https(self, daemons, folder):
        return self.start(daemons, folder, "--tls")

    def start_replicated(self, daemons: Daemons, folder: Path, hosts: dict[str, Host], *options: str) -> dict[str, Any]:
        cluster = KodiakCluster(self.program.parent, hosts)
        cluster.program = self.program
        cluster.node_options = self.node_options
        return cluster.start(daemons, folder, *options)

    def start_erasure(self, daemons: Daemons, folder: Path, hosts: dict[str, Host], *options: str) -> dict[str, Any]:
        cluster = KodiakCluster(self.program.parent, hosts)
        cluster.program = self.program
        cluster.node_options = self.node_options
        cluster.devices = 2
        cluster.protection = ("--erasure", "4+2")
        return cluster.start(daemons, folder, *options)

    def up(self, daemons, name, data, *arguments):
        process = daemons.start(name, *self.hosts[name].enter, self.program, "up", "--data", data, *arguments)
        daemons.wait("endpoints.json", (data / "endpoints.json").exists)
        return process


class KodiakHttps(Kodiak):
    """Nodes that serve their clients over HTTPS, as MinIO's do when they use TLS among themselves."""

    name = "Kodiak, HTTPS"
    node_options = ("--tls",)


class KodiakCluster(Kodiak):
    """Three nodes with one device each, a process each, and TLS between them."""

    name = "Kodiak, 3 replicas"
    nodes: tuple[str, ...] = NODES
    devices = 1
    protection = ("--replicas", "3")

    def start(self, daemons, folder, *options):
        for zone, name in enumerate(self.nodes, 1):
            data, free = folder / name, f"{self.hosts[name].address}:0"
            place = ("--listen", free, "--cluster-listen", free, "--devices", self.devices, "--node", name,
                     "--zone", zone)
            if zone == 1:
                install.output_of(self.program, "cluster", "init", "--data", data, *self.protection, *place, *options)
            else:
                token = install.output_of(self.program, "cluster", "token", "--data", folder / "n1").split()[-1]
                install.output_of(self.program, "cluster", "join", "--data", data, *place,
                                  env=os.environ | {"KODIAK_TOKEN": token})
            self.up(daemons, name, data, *self.node_options)
        self.wait_until_filled(folder)
        return json.loads((folder / "n1" / "endpoints.json").read_text())

    def wait_until_filled(self, folder, patience=600):
        """Waits until every device has everything that it ought to have."""
        until = time.monotonic() + patience
        while not self.is_filled(folder):
            if time.monotonic() > until:
                raise TimeoutError(f"not filled after {patience} s")
            time.sleep(0.2)

    def is_filled(self, folder):
        status = install.output_of(self.program, "cluster", "status", "--data", folder / "n1", "--json")
        status = json.loads(status)
        whole = [member["up"] and member["epoch"] == status["epoch"] and member["partitions"] > 0
                 and all(not device["missing"] for device in member["devices"]) for member in status["members"]]
        return len(whole) == len(self.nodes) and all(whole) and not status.get("to_move")
