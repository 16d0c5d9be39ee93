"""The results of replicated.py and one_node.py, in the form that draw.py reads."""

import json
import os
from dataclasses import asdict, dataclass, field
from pathlib import Path

RESULTS = Path(__file__).resolve().parents[2] / "bench-results"
REPLICATED_FILE = "volume-replicated.json"
ONE_NODE_FILE = "volume-one-node.json"

KODIAK = "Kodiak"
CEPH = "Ceph RBD"
QEMU = "qemu-nbd"
#: The only row that is not a rate. It belongs to the load in the row before it.
P99 = "Their p99, ms"


@dataclass(frozen=True)
class Figures:
    """One run of one benchmark."""

    #: The size of the volume.
    mebibytes: int
    #: For each system, its figure in each row.
    columns: dict[str, dict[str, float]]
    cores: int = field(default_factory=lambda: len(os.sched_getaffinity(0)))

    def ratio(self, row: str, other: str) -> float:
        """Kodiak's figure divided by that of another column."""
        return self.columns[KODIAK][row] / self.columns[other][row]

    def write(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(asdict(self), indent=1) + "\n")

    @classmethod
    def read(cls, path: Path) -> "Figures":
        return cls(**json.loads(path.read_text()))
