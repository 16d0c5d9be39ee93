"""Kodiak's performance targets, and whether a run meets them."""

from dataclasses import dataclass

from loads import CONCURRENCY, KIB, MIB, Load, Operation, Part, scenarios
from results import Figures, Results, Series, Spread, ratio


@dataclass(frozen=True)
class Bound:
    """A limit on Kodiak's figure divided by that of a store, or of `fio`."""

    reference: str
    limit: float
    # CPU time has an upper limit. Otherwise the figure is the rate, which has a lower limit.
    cpu: bool = False

    def holds(self, measured: Spread) -> bool:
        return measured.median <= self.limit if self.cpu else measured.median >= self.limit


@dataclass(frozen=True)
class Target:
    """Met if any of its bounds holds."""

    operation: Operation
    size: int
    bounds: tuple[Bound, ...]
    concurrency: int | None = None
    part: Part = Part.BASIC

    @property
    def load(self) -> Load:
        return Load(self.operation, self.size, self.concurrency or CONCURRENCY[self.size], part=self.part)


DISK = Bound("fio", 0.9)
TARGETS = (
    Target(Operation.GET, 4 * KIB, (Bound("nginx", 0.75),)),
    Target(Operation.GET, 512 * KIB, (Bound("minio", 2),)),
    Target(Operation.GET, 8 * MIB, (Bound("minio", 1.8),)),
    Target(Operation.GET, 8 * MIB, (Bound("nginx", 1.6, cpu=True),)),
    Target(Operation.FIRST_GET, 8 * MIB, (Bound("minio", 1.3),)),
    Target(Operation.FIRST_GET, 64 * MIB, (Bound("minio", 1.3),)),
    Target(Operation.FRESH_GET, 8 * MIB, (Bound("minio", 1.1),)),
    Target(Operation.FRESH_GET, 64 * MIB, (Bound("minio", 1.1),)),
    Target(Operation.GET, 8 * MIB, (Bound("minio", 1.3),), part=Part.ERASURE),
    Target(Operation.GET, 64 * MIB, (Bound("minio", 1.3),), part=Part.ERASURE),
    Target(Operation.PUT, 8 * MIB, (Bound("minio", 1.2),), part=Part.ENCRYPTED),
    Target(Operation.PUT, 4 * KIB, (Bound("minio", 10),)),
    Target(Operation.PUT, 4 * KIB, (Bound("minio", 6),), concurrency=1),
    Target(Operation.PUT, MIB, (Bound("minio", 2.5), DISK)),
    Target(Operation.PUT, 8 * MIB, (Bound("minio", 2), DISK)),
)


def measured(results: Results, load: Load, bound: Bound) -> Spread | None:
    def metric(figures: Figures) -> float:
        return figures.server_cpu_us if bound.cpu else figures.mib_per_second

    reference: Series = results.series(bound.reference, load, metric)
    if bound.reference == "fio":
        writes = load.operation is Operation.PUT
        reference = {one.round: one.write_mib_per_second if writes else one.read_mib_per_second for one in results.disk}
    return ratio(results.series("kodiak", load, metric), reference)


def verdict(results: Results, target: Target) -> str:
    if results.has_failed("kodiak", target.load):
        return "**failed**"
    ratios = {bound: measured(results, target.load, bound) for bound in target.bounds}
    if any(spread and bound.holds(spread) for bound, spread in ratios.items()):
        return "met"
    return "**missed**" if all(ratios.values()) else "not measured"


def memory_ratios(results: Results) -> dict[Load, Spread]:
    """Kodiak's peak memory divided by MinIO's, for each load. The target is below 1 throughout."""

    def memory(store: str, load: Load) -> Series:
        return results.series(store, load, lambda figures: figures.peak_memory_bytes)

    loads = (load for scenario in scenarios() for load in scenario.loads)
    return {load: spread for load in loads if (spread := ratio(memory("kodiak", load), memory("minio", load)))}
