"""The results as Markdown."""

import statistics
import textwrap
from collections.abc import Mapping
from typing import Any

from bench.goodput.analysis import HEADLINE, TARGET
from bench.goodput.estimates import Interval
from bench.goodput.systems import REFERENCE, SYSTEMS

COLUMNS = (
    "system",
    "seconds lost per failure",
    "times the best peer's",
    "goodput, % of undisturbed DDP",
    "undisturbed step, s",
    "longest pause, s",
    "rank is back after, s",
)


def spread(interval: Interval, *, digits: int = 2, times: float = 1) -> str:
    value, low, high = (None if number is None else f"{number * times:.{digits}f}" for number in interval)
    return f"{value} (no interval)" if low is None else f"{value} ({low} to {high})"


def row(system: Mapping[str, Any]) -> list[str]:
    return [
        system["title"],
        spread(system["lost_per_failure"]),
        spread(system["to_best_peer"]) if "to_best_peer" in system else "",
        spread(system["goodput"], digits=1, times=100),
        f"{system['step_seconds']:.3f}",
        f"{system['longest_pause_seconds']:.1f}",
        f"{system['back_seconds']:.1f}",
    ]


def notes(results: Mapping[str, Any]) -> list[str]:
    systems, found = results["systems"], []
    if results["verdict"]:
        found.append(
            f'The best peer measured is "{systems[results["best_peer"]]["title"]}". Per failure, '
            f'"{systems[HEADLINE]["title"]}" loses {spread(systems[HEADLINE]["to_best_peer"])} times as much. '
            f"The target of at most {TARGET:g} is **{results['verdict']}**."
        )
    if "torchrun" in systems:
        found.append(
            f"torchrun saves every {systems['torchrun']['interval_seconds']:.1f} s. Its checkpoints are part of its "
            "undisturbed step: they lower its goodput, and do not count as lost to a failure."
        )
    found += [
        f'"{system["title"]}" was not back in time after {system["overdue"]} of the kills, so the next one waited.'
        for system in systems.values()
        if system["overdue"]
    ]
    found += [f'"{SYSTEMS[key].title}" was **not measured**: {why}.' for key, why in results["missing"].items()]
    found += [
        f'"{SYSTEMS[key].title}" has **not trained correctly**: {"; ".join(complaints)}.'
        for key, complaints in results["complaints"].items()
    ]
    if not results["complaints"]:
        found.append("In each system, all ranks ended with the same weights and moments, and the loss had fallen.")
    return found


def markdown(results: Mapping[str, Any]) -> str:
    work, gap = results["work"], statistics.fmean(gap for _, gap in results["schedule"]["kills"])
    torchft = f", torchft {results['torchft']}" if results["torchft"] else ""
    head = (
        f"Measured on {results['date']} with `python -m bench.goodput` on {results['machine']}{torchft}: "
        f"{results['ranks']} ranks, "
        f"{results['state_mib']} MiB of state, {results['kills']} kills {gap:.0f} s apart (seed {results['seed']}). "
        f"In each step, {work['batch'] * work['sample_seconds']:g} s of sleep stand for the accelerator. "
        "Brackets hold 95 % intervals, and the last two columns are medians."
    )
    reference = [SYSTEMS[REFERENCE].title, "", "", "100", f"{results['step_seconds']:.3f}", "", ""]
    rows = [COLUMNS, ["---"] * len(COLUMNS), reference, *map(row, results["systems"].values())]
    table = "\n".join("| " + " | ".join(cells) + " |" for cells in rows)
    return "\n\n".join([textwrap.fill(head, 110), table, *(textwrap.fill(note, 110) for note in notes(results))]) + "\n"
