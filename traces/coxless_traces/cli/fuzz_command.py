"""`coxless fuzz`: random runs of the model, or of the library beside it, until one fails.

Exit codes: 0 no run failed, 1 one did, 2 the command was wrong or the store gone, 130 Ctrl-C ended it.
"""

import contextlib
import random
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import click
from rich.console import Console

from coxless.errors import StoreUnreachableError
from coxless_model.cli.bounds import bounds
from coxless_model.cli.next_commands import quoted
from coxless_model.cli.trace_files import WrongInput, about_saved, output_option, save_counterexamples
from coxless_model.cli.values import Real
from coxless_model.pictures.scene import scene
from coxless_model.pictures.svg import svg
from coxless_model.runs import itf
from coxless_model.spec.environment import Hardened
from coxless_model.testing.counterexamples import trace_file
from coxless_model.testing.run import Failure
from coxless_traces.cli.random_runs import store_beside, subject, subject_options
from coxless_traces.fuzz.coverage import LATELY
from coxless_traces.fuzz.search import Search
from coxless_traces.replay.walks import ONE_OF_EACH

LARGE: dict[str, Any] = {"ranks": 4, "iterations": 6}
"""Bounds that no search of all states reaches; and each fault may happen twice."""
SHORTENING = 60.0
"""Seconds until the search for a shorter run ends."""
QUIET = 30.0
"""Seconds between two lines about the progress, where nobody watches."""


@click.command()
@subject_options
@click.option("--seconds", type=Real(0, min_open=True), default=60, show_default=True)
@click.option("--max-examples", type=click.IntRange(1), help="At most so many runs.")
@click.option("--steps", type=click.IntRange(1, 1000), default=300, show_default=True, help="The most steps of a run.")
@click.option("--seed", type=click.IntRange(0), help="Makes the same runs again.  [default: a new one]")
@output_option
@bounds
@click.pass_context
def fuzz(context: click.Context, /, what: str, kind: str, address: str | None, output: Path, **options: Any) -> None:
    """Look for a failure with random runs, within bounds that no search of all states reaches.

    With a store as the target, the library takes each step as well, and has to do what the model does. A run that
    fails is shortened, written as a trace, and drawn.

    Unless you say otherwise, there are 4 ranks and 6 iterations, and each fault may happen twice, except for stale
    reads, hangs, link faults and wrong blames. A mutant has its own bounds.

    Exit code: 0 no run failed, 1 one did, 2 wrong usage, or the store does not answer, 130 Ctrl-C.
    """
    opening = store_beside(kind, address)
    system = subject(what, kind, options, LARGE, dict.fromkeys(ONE_OF_EACH, 2))
    seed = random.randrange(1_000_000) if options["seed"] is None else options["seed"]
    started = time.monotonic()
    with opening as store, _progress(started) as show:
        search = Search(system, store, seed, length=options["steps"], on_step=show)
        interrupted = False
        try:
            search.look(options["max_examples"] or sys.maxsize, started + options["seconds"])
            said = f"{_so_far(search, started)}; seed {seed}"
            if search.failure is not None:
                search.shorten(time.monotonic() + SHORTENING)
        except KeyboardInterrupt:
            said, interrupted = f"{_so_far(search, started)}; seed {seed}", True
        except StoreUnreachableError as error:
            raise WrongInput(str(error)) from None
    click.echo(said)
    for text, names in (
        ("never taken", [name for name, times in search.coverage.actions.items() if not times]),
        ("never met", list(search.coverage.missing)),
    ):
        if names:
            click.echo(f"{text}: {', '.join(names)}")
    if search.failure is not None:
        _tell(system, search.failure, output, f"fuzz-{seed}")
        context.exit(1)
    if interrupted:
        click.echo("interrupted; no run had failed")
        context.exit(130)
    click.echo("no run failed, which proves nothing: `coxless check` searches all states within smaller bounds")


def _tell(system: Hardened, failure: Failure, output: Path, name: str) -> None:
    """Write the run as a trace and as a picture, and say how to go on."""
    trace = trace_file(system, failure, "Found by random steps, and shortened. It need not be the shortest.")
    click.echo()
    click.echo(f"{failure.title} after {len(trace.actions)} steps: {failure.why}")
    for path in save_counterexamples(output, name, {"": trace}).values():
        picture = path.with_name(f"{itf.stem(path)}.svg")
        try:
            picture.write_text(svg(scene(trace), heading=True), encoding="utf-8")
            click.echo(f"{'Picture:':12} {quoted(str(picture))}")
        except OSError as error:
            click.echo(f"Warning: {quoted(str(picture))} cannot be written ({error.strerror})", err=True)
        for line in about_saved(path, trace, ["--target", failure.store] if failure.store else []):
            click.echo(line)


def _so_far(search: Search, started: float) -> str:
    covered, seconds = search.coverage, max(time.monotonic() - started, 0.01)
    taken = sum(times > 0 for times in covered.actions.values())
    return (
        f"{search.runs} runs, {search.steps} steps, {search.steps / seconds:.0f} steps/s; {taken} of "
        f"{len(covered.actions)} actions, {covered.situations - len(covered.missing)} of {covered.situations} "
        f"situations, {len(covered.pairs)} pairs of steps, {covered.lately()} of them new in the last {LATELY:.0f} s"
    )


@contextlib.contextmanager
def _progress(started: float) -> Iterator[Callable[[Search], None]]:
    """A line that changes, or on no terminal a line now and then."""
    status = Console(stderr=True).status("the first runs") if sys.stderr.isatty() else None
    pause = QUIET if status is None else 0.2
    due = started + pause

    def show(search: Search) -> None:
        nonlocal due
        if time.monotonic() < due:
            return
        due = time.monotonic() + pause
        text = _so_far(search, started)
        if search.failure is not None:
            text = f"a run failed after {len(search.failure.trace.actions)} steps: looking for a shorter one"
        if status is None:
            click.echo(text, err=True)
        else:
            status.update(text)

    with status or contextlib.nullcontext():
        yield show
