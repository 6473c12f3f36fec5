"""Draws the losses of both jobs over the updates, and their updates over time."""

from pathlib import Path

from examples.finetune.history import History

JOB, USUAL, FAULT = "#1d4ed8", "#f59e0b", "#dc2626"


def draw(usual: History, killed: History, model: str, path: Path) -> None:
    """Plot loss and progress of the fault-free job (`usual`) and the `killed` one, in the format of `path`'s suffix."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, (losses, clock) = pyplot.subplots(1, 2, figsize=(11, 4.4), width_ratios=(3, 2), layout="constrained")
    figure.suptitle(f"{model} with LoRA, through the Trainer of transformers, on three ranks")
    for history, color, width, words in ((usual, USUAL, 5.0, "without faults"), (killed, JOB, 1.5, "with SIGKILLs")):
        losses.plot(*history.curve("loss"), color=color, linewidth=width / 2, alpha=0.45, label=f"training, {words}")
        losses.plot(
            *history.curve("eval_loss"),
            "o-",
            color=color,
            linewidth=width,
            markersize=2 + 1.6 * width,
            label=f"held-out, {words}",
            zorder=3,
        )
        clock.plot(list(history.updates.values()), list(history.updates), color=color, linewidth=2, label=words)
    for kill, seconds in killed.kills.items():
        losses.axvline(kill.update, color=FAULT, linewidth=1)
        losses.annotate(
            f"rank {kill.rank} killed\nin {kill.during}",
            (kill.update, 0.98),
            (4, 0),
            xycoords=("data", "axes fraction"),
            textcoords="offset points",
            color=FAULT,
            va="top",
            fontsize=9,
        )
        clock.plot(seconds, kill.update, "x", color=FAULT, markersize=9, markeredgewidth=2)
    losses.set(xlabel="updates", ylabel="loss")
    losses.margins(x=0.02, y=0.22)
    losses.legend(loc="lower left", ncols=2, fontsize=9, framealpha=1)
    clock.set(xlabel="seconds since the start", ylabel="updates", xlim=(0, None))
    clock.legend(loc="lower right", fontsize=9, frameon=False)
    for axes in (losses, clock):
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, dpi=120)
    pyplot.close(figure)
