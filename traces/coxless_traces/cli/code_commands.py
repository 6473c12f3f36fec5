"""Implements `coxless hypothesis --code`, and `coxless replay` for the traces that it saves."""

import math
import random
from collections.abc import Callable, Iterator
from typing import Any

import click

from coxless_model.cli.next_commands import argument, command_line
from coxless_model.cli.trace_files import WrongInput
from coxless_model.runs.code_trace import CALLS, FAULTS, CodeTrace
from coxless_model.runs.files import printable
from coxless_traces.conformance.targets import Target, Torch
from coxless_traces.simulation.own_code.program import UncheckableCodeError

FLAGS = {"store_in_rank_0": "--store-in-rank-0", "drops_late_ranks": "--drops-late-ranks"}
_BOUNDS = ("ranks", "crashes", "restarts", "iterations", "max_delay", "max_examples", *FLAGS)
_SECONDS = 60.0
"""The default time limit (s) of a search, used if neither --seconds nor --max-examples is given."""


def _refuse_other_options(context: click.Context, *taken: str) -> None:
    for each in context.command.params:
        given = context.get_parameter_source(each.name or "") is click.core.ParameterSource.COMMANDLINE
        if given and each.name not in taken:
            what = each.opts[0] if isinstance(each, click.Option) else context.params[each.name or ""]
            raise click.UsageError(f"{what} does not apply to your own code: leave it out")


def only_with_code(context: click.Context, option: click.Parameter, value: bool) -> bool:
    """Refuse a flag if --code, which is an eager option, is not given."""
    if value and context.params.get("code") is None:
        raise click.UsageError(f"{option.opts[0]} is for --code: add that, or leave it out")
    return value


def search(context: click.Context) -> int:
    """Run `coxless hypothesis --code`, and return the exit code."""
    _refuse_other_options(context, *_BOUNDS, "code", "seconds", "seed", "output", "verbose")
    options = context.params
    from coxless_traces.simulation.own_code import search  # it imports torch

    bounds: dict[str, Any] = dict(search.check_code.__kwdefaults__ or {})
    bounds |= {name: options[name] for name in _BOUNDS if options[name] is not None}
    seed = random.randrange(1_000_000) if options["seed"] is None else options["seed"]
    seconds = options["seconds"] or (math.inf if options["max_examples"] else _SECONDS)
    bounds |= {"seed": seed, "output": options["output"], "max_seconds": seconds}
    faults = "--crashes {crashes} --restarts {restarts} --max-delay {max_delay:g}".format(**bounds)
    faults += "".join(f" {flag}" for name, flag in FLAGS.items() if bounds[name])
    size = "--ranks {ranks} --iterations {iterations}".format(**bounds)
    click.echo(printable(f"Checking {options['code']} with {size} {faults} --seed {seed}\n"))
    try:
        click.echo(printable(search.check_code(options["code"], **bounds)))
    except search.CodeFailure as failure:
        click.echo(printable(str(failure)))
        return 1
    except (UncheckableCodeError, ValueError) as error:
        raise WrongInput(str(error)) from None
    except KeyboardInterrupt:
        click.echo("interrupted", err=True)
        return 130
    if not bounds["crashes"]:
        click.echo("No rank has crashed. To try that, add --crashes 1 --restarts 1")
    return 0


def replay(context: click.Context, trace: CodeTrace, open_store: Callable[[], Target]) -> int:
    """Run `coxless replay` on a trace of a user's own code, and return the exit code.

    The trace's store calls are repeated on a real TCPStore. Code runs only if --code names it, never from the trace.
    """
    _refuse_other_options(context, "files", "code_to_run", "kind", "address", "quiet")
    from coxless_traces.simulation.own_code import replay, search

    code, quiet, saved = context.params["code_to_run"], context.params["quiet"], trace
    try:
        if code is not None:
            trace = search.under_the_faults_of(trace, code)
        store = open_store()
        if not isinstance(store, Torch) or store.name != "tcp":
            raise WrongInput(f"this trace is of a TCPStore, not of {store.name}: leave out --target")
        try:
            difference = replay.first_difference(trace, store.store)
        finally:
            store.clear()
    except (UncheckableCodeError, ValueError) as error:
        raise WrongInput(str(error)) from None
    if trace.broken:
        click.echo("\n".join(list(trace.lines())[-1 if quiet else 0 :]).lstrip("\n"))
    else:
        click.echo(printable(f"{code} violates no built-in property in this one run, which does not show a repair."))
    for line in _moved_faults(saved, trace):
        click.echo(printable(line))
    click.echo(printable(difference or "A real TCPStore has given the same reply to each call."))
    click.echo("The exit code is about those replies only. In CI, use `coxless hypothesis --code` or `check_code`.")
    if code is None:
        click.echo("No code was run. To run it under the same faults, add --code FILE.py:FUNCTION")
    else:
        click.echo(f"To search again: {_search_command(saved, code)}")
    return int(difference is not None)


def _moved_faults(saved: CodeTrace, new: CodeTrace) -> Iterator[str]:
    """Say where the faults have struck in both runs, if their store calls differ."""
    calls = ([(each.rank, each.said) for each in run.events if each.kind in CALLS] for run in (saved, new))
    if all(then == now for then, now in zip(*calls, strict=False)):
        return
    yield "The code has made other store calls than the trace has recorded."
    if saved.faults:
        yield "A fault strikes after a number of calls, so it may have missed its place:"
        for label, run in (("in the trace", saved), ("now", new)):
            yield f"  {label + ':':13} {'; '.join(_faults(run)) or 'no fault has struck'}"


def _faults(run: CodeTrace) -> Iterator[str]:
    """Each fault with its line and the rank's previous call: after an edit, the same line may be another call."""
    previous: dict[int, str] = {}
    for each in run.events:
        if each.kind in CALLS:
            previous[each.rank] = f", after {each.said}"
        elif each.kind in FAULTS:
            yield f"rank {each.rank} {each.what}, at {each.where}{previous.get(each.rank, '')}"


def _search_command(trace: CodeTrace, code: str) -> str:
    """The command that searches `code` within bounds that admit the faults of the trace."""
    crashes = max(trace.restarts, sum(each.kind == "crash" for each in trace.faults))
    bounds = f"--ranks {trace.ranks} --iterations {trace.iterations} --crashes {crashes} --restarts {trace.restarts}"
    held = -(-sum(each.milliseconds for each in trace.faults if each.kind != "crash") // 1000)
    longer = ["--max-delay", str(held)] * (held > 60)  # the default
    flags = [flag for name, flag in FLAGS.items() if getattr(trace, name)]
    return command_line(["hypothesis", "--code", argument(code), *bounds.split(), *longer, *flags])
