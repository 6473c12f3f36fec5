"""The results as a picture: committed samples over time, and the seconds lost per failure."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from bench.goodput.analysis import TARGET, cycles, timeline

# Okabe and Ito's palette, for readers who do not see all colours: cold for coxless, warm for the peers.
COLORS = {
    "coxless": "#0072B2",
    "coxless_cold": "#56B4E9",
    "coxless_elastic": "#009E73",
    "torchft_tuned": "#E69F00",
    "torchft": "#D55E00",
    "torchrun": "#CC79A7",
    "torchft_standby": "#8C6D31",
}


def draw_progress(axes: Axes, results: Mapping[str, Any]) -> None:
    batch, longest = results["work"]["batch"], 0.0
    for number, key in enumerate(results["systems"]):
        record = results["records"][key]
        commits = timeline(record["reports"], batch)
        parts, zero = cycles(commits, record), record["kills"][0]["time"]
        first, last = parts[0][0], parts[-1][1]
        shown = [commit for commit in commits if first.time <= commit.time <= last.time]
        times, samples = [commit.time - zero for commit in shown], [each.progress - first.progress for each in shown]
        axes.step(times, samples, where="post", color=COLORS[key], linewidth=1.3, zorder=20 - number)
        kills = [kill["time"] - zero for kill in record["kills"]]
        at_kills = [before.progress - first.progress for before, _ in parts]
        axes.plot(kills, at_kills, "x", color="black", markersize=4, zorder=30, label=None if number else "SIGKILL")
        longest = max(longest, times[-1])
    most = longest * results["ranks"] * batch / results["step_seconds"]
    axes.plot([0, longest], [0, most], "--", color="0.4", linewidth=1, label="DDP, undisturbed")
    axes.set(xlabel="seconds since the first kill", ylabel="committed samples")
    axes.legend(frameon=False, loc="upper left", title="colours as on the right", alignment="left")


def draw_losses(axes: Axes, results: Mapping[str, Any]) -> None:
    systems = results["systems"]
    for place, (key, system) in enumerate(systems.items()):
        value, low, high = system["lost_per_failure"]
        axes.barh(place, value, height=0.6, color=COLORS[key])
        axes.plot(system["losses"], [place + 0.18] * len(system["losses"]), ".", color="0.25", markersize=3)
        if low is not None:
            axes.plot([low, high], [place, place], "|-", color="black", linewidth=1, markersize=5)
    if results["best_peer"]:
        target = TARGET * systems[results["best_peer"]]["lost_per_failure"][0]
        axes.axvline(target, linestyle=":", color="black", linewidth=1, label="target: a fifth\nof the best peer's")
        axes.legend(frameon=False, loc="upper right")
    labels = [
        f"{system['title']}\n{system['lost_per_failure'][0]:.1f} s lost, goodput {system['goodput'][0]:.0%}"
        for system in systems.values()
    ]
    axes.set_yticks(range(len(systems)), labels)
    axes.invert_yaxis()
    axes.set_xlabel("seconds lost per failure\n(mean, 95 % interval, each kill)")


def plot(results: Mapping[str, Any], path: Path) -> None:
    """Write the picture in the format of the path's suffix."""
    style: Any = {"font.size": 9, "axes.spines.top": False, "axes.spines.right": False, "svg.hashsalt": "goodput"}
    with matplotlib.rc_context(style):
        figure = Figure(figsize=(10, 4.2), layout="constrained")
        left, right = figure.subplots(1, 2, width_ratios=[3, 2])
        draw_progress(left, results)
        draw_losses(right, results)
        figure.suptitle(
            f"{results['ranks']} ranks, {results['state_mib']} MiB of state, steps of {results['step_seconds']:.2f} s, "
            f"the same {results['kills']} kills for each system"
        )
        figure.savefig(path, dpi=130, metadata={"Date": None})
