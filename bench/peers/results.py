"""The measurements as peers.json holds them, and the statistics over rounds."""

import json
import statistics
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from loads import Load

FORMAT = 2


@dataclass(frozen=True)
class Figures:
    """One load on one store in one round."""

    operations: int
    seconds: float
    operations_per_second: float
    mib_per_second: float
    # Of the slowest kind of operation, in a mixed load.
    p99_ms: float
    server_cpu_us: float
    client_cpu_us: float
    # Cores that neither server nor client used: kernel threads and unrelated programs.
    other_cpus: float
    peak_memory_bytes: int
    # Shows whether a first GET was cold and a cached GET was cached.
    disk_read_bytes: int

    @classmethod
    def combined(cls, passes: list["Figures"]) -> "Figures":
        """Percentiles cannot be added up, so the p99 is the median over the passes."""
        seconds, operations = [one.seconds for one in passes], [one.operations for one in passes]
        return cls(
            operations=sum(operations),
            seconds=sum(seconds),
            operations_per_second=statistics.fmean((one.operations_per_second for one in passes), seconds),
            mib_per_second=statistics.fmean((one.mib_per_second for one in passes), seconds),
            p99_ms=statistics.median(one.p99_ms for one in passes),
            server_cpu_us=statistics.fmean((one.server_cpu_us for one in passes), operations),
            client_cpu_us=statistics.fmean((one.client_cpu_us for one in passes), operations),
            other_cpus=statistics.fmean((one.other_cpus for one in passes), seconds),
            peak_memory_bytes=max(one.peak_memory_bytes for one in passes),
            disk_read_bytes=sum(one.disk_read_bytes for one in passes),
        )


@dataclass(frozen=True)
class Sample:
    """Has either `figures` or `error`."""

    store: str
    load: str
    size: int
    # The start time of the run and the number of the round, so that merged runs stay distinct.
    round: str
    figures: Figures | None = None
    error: str | None = None


@dataclass(frozen=True)
class ClientSample:
    """One verified task of a real client."""

    store: str
    task: str
    data: str
    round: str
    seconds: float
    server_cpu_seconds: float


@dataclass(frozen=True)
class DiskSample:
    round: str
    read_mib_per_second: float
    write_mib_per_second: float


@dataclass(frozen=True)
class StoreInfo:
    name: str
    version: str
    synced: str
    cluster: bool


@dataclass(frozen=True)
class Spread:
    median: float
    low: float
    high: float

    @classmethod
    def of(cls, values: Iterable[float]) -> "Spread | None":
        ordered = sorted(values)
        return cls(statistics.median(ordered), ordered[0], ordered[-1]) if ordered else None


Metric = Callable[[Figures], float]
# One value for each round.
Series = dict[str, float]


def ratio(numerator: Series, denominator: Series) -> Spread | None:
    """Divides round by round. Series from different runs share no round, and give the ratio of their medians."""
    denominator = {name: value for name, value in denominator.items() if value > 0}
    if not numerator or not denominator:
        return None
    shared = [numerator[name] / denominator[name] for name in numerator if name in denominator]
    return Spread.of(shared or [statistics.median(numerator.values()) / statistics.median(denominator.values())])


@dataclass
class Results:
    machine: str = ""
    stores: dict[str, StoreInfo] = field(default_factory=dict)
    samples: list[Sample] = field(default_factory=list)
    disk: list[DiskSample] = field(default_factory=list)
    # Failures that belong to no load, such as an installation.
    errors: dict[str, str] = field(default_factory=dict)
    clients: list[ClientSample] = field(default_factory=list)

    def samples_of(self, store: str, load: Load) -> list[Sample]:
        return [one for one in self.samples if (one.store, one.load, one.size) == (store, load.name, load.size)]

    def has_failed(self, store: str, load: Load) -> bool:
        return any(sample.error for sample in self.samples_of(store, load))

    def series(self, store: str, load: Load, metric: Metric) -> Series:
        """The rounds that succeeded."""
        return {one.round: metric(one.figures) for one in self.samples_of(store, load) if one.figures}

    def spread(self, store: str, load: Load, metric: Metric) -> Spread | None:
        return Spread.of(self.series(store, load, metric).values())

    def merged_with(self, later: "Results") -> "Results":
        """A load that `later` has for a store replaces all earlier rounds of that load and store."""
        replaced = {(one.store, one.load, one.size) for one in later.samples}
        kept = [one for one in self.samples if (one.store, one.load, one.size) not in replaced]
        errors = {key: error for key, error in self.errors.items() if key not in later.stores}
        repeated = {(one.store, one.task) for one in later.clients}
        clients = [one for one in self.clients if (one.store, one.task) not in repeated]
        for store, task in repeated:
            client = task.partition(",")[0]
            errors.pop(client, None)
            errors.pop(f"{store}, {client}", None)
        return Results(later.machine or self.machine, self.stores | later.stores, kept + later.samples,
                       self.disk + later.disk, errors | later.errors, clients + later.clients)

    def write(self, path: Path) -> None:
        path.write_text(json.dumps({"format": FORMAT, **asdict(self)}, indent=1) + "\n")

    @classmethod
    def read(cls, path: Path) -> "Results":
        data: dict[str, Any] = json.loads(path.read_text())
        if data.get("format") != FORMAT:
            raise ValueError("it was written by another version of the benchmark; measure again")
        return cls(
            data["machine"],
            {key: StoreInfo(**store) for key, store in data["stores"].items()},
            [Sample(**one | {"figures": one["figures"] and Figures(**one["figures"])}) for one in data["samples"]],
            [DiskSample(**one) for one in data["disk"]],
            data["errors"],
            [ClientSample(**one) for one in data.get("clients", [])],
        )
