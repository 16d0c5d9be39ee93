"""The measurements of fairness.py, and their Markdown tables."""

import math
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace

import layouts
import quiet
from floods import FLOODS, Outcome
from loads import Operation, show_size
from report import figure, table
from results import Series, Spread, ratio
from tables import unit, with_range

LEGEND = """\
Latencies are in ms, over the samples of all rounds. With fewer than 100 samples, the p99 is the slowest one.
Rates and CPU times per request are medians over the rounds, with ranges. Their ratios are taken round by round.
"× before" divides the figure to its left by that of the `--before` build."""


@dataclass(frozen=True)
class Case:
    layout: str
    flood: str
    store: str

    def cells(self) -> list[str]:
        load = FLOODS[self.flood]
        requests = f"{load.operation.name}s of {show_size(load.size)}"
        if load.operation is Operation.LIST:
            requests = "listings"
        return [layouts.TITLES[self.layout], f"{load.concurrency} {requests}", self.store]


@dataclass(frozen=True)
class Turn:
    case: Case
    round: str
    outcome: Outcome

    def __str__(self) -> str:
        outcome = self.outcome
        flood = (f"{', '.join(self.case.cells())}: {figure(outcome.rate)} {unit(FLOODS[self.case.flood])}, "
                 f"CPU {figure(outcome.server_cpu_us)} µs, errors {show_errors([outcome.errors])}")
        return "; ".join([flood, *(describe(name, one) for name, one in outcome.probes.items())])


@dataclass(frozen=True)
class Idle:
    layout: str
    store: str
    probe: str
    latencies: quiet.Latencies


def percentile(runs: list[quiet.Latencies], percent: int) -> float | None:
    ordered = sorted(sample for run in runs for sample in run.milliseconds)
    return ordered[math.ceil(len(ordered) * percent / 100) - 1] if ordered else None


def show_errors(runs: Iterable[dict[str, int]]) -> str:
    total: Counter[str] = Counter()
    for errors in runs:
        total.update(errors)
    return ", ".join(f"{count} × {kind}" for kind, count in total.items()) or "0"


def describe(probe: str, run: quiet.Latencies) -> str:
    return (f"{probe} p50 {figure(percentile([run], 50))} ms, p99 {figure(percentile([run], 99))} ms, "
            f"{len(run.milliseconds)} samples, errors {show_errors([run.errors])}")


def rate(outcome: Outcome) -> float:
    return outcome.rate


def cpu(outcome: Outcome) -> float:
    return outcome.server_cpu_us


@dataclass
class Report:
    machine: str
    versions: dict[str, str]
    idle: list[Idle] = field(default_factory=list)
    turns: list[Turn] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    def has_failed(self) -> bool:
        """A store may throttle a flood. Any other failed request fails the run."""
        outcomes = [turn.outcome for turn in self.turns]
        probes = [one.latencies for one in self.idle] + [run for one in outcomes for run in one.probes.values()]
        return (bool(self.failures) or any(run.errors for run in probes)
                or any(one.errors.keys() - {"429", "503"} for one in outcomes))

    def outcomes(self, case: Case, probe: str | None) -> dict[str, Outcome]:
        """By round. Without a probe, those of the flood alone."""
        return {turn.round: turn.outcome for turn in self.turns
                if turn.case == case and (probe in turn.outcome.probes if probe else not turn.outcome.probes)}

    def series(self, case: Case, probe: str | None, metric: Callable[[Outcome], float]) -> Series:
        return {name: metric(outcome) for name, outcome in self.outcomes(case, probe).items()}

    def latencies(self, case: Case, probe: str) -> list[quiet.Latencies]:
        return [outcome.probes[probe] for outcome in self.outcomes(case, probe).values()]

    def compared(self, case: Case, probe: str | None, metric: Callable[[Outcome], float]) -> list[str]:
        own = self.series(case, probe, metric)
        before = self.series(replace(case, store="before"), probe, metric) if case.store == "kodiak" else {}
        return [with_range(Spread.of(own.values())), with_range(ratio(own, before))]

    def flood_row(self, case: Case) -> list[str]:
        return [*case.cells(), unit(FLOODS[case.flood]), *self.compared(case, None, rate),
                *self.compared(case, None, cpu), show_errors(one.errors for one in self.outcomes(case, None).values())]

    def probe_row(self, case: Case, probe: str) -> list[str]:
        idle = [one.latencies for one in self.idle
                if (one.layout, one.store, one.probe) == (case.layout, case.store, probe)]
        runs = self.latencies(case, probe)
        p99 = percentile(runs, 99)
        before = percentile(self.latencies(replace(case, store="before"), probe), 99)
        return [
            *case.cells(), quiet.TITLES[probe], figure(percentile(idle, 99)), figure(percentile(runs, 50)), figure(p99),
            figure(p99 / before if p99 and before and case.store == "kodiak" else None),
            str(sum(len(run.milliseconds) for run in runs)), show_errors(run.errors for run in idle + runs),
            *self.compared(case, probe, rate),
            with_range(ratio(self.series(case, probe, rate), self.series(case, None, rate))),
            show_errors(one.errors for one in self.outcomes(case, probe).values()),
        ]

    def markdown(self) -> str:
        groups = [[Case(layout, flood, store) for store in self.versions]
                  for layout in layouts.TITLES for flood in FLOODS]
        alone = [self.flood_row(case) for group in groups for case in group if self.outcomes(case, None)]
        beside = [self.probe_row(case, probe)
                  for group in groups for probe in quiet.TITLES for case in group if self.outcomes(case, probe)]
        common = ["Layout", "Flood", "Store"]
        versions = ", ".join(map(" ".join, self.versions.items()))
        sections = {
            "Isolation": f"Stores: {versions}. Host: {self.machine}.\n\n{LEGEND}",
            "Floods alone": alone and table(
                [*common, "Unit", "Rate", "× before", "CPU µs", "× before", "Errors"], alone),
            "A quiet client beside a flood": beside and table(
                [*common, "Probe", "Idle p99", "p50", "p99", "× before", "Samples", "Errors",
                 "Flood rate", "× before", "× alone", "Flood errors"], beside),
            "Failures": "\n".join(f"- {failure}" for failure in self.failures),
        }
        return "\n\n".join(f"### {heading}\n\n{text}" for heading, text in sections.items() if text)
