"""`coxless fuzz`: random runs of the model, or of the library beside it, until one fails.

Exit codes: 0 no run failed, 1 one did, 2 the command was wrong or the store gone, 130 Ctrl-C ended it.
"""

import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

import click

from coxless_model.checker.system import System, expected_actions
from coxless_model.cli import report
from coxless_model.cli.bounds import model_argument
from coxless_model.cli.help_pages import PagedCommand
from coxless_model.cli.next_commands import quoted, why_undrawable
from coxless_model.cli.progress import progress
from coxless_model.cli.trace_files import about_saved, save_counterexamples
from coxless_model.cli.values import Real
from coxless_model.narration.faults import counted, situation
from coxless_model.pictures.scene import scene
from coxless_model.pictures.svg import svg
from coxless_model.registry.causes import explanation
from coxless_model.runs import itf
from coxless_model.testing.counterexamples import headline, trace_file
from coxless_model.testing.run import Failure
from coxless_traces.cli.random_runs import RandomRuns, random_options, random_page
from coxless_traces.conformance.random.coverage import LATELY, Coverage
from coxless_traces.conformance.random.search import Search

SHORTENING = 60.0
"""Seconds until the search for a shorter run ends."""


@click.command(cls=PagedCommand, page=partial(random_page, more="--steps"))
@model_argument("fuzz")
@click.option(
    "--seconds",
    "--max-seconds",
    type=Real(0, min_open=True),
    default=60,
    show_default=True,
    help="Stop the search after this many seconds.",
)
@click.option("--max-examples", type=click.IntRange(1), help="Stop the search after this many runs.")
@click.option(
    "--steps",
    "--length",
    type=click.IntRange(1, 1000),
    default=300,
    show_default=True,
    help="Maximum number of steps of a run.",
)
@random_options
@click.pass_context
def fuzz(context: click.Context, /, what: str, output: Path, **options: Any) -> None:
    """Look for a violation in random runs of a model, within bounds too large for a search of all states.

    If --target names a store, the library takes each step as well, and has to do what the model does. A run that
    fails is shortened, written as a trace, and drawn.

    `hardened` has 4 ranks and 6 iterations by default. Each fault may happen twice, except for stale reads, hangs, link
    faults and wrong blames.

    A mutant has its own bounds. `savepoints`, `mirrors` and `failover` have those of `coxless hypothesis`.

    Exit code: 0 no run failed, 1 one did, 2 wrong usage, or the store does not answer, 130 Ctrl-C.
    """
    runs = RandomRuns("fuzz", what, options)
    with runs.begun(err=True) as new_run, progress() as show:
        seed, started = runs.seed, time.monotonic()
        search = Search(
            runs.system,
            new_run if runs.in_lockstep else None,
            seed,
            length=options["steps"],
            coverage=Coverage(runs.system) if options["verbose"] else None,
            on_step=lambda now: show(lambda: _doing(now, started)),
        )
        interrupted = False
        try:
            search.look(options["max_examples"] or sys.maxsize, started + options["seconds"])
            said = f"{_so_far(search, started)}; seed {seed}"
            if search.failure is not None:
                search.shorten(time.monotonic() + SHORTENING)
        except KeyboardInterrupt:
            said, interrupted = f"{_so_far(search, started)}; seed {seed}", True
    click.echo(said)
    if search.coverage:
        _tell_gaps(search.coverage)
    if search.failure is not None:
        _tell(search.system, search.failure, output, f"fuzz-{seed}")
        context.exit(1)
    if interrupted:
        click.echo("interrupted; no run had failed")
        context.exit(130)
    click.echo(runs.nothing_found())


def _tell_gaps(coverage: Coverage) -> None:
    for text, names in (
        ("never taken", [name for name, times in coverage.actions.items() if not times]),
        ("never met", list(map(situation, coverage.missing))),
    ):
        if names:
            click.echo(f"{text}: {', '.join(names)}")


def _tell(system: System, failure: Failure, output: Path, name: str) -> None:
    """Write the run as a trace and as a picture, and say how to go on."""
    trace = trace_file(system, failure, "Found by random steps, and shortened. It need not be the shortest.")
    click.echo()
    click.echo(headline(system, failure))
    if undrawable := why_undrawable(system):
        report.to_console(report.steps(system, failure.trace))
    for line in explanation(system, failure.trace):
        click.echo(line)
    for path in save_counterexamples(output, name, {"": trace}).values():
        if not undrawable:
            _draw(trace, path.with_name(f"{itf.stem(path)}.svg"))
        for line in about_saved(path, trace, ["--target", failure.store] if failure.store else []):
            click.echo(line)


def _draw(trace: itf.TraceFile, picture: Path) -> None:
    try:
        picture.write_text(svg(scene(trace), heading=True), encoding="utf-8")
        click.echo(f"{'Picture:':12} {quoted(str(picture))}")
    except OSError as error:
        click.echo(f"Warning: {quoted(str(picture))} cannot be written ({error.strerror})", err=True)


def _speed(search: Search, started: float) -> str:
    seconds = max(time.monotonic() - started, 0.01)
    return f"{counted(search.runs, 'runs')}, {search.steps} steps, {search.steps / seconds:.0f} steps/s"


def _so_far(search: Search, started: float) -> str:
    covered, speed = search.coverage, _speed(search, started)
    if covered is None:
        return speed
    taken = sum(times > 0 for times in covered.actions.values())
    known = f" of {len(covered.actions)}" if expected_actions(search.system) else ""
    pairs = f", {len(covered.pairs)} pairs of steps"
    if time.monotonic() - started > LATELY:
        pairs += f", {covered.lately()} of them new in the last {LATELY:.0f} s"
    met = covered.situations - len(covered.missing)
    return f"{speed}; {taken}{known} actions, {met} of {covered.situations} situations{pairs if covered.pairs else ''}"


def _doing(search: Search, started: float) -> str:
    if search.failure is not None:
        return f"a run failed after {len(search.failure.trace.actions)} steps: looking for a shorter one"
    return _speed(search, started)
