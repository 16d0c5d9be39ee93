#!/usr/bin/env python3
"""Draws docs/images/volumes.svg: Kodiak's rate relative to Ceph RBD and to qemu-nbd, by load.

Run `make bench-disks` and `make bench-node-disk` first. They write the figures to bench-results/.
"""

import argparse
import math
import sys
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "bench/peers"))

from chart import COLOURS, LOSS, WIDTH, document, text  # noqa: E402
from figures import CEPH, KODIAK, ONE_NODE_FILE, P99, QEMU, REPLICATED_FILE, RESULTS, Figures  # noqa: E402

MARGIN = 24
# The space on either side of the bars holds their labels.
BARS_LEFT = 430
BARS_RIGHT = WIDTH - 70
ROW_HEIGHT = 24
BAR_HEIGHT = 16


@dataclass(frozen=True)
class Panel:
    heading: str
    #: Kodiak's rate divided by the other system's, for each load.
    ratios: dict[str, float]


@dataclass(frozen=True)
class RatioAxis:
    """A log scale, so that half the rate and twice the rate have bars of the same length."""

    low: float
    high: float

    def x(self, ratio: float) -> float:
        return BARS_LEFT + (BARS_RIGHT - BARS_LEFT) * math.log(ratio / self.low) / math.log(self.high / self.low)


def read_panel(path: Path, other: str, layout: str, target: str) -> Panel:
    """Exits if the file lacks the comparison, and names the make target that measures it."""
    try:
        figures = Figures.read(path)
    except (OSError, TypeError, ValueError) as error:
        sys.exit(f"Cannot read {path}: {error}. Run `make {target}`.")
    if other not in figures.columns:
        sys.exit(f"{path} has no figures for {other}. Run `make {target}` with its default arguments.")

    heading = f"Relative to {other}: {layout}, {figures.mebibytes:,} MiB, {figures.cores} cores"
    return Panel(heading, {row: figures.ratio(row, other) for row in figures.columns[KODIAK] if row != P99})


def bar(load: str, ratio: float, top: float, axis: RatioAxis) -> list[str]:
    level = axis.x(1)
    end = axis.x(ratio)
    baseline = top + BAR_HEIGHT - 4
    colour = COLOURS["kodiak"] if ratio >= 1 else LOSS
    label_x = end + 6 if ratio >= 1 else end - 6
    return [
        text(MARGIN, baseline, load, "start"),
        f'<rect x="{min(level, end):.1f}" y="{top:.1f}" width="{abs(end - level):.1f}" height="{BAR_HEIGHT}" '
        f'fill="{colour}"/>',
        text(label_x, baseline, f"{ratio:.2f}", "start" if ratio >= 1 else "end", "value"),
    ]


def draw(panels: list[Panel]) -> str:
    ratios = [ratio for panel in panels for ratio in panel.ratios.values()]
    axis = RatioAxis(min(1, *ratios), max(2, *ratios))
    svg = [text(MARGIN, 24, "Kodiak's rate divided by the other system's (log scale, red: Kodiak is slower)",
                "start", "head")]

    bottom = 24
    for panel in panels:
        svg.append(text(MARGIN, bottom + 34, panel.heading, "start", "head"))
        top = bottom + 48
        for number, (load, ratio) in enumerate(panel.ratios.items()):
            svg += bar(load, ratio, top + number * ROW_HEIGHT, axis)

        height = len(panel.ratios) * ROW_HEIGHT
        bottom = top + height + 10
        svg.append(f'<path class="axis" d="M{axis.x(1):.1f} {top - 4}v{height}"/>')
        svg.append(text(axis.x(1), bottom, "equal", style="note"))

    return document("Volume performance relative to Ceph RBD and qemu-nbd", bottom + 16, svg)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--results", type=Path, default=RESULTS, help="folder with the JSON (default: bench-results)")
    parser.add_argument("--output", type=Path, default=ROOT / "docs/images/volumes.svg",
                        help="the chart's file (default: docs/images/volumes.svg)")
    given = parser.parse_args()

    panels = [
        read_panel(given.results / REPLICATED_FILE, CEPH, "three nodes with three replicas", "bench-disks"),
        read_panel(given.results / ONE_NODE_FILE, QEMU, "one node with 2+1 erasure coding", "bench-node-disk"),
    ]
    given.output.write_text(draw(panels))
    print(f"Wrote {given.output}")


if __name__ == "__main__":
    main()
