"""The report as Markdown tables. Figures are medians over the rounds, with ranges in parentheses."""

from dataclasses import dataclass

import targets
from loads import MIB, SWEEP, THREE_NODES, Load, Operation, Part, scenarios
from minio import THREE_NODE_PARITY
from report import figure, table
from results import Metric, Results, Series, Spread, ratio

MISSING = "–"
# The first of these that was measured is the subject of a table's ratios.
SUBJECTS = ("kodiak", "kodiak-https", "kodiak-disks", "kodiak-ec", "kodiak-3")
# The subject's p99, CPU time and memory appear beside those of these stores.
RIVALS = ("before", "minio", "minio-tls", "garage", "garage-fsync", "seaweedfs", "minio-ec", "swift-3")
REFERENCES = (*RIVALS, "nginx", "kodiak-degraded")
# These have tables of their own, so that a ratio never compares HTTPS clients with HTTP clients.
HTTPS_STORES = ("kodiak-https", "minio-tls")
PRODUCTION = {
    Part.ENCRYPTED: "Versioned bucket with SSE-S3 over HTTPS",
    Part.REPLICATED: f"Three nodes: Kodiak with three replicas, MinIO with EC:{THREE_NODE_PARITY}",
    Part.ERASURE: "Three nodes with two devices each: 4+2 in both stores",
}


@dataclass(frozen=True)
class Cost:
    heading: str
    metric: Metric


COSTS = (
    Cost("p99 ms", lambda figures: figures.p99_ms),
    Cost("CPU µs", lambda figures: figures.server_cpu_us),
    Cost("Peak MiB", lambda figures: figures.peak_memory_bytes / MIB),
)


def rate(load: Load) -> Metric:
    return lambda figures: figures.mib_per_second if load.counts_bytes else figures.operations_per_second


def unit(load: Load) -> str:
    return "MiB/s" if load.counts_bytes else "ops/s"


def median(spread: Spread | None) -> str:
    return str(figure(spread.median)) if spread else MISSING


def with_range(spread: Spread | None) -> str:
    if spread is None or spread.low == spread.high:
        return median(spread)
    return f"{median(spread)} ({figure(spread.low)}–{figure(spread.high)})"


def rate_cell(results: Results, store: str, load: Load, ranges: bool) -> str:
    spread = results.spread(store, load, rate(load))
    text = with_range(spread) if ranges else median(spread)
    if results.has_failed(store, load):
        return f"{text}, partly failed" if spread else "failed"
    return text


def comparison(results: Results, loads: list[Load], cluster: bool, https: bool = False) -> str:
    """One row for each load: the rates, the subject's ratios, and its costs beside its rivals'."""
    stores = [key for key, store in results.stores.items()
              if store.cluster == cluster and (key in HTTPS_STORES) == https
              and any(results.samples_of(key, load) for load in loads)]
    if not stores:
        return ""
    subject = next((key for key in SUBJECTS if key in stores), stores[0])
    references = [key for key in REFERENCES if key in stores and key != subject]
    costed = [subject, *(key for key in references if key in RIVALS)]
    names = {key: results.stores[key].name for key in stores}
    headings = ["Load", "Concurrency", "Unit", *names.values(), *(f"× {names[key]}" for key in references)]
    rows = []
    for load in loads:
        if any(results.samples_of(key, load) for key in stores):
            own = results.series(subject, load, rate(load))
            rows.append([
                load.title, str(load.concurrency), unit(load),
                *(rate_cell(results, key, load, ranges=key == subject) for key in stores),
                *(with_range(ratio(own, results.series(key, load, rate(load)))) for key in references),
                *(" / ".join(median(results.spread(key, load, cost.metric)) for key in costed) for cost in COSTS),
            ])
    legend = f"p99, CPU time per operation and peak memory are for {' / '.join(names[key] for key in costed)}."
    if references:
        legend = f"× is the rate of {names[subject]} divided by the other's. {legend}"
    return f"{table([*headings, *(cost.heading for cost in COSTS)], rows)}\n\n{legend}"


def production_tables(results: Results, loads: list[Load], part: Part) -> str:
    """A three-node part has one table for MinIO without TLS, and one for MinIO with it."""
    own = [load for load in loads if load.part is part]
    plain = comparison(results, own, cluster=False)
    if part not in THREE_NODES:
        return plain

    captioned = {
        "Clients use HTTP. Between nodes, Kodiak uses TLS and MinIO uses plain HTTP.": plain,
        "Clients use HTTPS, and both stores use TLS between nodes.":
            comparison(results, own, cluster=False, https=True),
    }
    return "\n\n".join(f"{caption}\n\n{text}" for caption, text in captioned.items() if text)


def details(results: Results, loads: list[Load]) -> str:
    """One row for each load and store."""
    rows = [
        [load.title, store.name, unit(load), rate_cell(results, key, load, ranges=True),
         *(with_range(results.spread(key, load, cost.metric)) for cost in COSTS)]
        for load in loads for key, store in results.stores.items() if results.samples_of(key, load)
    ]
    return str(table(["Load", "Store", "Unit", "Rate", *(cost.heading for cost in COSTS)], rows)) if rows else ""


def client_table(results: Results) -> str:
    def series(store: str, task: str, cpu: bool = False) -> Series:
        return {one.round: one.server_cpu_seconds if cpu else one.seconds
                for one in results.clients if (one.store, one.task) == (store, task)}

    names = {key: store.name for key, store in results.stores.items()
             if any(one.store == key for one in results.clients)}
    if not names:
        return ""
    rivals = [key for key in names if key != "kodiak"]
    rows = [
        [task, data, *(with_range(Spread.of(series(key, task).values())) for key in names),
         *(with_range(ratio(series(key, task), series("kodiak", task))) for key in rivals),
         " / ".join(median(Spread.of(series(key, task, cpu=True).values())) for key in names)]
        for task, data in {one.task: one.data for one in results.clients}.items()
    ]
    headings = ["Task", "Data", *(f"{name}, s" for name in names.values()), *(f"× {names[key]}" for key in rivals)]
    return (f"{table([*headings, 'Server CPU, s'], rows)}\n\n"
            f"× is the other's wall time divided by Kodiak's. CPU time is for {' / '.join(names.values())}.")


def production_targets(results: Results) -> list[list[str]]:
    rows = []
    for load in (load for scenario in scenarios() if scenario.part in PRODUCTION for load in scenario.loads):
        if load.part is Part.REPLICATED and load.operation is Operation.PUT and load.counts_bytes:
            # Three replicas write twice the bytes of MinIO's erasure code.
            continue
        speed, p99 = (ratio(results.series("kodiak", load, metric), results.series("minio", load, metric))
                      for metric in (rate(load), lambda figures: figures.p99_ms))
        if speed and p99:
            verdict = "met" if speed.median > 1 > p99.median else "**missed**"
            rows.append([load.title, "> 1 × MinIO and p99 < 1 × MinIO", f"{with_range(speed)}; {with_range(p99)}",
                         "**failed**" if results.has_failed("kodiak", load) else verdict])
    return rows


def describe_bound(results: Results, bound: targets.Bound) -> str:
    name = results.stores[bound.reference].name if bound.reference in results.stores else bound.reference
    return f"CPU ≤ {bound.limit:g} × {name}" if bound.cpu else f"≥ {bound.limit:g} × {name}"


def target_table(results: Results) -> str:
    rows = [
        [target.load.title, " or ".join(describe_bound(results, bound) for bound in target.bounds),
         "; ".join(with_range(targets.measured(results, target.load, bound)) for bound in target.bounds),
         targets.verdict(results, target)]
        for target in targets.TARGETS if results.samples_of("kodiak", target.load)
    ]
    rows += production_targets(results)
    if memory := targets.memory_ratios(results):
        worst = max(memory, key=lambda load: memory[load].median)
        rows.append([f"Peak memory, worst load ({worst.title})", "< 1 × MinIO", with_range(memory[worst]),
                     "met" if memory[worst].median < 1 else "**missed**"])
    return str(table(["Load", "Target", "Measured", "Result"], rows)) if rows else ""


def setup(results: Results) -> str:
    rows = [[store.name, store.version, store.synced] for store in results.stores.values()]
    text = f"{table(['Store', 'Version', 'Synced before the response'], rows)}\n\nHost: {results.machine}."
    if seconds := [sample.figures.seconds for sample in results.samples if sample.figures]:
        text += f" Measurements lasted {with_range(Spread.of(seconds))} s."
    if results.disk:
        read = with_range(Spread.of(sample.read_mib_per_second for sample in results.disk))
        write = with_range(Spread.of(sample.write_mib_per_second for sample in results.disk))
        text += f" `fio` reads {read} MiB/s and writes {write} MiB/s."
    return text


def failures(results: Results, loads: list[Load]) -> str:
    lines = [f"- {key}: {error}" for key, error in results.errors.items()]
    for load in loads:
        for key, store in results.stores.items():
            samples = results.samples_of(key, load)
            if errors := [sample.error for sample in samples if sample.error]:
                lines.append(f"- {store.name}, {load.title}, {len(errors)} of {len(samples)} rounds: {errors[0]}")
    return "\n".join(lines)


def markdown(results: Results, detailed: bool) -> str:
    loads = [load for scenario in scenarios() if not scenario.cluster for load in scenario.loads]
    sweep = sorted((load for load in loads if load.is_sweep), key=lambda load: SWEEP.index(load.operation))
    others = [load for load in loads if not load.is_sweep]
    sections = {
        "Stores": setup(results),
        "Object sizes": comparison(results, sweep, cluster=False),
        "Other loads": comparison(results, [load for load in others if load.part is Part.BASIC], cluster=False),
        **{heading: production_tables(results, others, part) for part, heading in PRODUCTION.items()},
        "Real clients": client_table(results),
        "Clusters": comparison(results, sweep, cluster=True),
        "Targets": target_table(results),
        "All figures": details(results, sweep + others) if detailed else "",
        "Failures": failures(results, loads),
    }
    return "\n\n".join(f"### {heading}\n\n{text}" for heading, text in sections.items() if text)
