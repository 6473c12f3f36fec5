"""Writes the tables and the plot of the benchmarks as Markdown, SVG and PNG."""

import math
import statistics
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

BARRIERS = ("raw floor", "torch elastic barrier")
"""coxless is compared with these."""
VARIANTS = {"coxless, recording": "recording", "coxless on etcd": "etcd", "coxless on etcd, in memory": "etcd in RAM"}
TORCHFT = ("torchft quorum + commit", "torchft Manager")


def times(row: Mapping[str, Any], base: Mapping[str, Any]) -> list[float]:
    """The time of one method relative to another's, in each block of their run."""
    return [a / b for a, b in zip(row["blocks"], base["blocks"], strict=True)]


def spread(ratios: list[float]) -> str:
    """The median and its 95 percent confidence interval.

    The interval is correct for any distribution, as long as the blocks are independent.
    """
    ordered, half = sorted(ratios), statistics.NormalDist().inv_cdf(0.975) * math.sqrt(len(ratios)) / 2
    low = max(0, math.floor(len(ordered) / 2 - half))
    return f"{statistics.median(ordered):.2f} ({ordered[low]:.2f} to {ordered[-1 - low]:.2f})"


def show(title: str, rows: Mapping[str, Any]) -> None:
    """Print the results for one size as soon as it is measured."""
    table = Table(title=title, title_justify="left")
    for column in ("method", "median µs", "p99 µs", "ratio", "half of the blocks", "server CPU µs/rank"):
        table.add_column(column, justify="left" if column == "method" else "right")
    for name, row in rows.items():
        low, middle, high = statistics.quantiles(row["to_floor"], n=4)
        microseconds = [f"{row[key] * 1e6:.0f}" for key in ("median", "p99", "server")]
        table.add_row(name, *microseconds[:2], f"{middle:.2f}", f"{low:.2f} to {high:.2f}", microseconds[2])
    Console(width=110).print(table)


def write(data: dict[str, Any], out: Path, name: str) -> None:
    (out / f"{name}.md").write_text(markdown(data))
    plot(data, out, name)


def markdown(data: dict[str, Any]) -> str:
    """The figures of coxless; of a run with torchft, only the ratios to it. The JSON file has all."""
    runs = data["latency"] | {f"{size} threads": rows for size, rows in data["threads"].items()}
    lines = [f"Measured on {data['date']} with `{data['command']}` on {data['machine']}."]
    if all(TORCHFT[0] in rows for rows in data["latency"].values()) and data["latency"]:
        lines += _table(
            ["ranks", *(f"{name}, times coxless" for name in TORCHFT)],
            [
                [size, *(spread(times(rows[name], rows["coxless"])) for name in TORCHFT)]
                for size, rows in data["latency"].items()
            ],
        )
    else:
        lines += _table(
            ["ranks", "median, µs", "p99, µs", *(f"times the {name}" for name in BARRIERS)]
            + [f"{title}, µs" for title in VARIANTS.values()],
            [[size, *_latencies(rows)] for size, rows in runs.items()],
        )
        size, traffic = max(data["traffic"].items(), key=lambda item: int(item[0]))
        lines += _table(
            [f"per rank and iteration, {size} ranks", "commands", "bytes"],
            [[name, f"{row['commands']:.2f}", f"{row['bytes']:.0f}"] for name, row in traffic.items()],
        )
    return "\n".join(lines) + "\n"


def _latencies(rows: Mapping[str, Any]) -> list[str]:
    ours = rows["coxless"]
    return [
        *(f"{ours[key] * 1e6:.0f}" for key in ("median", "p99")),
        *(spread(times(ours, rows[name])) for name in BARRIERS),
        *(f"{rows[name]['median'] * 1e6:.0f}" if name in rows else "-" for name in VARIANTS),
    ]


def _table(header: list[str], rows: list[list[Any]]) -> list[str]:
    first, *rest = ("| " + " | ".join(map(str, row)) + " |" for row in (header, *rows))
    return ["", first, "|---" * len(header) + "|", *rest]


def plot(data: dict[str, Any], out: Path, name: str) -> None:
    import matplotlib

    matplotlib.use("Agg")
    matplotlib.rcParams["svg.hashsalt"] = "coxless"
    from matplotlib import pyplot

    figure, axes = pyplot.subplots(figsize=(8, 5.5))
    for method in next(iter({**data["latency"], **data["threads"]}.values())):
        if method == "coxless, recording":
            continue
        points = [
            (int(n), rows[method]["median"] * 1e6)
            for part in ("latency", "threads")
            for n, rows in data[part].items()
            if method in rows
        ]
        strong = method == "coxless"
        axes.plot(
            *zip(*points, strict=True),
            marker="o",
            label=method,
            linewidth=3 if strong else 1.2,
            zorder=3 if strong else 2,
            linestyle="--" if method == "raw floor" else "-",
        )
    axes.set_xscale("log", base=2)
    axes.set_yscale("log")
    axes.set_xlabel("ranks (processes up to 32, then threads, a connection each)")
    axes.set_ylabel("median latency of one barrier, µs")
    axes.grid(visible=True, which="both", alpha=0.25)
    axes.legend(fontsize=8)
    axes.set_title(f"{data['machine']}, {data['date']}", fontsize=8)
    figure.tight_layout()
    for kind in ("svg", "png"):
        figure.savefig(out / f"{name}.{kind}", dpi=130, metadata={"Date": None} if kind == "svg" else None)
