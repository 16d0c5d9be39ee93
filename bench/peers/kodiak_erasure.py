"""Six Kodiak nodes whose default storage policy is a 4+2 erasure code."""

from pathlib import Path
from typing import Any

import install
from daemons import Daemons
from hosts import Host
from kodiak import KodiakCluster


class KodiakErasure(KodiakCluster):
    name = "Kodiak 4+2, six nodes"
    nodes = tuple(f"n{number}" for number in range(1, 7))

    def __init__(self, programs: Path) -> None:
        super().__init__(programs, dict.fromkeys(self.nodes, Host()))  # type: ignore[no-untyped-call]

    def start(self, daemons: Daemons, folder: Path) -> dict[str, Any]:
        endpoints: dict[str, Any] = super().start(daemons, folder)  # type: ignore[no-untyped-call]
        install.output_of(self.program, "cluster", "policy", "add", "erasure", "--erasure", "4+2", "--default",
                          "--data", folder / "n1")
        self.wait_until_filled(folder)  # type: ignore[no-untyped-call]
        return endpoints
