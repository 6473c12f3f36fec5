"""What savepoints cost a script: training time, the pause, memory, and the time after a kill."""

from collections.abc import Sequence
from pathlib import Path
from statistics import mean, median

import click

from bench import command_line, provenance, result_name
from bench.barriers.report import spread
from bench.recovery.savepoints.figures import Costs, Turns, costs, ratio_of_totals, turns
from bench.recovery.savepoints.frozen import LATER, BaseCosts, base_costs
from bench.recovery.savepoints.workloads import BASES, RANKS, SHORT_STEPS, STATES, TRAININGS, Workload

TRAINING = (
    *("script", "state, MiB", "unmodified step, ms", "times as long in all (95 % interval)"),
    *("median block (95 % interval)", "savepoints", "their pauses, %", "a launcher, % of a core"),
)
PAUSES = (
    *("layout", "state, MiB", "plain copy, ms", "first pause / copy", "later pauses / copy (least to most)"),
    *("once, after step 2, ms", "slots / state"),
)
KILLS = (
    *("layout", "state, MiB", "SIGKILL to the first line, s", "set-up, s", "`track` to the step, s"),
    "beyond the set-up, s (least to most)",
)
FROZEN = (
    *("on two machines", "frozen base, MiB", "first pause / copy", "later pauses / copy (least to most)"),
    *("a machine's slots and mirrors / base", "MiB sent, received and written: first checkpoint", f"{LATER} more"),
    *("after a kill", "in a new launch", "folder / base"),
)
Row = tuple[object, ...]


def named(workload: Workload) -> Row:
    return workload.title, f"{workload.size / 2**20:.{0 if workload.size > 10 << 20 else 2}f}"


def _middle(values: Sequence[float]) -> str:
    return f"{median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def training_row(taken: Turns, machines: int = 1) -> Row:
    ratio, error = ratio_of_totals(taken.tracked, taken.plain)
    return (
        f"{mean(taken.plain) * 1e3:.2f}",
        f"{ratio:.3f} ({ratio - error:.3f} to {ratio + error:.3f})",
        spread([tracked / plain for tracked, plain in zip(taken.tracked, taken.plain, strict=True)]),
        taken.savepoints,
        f"{100 * taken.share:.2f}",
        f"{100 * taken.launchers / machines:.1f}",
    )


def pause_row(taken: Costs, size: int) -> Row:
    copy = median(taken.copies)
    first, *later = (pause / copy for pause in taken.pauses)
    once, memory = f"{taken.preparation * 1e3:.0f}", f"{taken.memory / size:.2f}"
    return f"{copy * 1e3:.1f}", f"{first:.2f}", _middle(later), once, memory


def kill_row(taken: Costs) -> Row:
    parts = [(each.first_line, each.track - each.first_line, each.step - each.track) for each in taken.restarts]
    return (
        *(f"{median(each):.2f}" for each in zip(*parts, strict=True)),
        _middle([before + after for before, _, after in parts]) + " **without a standby**" * taken.lost_standby,
    )


def frozen_row(taken: BaseCosts, mib: int) -> Row:
    first, *later = (pause / median(taken.copies) for pause in taken.pauses)
    memory, folder = (f"{each / (mib << 20):.2f}" for each in (taken.memory, taken.folder))
    return mib, f"{first:.2f}", _middle(later), memory, *(each >> 20 for each in taken.moved), folder


def table(columns: Sequence[str], rows: Sequence[Row]) -> str:
    head, *lines = ("| " + " | ".join(map(str, cells)) + " |\n" for cells in (columns, *rows))
    return "".join(["\n", head, "|---" * len(columns) + "|\n", *lines])


@click.command(help=__doc__)
@click.option(
    "--only",
    type=click.Choice([*TRAININGS, *STATES, *BASES]),
    multiple=True,
    help="Measure only these rows. Those without gradients or with a base need this.",
)
@click.option("--seconds", type=click.FloatRange(min=0.1), help="How long each training is timed.  [default: by row]")
@click.option("--savepoints", type=click.IntRange(min=2), default=6, show_default=True, help="Pauses for each row.")
@click.option("--kills", type=click.IntRange(min=0), default=3, show_default=True, help="Kills for each row.")
@click.option(
    "--width", type=click.IntRange(min=2), help="Give all layers this width, and shrink a base, for a smoke test."
)
@click.option(
    "--name", "stem", default="savepoints", show_default=True, help="Of the result's file. `steps` has the short steps."
)
@click.option("--state", type=click.Choice(["inferred", "explicit"]), default="inferred", show_default=True)
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(
    only: Sequence[str],
    seconds: float | None,
    savepoints: int,
    kills: int,
    width: int | None,
    stem: str,
    state: str,
    out: Path,
) -> None:
    out.mkdir(parents=True, exist_ok=True)
    head = f"{provenance(command_line('bench.recovery.savepoints'))}, with {RANKS} ranks of one thread.\n"
    tables: dict[Sequence[str], list[Row]] = {TRAINING: [], PAUSES: [], KILLS: [], FROZEN: []}
    usual = [each for each in TRAININGS if each not in SHORT_STEPS] + [
        each for each in STATES if not STATES[each].clears
    ]
    for name in only or (SHORT_STEPS if stem == "steps" else usual):
        click.echo(f"measuring {name}", err=True)
        workload = (STATES | BASES).get(name) or TRAININGS[name].workload
        workload = workload._replace(width=width or workload.width, state=state)
        if (training := TRAININGS.get(name)) is not None:
            times = turns(workload, seconds or training.seconds, tracked=training.tracked)
            tables[TRAINING].append(named(workload) + training_row(times))
        elif name in BASES:
            mib = 128 if width else workload.frozen
            tables[FROZEN].append((workload.title, *frozen_row(base_costs(workload._replace(frozen=mib)), mib)))
        else:
            taken = costs(workload, savepoints, kills)
            tables[PAUSES].append(named(workload) + pause_row(taken, workload.size))
            tables[KILLS] += [named(workload) + kill_row(taken)] if kills else []
        text = head + "".join(table(columns, rows) for columns, rows in tables.items() if rows)
        (out / result_name(stem, state)).write_text(text, encoding="utf-8")
    click.echo(text)


if __name__ == "__main__":
    main()
