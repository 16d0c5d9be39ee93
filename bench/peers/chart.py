"""peers.svg: throughput over object sizes, and below it Kodiak's ratio to the fastest other object store."""

import html
import math
from dataclasses import dataclass

from loads import CONCURRENCY, Load, Operation, show_size
from results import Results, Series, Spread, ratio

WIDTH, LEFT, RIGHT, GAP = 880, 62, 14, 18
PANEL_WIDTH = (WIDTH - LEFT - RIGHT - 2 * GAP) / 3
RATES_HEIGHT, RATIOS_HEIGHT, LEGEND_LINE = 250, 110, 20
PANELS = {Operation.PUT: "PUT", Operation.FIRST_GET: "First GET, from disk", Operation.GET: "Cached GET"}
# Neither of these competes with Kodiak in the ratios.
NOT_RIVALS = ("kodiak", "before", "nginx")
COLOURS = {"kodiak": "#2f81f7", "before": "#79c0ff", "minio": "#e8590c", "garage": "#2da44e", "garage-fsync": "#12a5a5",
           "seaweedfs": "#a371f7", "radosgw": "#db61a2", "swift": "#bf8700", "nginx": "#8b949e"}
# The legend marks the stores that do less work than Kodiak.
REMARKS = {"garage": " (no fsync)", "seaweedfs": " (no fsync)", "nginx": " (static files)"}
LOSS = "#e5484d"
# The background is opaque, so the chart stays readable if the page's theme differs from the system's.
STYLE = """
text{font:13px system-ui,-apple-system,"Segoe UI",Helvetica,Arial,sans-serif;fill:#1f2328}
.head{font-size:15px;font-weight:600}.note{font-size:12px;fill:#59636e}.value{font-size:12px;font-weight:600}
.page{fill:#fff}.grid{stroke:#e1e4e8}.axis{stroke:#8b949e}polyline{fill:none;stroke-linejoin:round}
@media(prefers-color-scheme:dark){text{fill:#e6edf3}.note{fill:#9198a1}.page{fill:#0d1117}.grid{stroke:#2a313c}}
"""


@dataclass(frozen=True)
class LogAxis:
    top: float
    height: float
    low: float
    high: float

    def y(self, value: float) -> float:
        return self.top + self.height * math.log(self.high / value) / math.log(self.high / self.low)


def text(x: float, y: float, content: str, anchor: str = "middle", style: str = "") -> str:
    attribute = f' class="{style}"' if style else ""
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}"{attribute}>{html.escape(content)}</text>'


def rule(left: float, y: float, style: str) -> str:
    return f'<path class="{style}" d="M{left:.1f} {y:.1f}h{PANEL_WIDTH:.1f}"/>'


def line(store: str, points: str) -> str:
    dashes = ' stroke-dasharray="5 4"' if store == "nginx" else ""
    width = 3 if store == "kodiak" else 1.75
    return f'<polyline stroke="{COLOURS[store]}" stroke-width="{width}"{dashes} points="{points}"/>'


def document(title: str, height: int, elements: list[str]) -> str:
    return "\n".join([
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" '
        f'height="{height}" role="img">',
        f"<title>{html.escape(title)}</title>", f"<style>{STYLE}</style>",
        f'<rect class="page" width="{WIDTH}" height="{height}" rx="6"/>', *elements, "</svg>", "",
    ])


class Chart:
    def __init__(self, results: Results) -> None:
        self.results = results
        loads = [Load(operation, size, CONCURRENCY[size]) for operation in PANELS for size in CONCURRENCY]
        self.stores = [key for key in COLOURS if any(self.series(key, load) for load in loads)]
        self.loads = [load for load in loads if any(self.series(key, load) for key in self.stores)]
        self.sizes = sorted({load.size for load in self.loads})

    def series(self, store: str, load: Load) -> Series:
        return self.results.series(store, load, lambda figures: figures.mib_per_second)

    def rates(self, store: str, operation: Operation) -> dict[int, float]:
        spreads = {load: Spread.of(self.series(store, load).values()) for load in self.loads}
        return {load.size: spread.median for load, spread in spreads.items() if spread and load.operation is operation}

    def lead(self, load: Load) -> float | None:
        """Kodiak's lowest ratio to any rival."""
        rivals = (key for key in self.stores if key not in NOT_RIVALS)
        ratios = (ratio(self.series("kodiak", load), self.series(key, load)) for key in rivals)
        return min((spread.median for spread in ratios if spread), default=None)

    def x(self, left: float, size: int) -> float:
        return left + (self.sizes.index(size) + 0.5) * PANEL_WIDTH / len(self.sizes)

    def legend(self) -> list[list[str]]:
        """The elements of each line."""
        lines: list[list[str]] = [[]]
        x = float(LEFT)
        for store in self.stores:
            name = self.results.stores[store].name + REMARKS.get(store, "")
            width = 50 + 7 * len(name)
            if x + width > WIDTH:
                lines.append([])
                x = LEFT
            y = 26 + LEGEND_LINE * len(lines)
            lines[-1] += [line(store, f"{x},{y - 4} {x + 23},{y - 4}"), text(x + 29, y, name, "start")]
            x += width
        return lines

    def rate_panel(self, operation: Operation, left: float, axis: LogAxis) -> list[str]:
        svg = [text(left + PANEL_WIDTH / 2, axis.top - 10, PANELS[operation], style="head")]
        powers = range(math.floor(math.log10(axis.low)), math.ceil(math.log10(axis.high)) + 1)
        for tick in (step * 10.0**power for power in powers for step in (1, 3)):
            if axis.low <= tick <= axis.high:
                svg.append(rule(left, axis.y(tick), "grid"))
                if left == LEFT:
                    svg.append(text(left - 6, axis.y(tick) + 4, f"{tick:,g}", "end", "note"))
        for store in reversed(self.stores):
            points = {self.x(left, size): axis.y(rate) for size, rate in self.rates(store, operation).items()}
            svg.append(line(store, " ".join(f"{x:.1f},{y:.1f}" for x, y in points.items())))
            radius = 3.5 if store == "kodiak" else 2.5
            svg += [f'<circle cx="{x:.1f}" cy="{y:.1f}" r="{radius}" fill="{COLOURS[store]}"/>'
                    for x, y in points.items()]
        bottom = axis.top + axis.height
        svg.append(rule(left, bottom, "axis"))
        for size in self.sizes:
            number, unit = show_size(size).split()
            x = self.x(left, size)
            svg += [text(x, bottom + 16, number), text(x, bottom + 30, unit, style="note")]
        return svg

    def ratio_panel(self, leads: dict[int, float], left: float, axis: LogAxis) -> list[str]:
        svg, level = [], axis.y(1)
        for size, lead in leads.items():
            x, y = self.x(left, size), axis.y(lead)
            svg.append(f'<rect x="{x - 11:.1f}" y="{min(y, level):.1f}" width="22" height="{abs(y - level):.1f}" '
                       f'fill="{COLOURS["kodiak"] if lead >= 1 else LOSS}"/>')
            label = f"{lead:.1f}" if lead >= 1 else f"{lead:.2f}"
            svg.append(text(x, y - 5 if lead >= 1 else y + 14, label, style="value"))
        svg.append(rule(left, level, "axis"))
        return [*svg, text(left - 6, level + 4, "equal", "end", "note")] if left == LEFT else svg

    def draw(self) -> str:
        legend = self.legend()
        svg = [text(LEFT, 24, "Throughput in MiB/s by object size (log scale, higher is better)", "start", "head")]
        svg += [element for elements in legend for element in elements]
        rates = [rate for key in self.stores for one in PANELS for rate in self.rates(key, one).values()]
        axis = LogAxis(64 + LEGEND_LINE * len(legend), RATES_HEIGHT, min(rates) / 1.4, max(rates) * 1.4)
        lefts = {operation: LEFT + index * (PANEL_WIDTH + GAP) for index, operation in enumerate(PANELS)}
        for operation, left in lefts.items():
            svg += self.rate_panel(operation, left, axis)
        bottom = axis.top + axis.height + 34
        if leads := {load: lead for load in self.loads if (lead := self.lead(load))}:
            heading = "Kodiak's rate divided by that of the fastest other object store (red: Kodiak is slower)"
            svg.append(text(LEFT, bottom + 28, heading, "start", "head"))
            axis = LogAxis(bottom + 56, RATIOS_HEIGHT, min(1, *leads.values()), max(2, *leads.values()))
            for operation, left in lefts.items():
                own = {load.size: lead for load, lead in leads.items() if load.operation is operation}
                svg += self.ratio_panel(own, left, axis)
            bottom = axis.top + axis.height + 16
        svg.append(text(LEFT, bottom + 20, f"Medians. One node and its client share {self.results.machine}.",
                        "start", "note"))
        return document("Object store throughput by object size", round(bottom + 32), svg)


def draw(results: Results) -> str | None:
    """Returns None if the results have no load of the size sweep on a single node."""
    chart = Chart(results)
    return chart.draw() if chart.loads else None
