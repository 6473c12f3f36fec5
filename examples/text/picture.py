"""Draws the loss over the updates, and marks who was killed when."""

import math
from itertools import groupby
from pathlib import Path

from examples.text.history import History

JOB, USUAL, FAULT = "#1d4ed8", "#f59e0b", "#dc2626"


def draw(first: History, second: History, usual: History | None, path: Path) -> None:
    """Draw the loss curves and the kills of the demo's runs, as SVG or PNG.

    Args:
        first: the first launch of the job, which ended when all its processes were killed.
        second: the second launch, which resumed from the checkpoint.
        usual: the same job without faults, or None if that was not run.
        path: the image file to write. Its extension selects the format.
    """
    import matplotlib

    matplotlib.use("Agg")
    matplotlib.rcParams["svg.hashsalt"] = "coxless"  # the same picture has the same bytes
    from matplotlib import pyplot

    figure, (losses, ranks) = pyplot.subplots(
        2, sharex=True, figsize=(8, 5), height_ratios=(5, 1), layout="constrained"
    )
    job = History(updates=first.updates | second.updates, ends=second.ends)
    if usual is not None:
        losses.plot(*_held_out(usual), color=USUAL, linewidth=4, label="held-out text, without faults")
    losses.plot(*_held_out(job), color=JOB, linewidth=1.5, label="held-out text, with these faults")
    samples = [job.updates[position].loss if position in job.updates else math.nan for position in range(job.reached)]
    losses.plot(samples, color=JOB, alpha=0.3, linewidth=0.6, label="training text", zorder=1)
    losses.set_ylabel("loss")

    everybody = sorted({rank for update in job.updates.values() for rank in update.ranks})
    for rank in everybody:
        made = [position for position, update in sorted(job.updates.items()) if rank in update.ranks]
        ranks.broken_barh(_spans(made), (rank - 0.35, 0.7), color=JOB)
    ranks.set_yticks(everybody, [f"rank {rank}" for rank in everybody])
    ranks.invert_yaxis()
    ranks.set_xlabel("updates")

    kills, resumed = [*first.kills, *second.kills], min(second.updates, default=0)
    for axes in (losses, ranks):
        axes.margins(x=0.01)
        axes.axvspan(resumed, first.reached, color=FAULT, alpha=0.15, linewidth=0)
        for kill in kills:
            axes.axvline(kill.updates, color=FAULT, linewidth=1.2)

    def mark(words: str, updates: float, height: float, side: str) -> None:
        ground = {"facecolor": "white", "edgecolor": "none", "pad": 1}  # the line of another fault may be behind it
        offset = 5 if side == "left" else 0
        losses.annotate(
            *(words, (updates, height), (offset, 0)),
            **{"xycoords": ("data", "axes fraction"), "textcoords": "offset points", "bbox": ground},
            **{"color": FAULT, "ha": side, "va": "center"},
        )

    for number, kill in enumerate(kills):  # one below the other, so they cannot overlap
        who = "everything" if kill.rank is None else f"rank {kill.rank}"
        mark(f"{who} is killed", kill.updates, 0.95 - 0.08 * number, "left")
    mark("repeated", (resumed + first.reached) / 2, 0.6, "center")
    figure.legend(loc="outside upper center", ncols=3)
    figure.savefig(path, metadata={"Date": None} if path.suffix == ".svg" else None, dpi=130)
    pyplot.close(figure)


def _spans(numbers: list[int]) -> list[tuple[int, int]]:
    """Return the start and the length of each run of consecutive numbers."""
    parts = groupby(enumerate(numbers), lambda pair: pair[1] - pair[0])
    return [(part[0][1], len(part)) for part in (list(pairs) for _, pairs in parts)]


def _held_out(history: History) -> tuple[list[int], list[float]]:
    """Return the curve of the validation loss: the numbers of updates at which it was measured, and its values."""
    seen = {position: update.held_out for position, update in sorted(history.updates.items()) if update.held_out}
    if history.ends:
        seen[history.reached] = history.held_out
    return list(seen), list(seen.values())
