"""The goodput as a picture: a panel for each row, and a point for each system."""

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from bench.goodput.report import Row, rows_of
from bench.goodput.systems import SYSTEMS

COLORS = {"coxless": "#0072B2", "peer": "#D55E00", "what-if": "#999999"}
"""From Okabe and Ito's palette, for readers who do not see all colours."""


def draw(axes: Axes, row: Row, limits: tuple[float, float]) -> None:
    for place, (key, (value, low, high)) in enumerate(row.goodput.items()):
        color = COLORS[SYSTEMS[key].side]
        axes.plot(100 * value, place, "o", color=color)
        if low is not None and high is not None:
            axes.plot([100 * low, 100 * high], [place, place], color=color, linewidth=1.2)
        axes.annotate(f"{100 * value:.1f}", (1.01, place), xycoords=("axes fraction", "data"), va="center")
    axes.axvline(100, color="0.4", linewidth=0.8)
    axes.set_yticks(range(len(row.goodput)), [SYSTEMS[key].title.replace("`", "") for key in row.goodput])
    axes.set(xlim=limits, ylim=(len(row.goodput) - 0.5, -0.5))
    axes.set_title(row.title, loc="left", fontsize=9, fontweight="bold")
    axes.grid(axis="y", color="0.92")


def plot(results: Mapping[str, Any], path: Path) -> None:
    """Write the picture in the format of the path's suffix."""
    rows = list(rows_of(results))
    columns = 2 if len(rows) > 1 else 1
    lines = max(math.ceil(len(rows) / columns), 1)
    style: Any = {"font.size": 9, "axes.spines.top": False, "axes.spines.right": False, "svg.hashsalt": "goodput"}
    with matplotlib.rc_context(style):
        figure = Figure(figsize=(3 + 3.5 * columns, 0.6 + 1.8 * lines), layout="constrained")
        for number, row in enumerate(rows):
            # Rows with the same kills have the same scale.
            alike = [interval for each in rows if each.kills == row.kills for interval in each.goodput.values()]
            ends = [100 * end for interval in alike for end in interval if end is not None]
            limits = min(min(ends) - 2, 90), max(max(ends) + 2, 105)
            draw(figure.add_subplot(lines, columns, number + 1), row, limits)
        figure.supxlabel("goodput, % of the undisturbed plain script, with its 95 % interval", fontsize=9)
        figure.savefig(path, dpi=130, metadata={"Date": None})
