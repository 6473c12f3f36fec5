"""`coxless refinement`: the proof, held against the states and transitions that the model reaches."""

import sys
import time
from collections.abc import Iterable
from functools import partial
from itertools import islice
from typing import Any

import click
from rich.console import Console
from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

from coxless_model.cli.bounds import bounds, subject_for, system_for
from coxless_model.cli.help_pages import PagedCommand, model_page
from coxless_model.cli.verify import JOBS, Job
from coxless_model.proof.ties.graph import Comparison, Transition, all_transitions, walked_transitions
from coxless_model.runs import names
from coxless_model.spec.environment import Hardened, hardened

NOT_PROVED = ("store_losses", "stale_reads")
"""The faults of the model that the proof does not have."""


def verified() -> dict[str, Hardened]:
    """The bounds at which `coxless verify` searches the protocol, as far as the proof has their faults."""
    return {
        job.bounds: hardened(job.ranks, job.iterations, 1, job.lag, (), **job.budgets)
        for job in JOBS
        if job.kind == "safety" and job.budgets.keys().isdisjoint(NOT_PROVED)
    }


_GROUPS = {"The comparison": "--sample --seed"}


@click.command(cls=PagedCommand, page=partial(model_page, groups=_GROUPS, common="--sample --seed", refused=NOT_PROVED))
@click.argument("what", metavar="[hardened|verified|MUTANT]", default="hardened")
@bounds
@click.option(
    "--sample", type=click.IntRange(1), help="Check only this many transitions, from random runs.  [default: all]"
)
@click.option("--seed", type=int, default=1, show_default=True, help="The seed of the random runs of --sample.")
@click.pass_context
def refinement(context: click.Context, /, what: str, sample: int | None, seed: int, **options: Any) -> None:
    """Check within bounds that the proof of `coxless prove` describes the executable model.

    Each state that the model reaches has to satisfy the invariant of `coxless prove`, and each transition has to
    consist of steps of the proof. `verified` takes the bounds of `coxless verify`, one after the other: without
    --sample, these are tens of millions of transitions.

    Exit code: 0 they agree, 1 they do not, 2 wrong usage, 3 Ctrl-C ended it.
    """
    what = names.find(what, ["verified"]) or what
    if what == "verified" and any(value not in (None, False) for value in options.values()):
        raise click.UsageError("`verified` has its own bounds: leave out the options for them, or say `hardened`")
    systems = verified() if what == "verified" else _one(what, options)
    click.echo("| bounds | transitions | verdict | processor time |\n|---|---:|---|---:|")
    for name, system in systems.items():
        began = time.process_time()
        those = all_transitions(system) if sample is None else islice(walked_transitions(system, seed), sample)
        try:
            count, wrong = _compare(system, those)
        except KeyboardInterrupt:
            click.echo("Interrupted. Nothing was wrong so far.")
            context.exit(3)
        which = "" if wrong else "all " if sample is None else "a sample of "
        counted, seconds = f"{count:,}".replace(",", " "), time.process_time() - began
        click.echo(f"| {name} | {which}{counted} | {wrong or 'they agree'} | {seconds:.0f} s |")
        if wrong:
            context.exit(1)


def _one(what: str, options: dict[str, Any]) -> dict[str, Hardened]:
    system = system_for("refinement", subject_for("refinement", what), options)
    assert isinstance(system, Hardened)
    budgets = {name: number for name, number in system.budgets._asdict().items() if number}
    for fault in budgets.keys() & NOT_PROVED:
        raise click.UsageError(f"the proof has no {fault.replace('_', ' ')}: `coxless check` searches them")
    return {Job(system.setting.ranks, system.setting.iterations, budgets, system.setting.lag).bounds: system}


def _compare(system: Hardened, transitions: Iterable[Transition]) -> tuple[int, str]:
    """How many were compared, and what is wrong with the last one."""
    comparison, count = Comparison(system), 0
    columns = (SpinnerColumn(), TextColumn("{task.completed} transitions"), TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True, disable=not sys.stderr.isatty()) as bar:
        for count, transition in enumerate(bar.track(transitions), 1):
            try:
                wrong = comparison.wrong(*transition)
            except ValueError as error:  # a mutant reaches a state that the proof cannot even express
                wrong = str(error)
            if wrong:
                return count, wrong
    return count, ""
