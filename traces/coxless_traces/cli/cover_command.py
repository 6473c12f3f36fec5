"""`coxless cover`: the implementation takes every transition of the model on a store.

Exit codes: 0 they agree, 1 they differ, 2 the command was wrong, 130 Ctrl-C ended it.
"""

import json
import statistics
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import click
from rich.console import Console
from rich.progress import track
from rich.table import Table

from coxless.errors import StoreUnreachableError
from coxless.protocol.operations import Add
from coxless_model.checker.mapping import TooMany
from coxless_model.cli.bounds import FAULT_HELP, subject_for
from coxless_model.cli.help_pages import PagedCommand, model_page
from coxless_model.cli.trace_files import WrongInput, output_option
from coxless_model.cli.values import COUNT, POSITIVE, Real
from coxless_model.runs import names
from coxless_model.spec.environment import Budgets, Hardened
from coxless_model.spec.process import Setting
from coxless_model.testing.counterexamples import counterexample
from coxless_traces.cli.options import opened, target_options
from coxless_traces.conformance.protocol import mapping as table
from coxless_traces.conformance.protocol import transitions
from coxless_traces.conformance.protocol.edge_cover import (
    Coverage,
    Graph,
    Wanted,
    one_of_each_orbit,
    replay_cover,
    sample,
    state_graph,
)
from coxless_traces.conformance.protocol.edge_cover import cover as cover_of
from coxless_traces.conformance.protocol.fast_path_cover import fast_path_runs, replay_fast_path
from coxless_traces.conformance.protocol.lockstep import Mismatch
from coxless_traces.conformance.protocol.run import OF_FAST_PATH, OF_GENERATORS, failure_in_cover
from coxless_traces.conformance.targets import Target


def _budgets(command: Any) -> Any:
    for name in reversed(Budgets._fields):
        label = f"--{name.replace('_', '-')}"
        command = click.option(label, type=COUNT, default=0, help=FAULT_HELP[name])(command)
    return command


_GROUPS = {
    "The store": "--target --address",
    "Which transitions": "--share --seed --action --symmetry --against",
    "Output": "--output --save --json",
}


@click.command(cls=PagedCommand, page=partial(model_page, groups=_GROUPS, common="--target --share --action"))
@click.argument("what", metavar="[hardened]", default="hardened")
@click.option("--ranks", type=click.IntRange(1, 6), default=2, show_default=True, help="The number of ranks.")
@click.option("--iterations", type=POSITIVE, default=2, show_default=True, help="Iterations per run.")
@_budgets
@target_options
@click.option(
    "--share",
    type=Real(0, 1, min_open=True),
    default=1.0,
    show_default=True,
    help="Replay only this share of the runs.",
)
@click.option("--seed", type=int, default=0, show_default=True, help="The seed that chooses the runs for --share.")
@click.option("--action", "actions", multiple=True, help="Replay only transitions of this action; may be repeated.")
@click.option(
    "--symmetry",
    is_flag=True,
    help="Where states differ only in the names of the ranks, replay the transitions of one of them.",
)
@click.option(
    "--save",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write the replayed transitions to this file, together with those in the file of --against.",
)
@click.option(
    "--against",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Replay only transitions that are not in this file: those that a change of the model has added. "
    "After a change of the library, replay all.",
)
@output_option
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@click.pass_context
def cover(
    context: click.Context,
    /,
    what: str,
    ranks: int,
    iterations: int,
    kind: str,
    address: str | None,
    share: float,
    seed: int,
    actions: tuple[str, ...],
    symmetry: bool,
    save: Path | None,
    against: Path | None,
    output: Path,
    as_json: bool,
    **budgets: int,
) -> None:
    """Let the library take every transition of the protocol's model at least once, on a real store.

    The runs that take all transitions are computed from the state graph. --share replays only some of them. The library
    has a shortcut for iterations without a fault, its fast path. Transitions that it can take are replayed twice: by
    the protocol's generators, and through the fast path and the driver. A difference is saved as a trace.
    """
    if (subject := subject_for("cover", what)).guard:
        raise click.UsageError(f"the library is not the mutant {subject.name}: run `coxless replay {subject.name}`")
    actions = tuple(map(_action, actions))
    if save is not None and not save.parent.is_dir():
        raise WrongInput(f"--save {save}: there is no folder {save.parent}")
    before = _read(against)
    system = Hardened(Setting(ranks, 1, iterations), Budgets(**budgets))
    console = Console(stderr=True)
    with opened(kind, address) as store:
        raw = _raw_operation(store)
        try:
            graph = _graph(system, console)
            digest = transitions.digest(graph.packed)
            wanted = _wanted(graph, actions, symmetry, (lambda edge: digest(edge) in before) if before else None)
            runs = cover_of(graph, wanted)
            fast = fast_path_runs(graph, wanted)
        except KeyboardInterrupt:
            click.echo("interrupted before the first run")
            context.exit(130)
        chosen = sample(runs, share, seed) if share < 1 else runs
        fast_chosen = sample(fast.runs, share, seed) if share < 1 else fast.runs
        total = len(chosen) + len(fast_chosen)
        bar = iter(track(range(total), console=console, disable=not sys.stderr.isatty(), transient=True))
        title = OF_GENERATORS
        try:
            covered = replay_cover(system, store, graph, chosen, lambda _: _advance(bar), wanted)
            title = OF_FAST_PATH
            through_fast_path = replay_fast_path(
                system, store, fast, [] if covered.interrupted else fast_chosen, lambda _: _advance(bar)
            )
        except Mismatch as mismatch:
            failure = failure_in_cover(title, mismatch, store.name)
            click.echo(str(counterexample(system, failure, output, "Found by `coxless cover`.")))
            context.exit(1)
        except StoreUnreachableError as error:
            raise WrongInput(str(error)) from None
    if save is not None:
        replayed = {id(edge): edge for run in chosen[: covered.runs] for edge in run}
        here = {digest(edge) for edge in graph.all_edges()} & before if before else set()
        transitions.save(save, here.union(map(digest, replayed.values())))
    if as_json:
        fast_path = {"taken": through_fast_path.taken.total(), "there": through_fast_path.there.total()}
        shown = {**covered._asdict(), "share": covered.share, "raw_us": raw * 1e6, "fast_path": fast_path}
        click.echo(json.dumps(shown, indent=1))
    else:
        _show_coverage(covered, len(graph.edges), raw)
        taken, there = through_fast_path.taken.total(), through_fast_path.there.total()
        click.echo(f"fast path: {taken} of {there} transitions that it can take")
    if covered.interrupted or through_fast_path.interrupted:
        context.exit(130)


def _action(given: str) -> str:
    known = sorted({row.step for row in (*table.STEPS, *table.ENVIRONMENT)})
    found = names.find(given, known)
    if found is None:
        advice = names.advice(given, known, f"there are {', '.join(known)}")
        raise click.UsageError(f"there is no action {given:.200}; {advice}")
    return found


def _read(against: Path | None) -> frozenset[str]:
    try:
        return frozenset() if against is None else transitions.read(against)
    except ValueError as error:
        raise WrongInput(str(error)) from None


def _graph(system: Hardened, console: Console) -> Graph:
    """The state graph. A terminal shows its growth, so the user soon sees that the bounds are too large."""
    try:
        with console.status("the state graph") as status:
            return state_graph(system, lambda states: status.update(f"the state graph: {states} states so far"))
    except TooMany as error:
        raise WrongInput(f"these bounds are too large: {error}") from None
    except MemoryError:
        pass  # the graph is freed only when this block ends
    raise WrongInput("these bounds are too large for the memory of this process: take smaller ones")


def _wanted(graph: Graph, actions: tuple[str, ...], symmetry: bool, replayed: Wanted | None) -> Wanted | None:
    """The transitions that the options ask for; None for all.

    The result is called more than once for each transition, so it looks in a set that is made once.
    """
    if not actions and not symmetry and replayed is None:
        return None
    chosen = one_of_each_orbit(graph) if symmetry else None
    asked = {
        id(edge)
        for edge in graph.all_edges()
        if (not actions or edge.action.name in actions)
        and (chosen is None or chosen(edge))
        and not (replayed is not None and replayed(edge))
    }
    return lambda edge: id(edge) in asked


def _advance(bar: Iterator[int]) -> None:
    next(bar, None)


def _raw_operation(store: Target) -> float:
    """The median time (s) of one store operation, for comparison."""
    line, times = store.open(), []
    for _ in range(500):
        began = time.perf_counter()
        line.perform(Add("raw", "raw", 1))
        times.append(time.perf_counter() - began)
    line.close()
    return statistics.median(times)


def _show_coverage(covered: Coverage, states: int, raw: float) -> None:
    shown = Table("action", "transitions", "replayed", "share", title=None)
    for name in sorted(covered.there):
        there, taken = covered.there[name], covered.taken[name]
        shown.add_row(name, str(there), str(taken), f"{taken / there:.1%}")
    Console(width=None if sys.stdout.isatty() else 100).print(shown)
    end = " until it was interrupted" if covered.interrupted else ""
    click.echo(
        f"{covered.taken.total()} of {covered.there.total()} transitions ({covered.share:.1%}) of {states} states, "
        f"in {covered.runs} runs of {covered.steps} steps: no difference{end}"
    )
    if not covered.steps:
        return
    click.echo(
        f"{covered.seconds:.1f} s; a step: median {covered.median * 1e6:.0f} µs, "
        f"mean {covered.seconds / covered.steps * 1e6:.0f} µs; a raw store operation: {raw * 1e6:.0f} µs"
    )
