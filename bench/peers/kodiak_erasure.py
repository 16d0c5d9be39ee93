"""Kodiak with a 4+2 erasure code, on six nodes or on six devices of one."""

import json
from pathlib import Path
from typing import Any

import install
from daemons import Daemons
from hosts import Host
from kodiak import Kodiak, KodiakCluster


class KodiakErasure(KodiakCluster):
    name = "Kodiak 4+2, six nodes"
    nodes = tuple(f"n{number}" for number in range(1, 7))

    def __init__(self, programs: Path) -> None:
        super().__init__(programs, dict.fromkeys(self.nodes, Host()))  # type: ignore[no-untyped-call]

    def start(self, daemons: Daemons, folder: Path, *options: str) -> dict[str, Any]:
        endpoints: dict[str, Any] = super().start(daemons, folder, *options)  # type: ignore[no-untyped-call]
        install.output_of(self.program, "cluster", "policy", "add", "erasure", "--erasure", "4+2", "--default",
                          "--data", folder / "n1")
        self.wait_until_filled(folder)  # type: ignore[no-untyped-call]
        return endpoints


class KodiakDisks(Kodiak):
    name = "Kodiak 4+2, one process"
    services = "none"

    def start(self, daemons: Daemons, folder: Path, *options: str) -> dict[str, Any]:
        arguments = ("--listen", "127.0.0.1:0", "--erasure", "4+2", "--services", self.services, *options)
        self.up(daemons, "n1", folder / "data", *arguments)  # type: ignore[no-untyped-call]
        return dict(json.loads((folder / "data/endpoints.json").read_text()))


class KodiakDegraded(KodiakDisks):
    name = "Kodiak 4+2, a disk missing"

    def start(self, daemons: Daemons, folder: Path, *options: str) -> dict[str, Any]:
        endpoints = super().start(daemons, folder, *options)
        (folder / "data/d1").rename(folder / "missing")
        daemons.wait("failed device", lambda: "device failed" in (folder / "n1.log").read_text())
        return endpoints
