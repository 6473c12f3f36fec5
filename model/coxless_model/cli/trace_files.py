"""How the commands open a trace, and how they save a counterexample as one."""

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from coxless_model.cli.bounds import subject_for
from coxless_model.cli.next_commands import command_line, next_commands, quoted, why_undrawable
from coxless_model.cli.progress import of_states, progress
from coxless_model.registry.lookup import MODELS, Subject, subject_named
from coxless_model.runs import files, itf, names
from coxless_model.runs.mutant_runs import as_file, check_mutant
from coxless_model.runs.opening import Opened, name_in_corpus, open_trace


class WrongInput(click.ClickException):
    """A file, store or process cannot be used. The exit code is 2, not 1: nothing was found to differ."""

    exit_code = 2

    def __init__(self, message: str) -> None:
        super().__init__(files.printable(message))


def mutant_trace(subject: Subject) -> Opened:
    """A shortest counterexample of a mutant, which is searched now. Raises WrongInput for any other subject."""
    model = subject.model
    if (mutant := subject.mutant) is None:
        kind = next(iter(model.fault_kinds()), None)
        words = ["trace", model.name, "--kind", kind] if kind else ["check", subject.name]
        raise WrongInput(f"{subject.name} is a model, not a trace. To look for one: {command_line(words)}")
    with progress() as show:
        found = check_mutant(mutant, on_progress=of_states(show))
    if found.trace is None:
        raise WrongInput(f"{subject.name} has no failing run: {command_line(['check', subject.name])} shows that")
    return Opened(subject.name, as_file(found), mutant.system, found.trace)


def _names_a_model(given: str) -> bool:
    if os.path.isfile(given) or name_in_corpus(given):
        return False
    try:
        return bool(names.find(given.partition(":")[0], MODELS) or subject_named(given))
    except ValueError:
        return False


def opened_trace(given: str, command: str = "replay") -> Opened:
    """The trace of this path or name, or of the mutant of this name. Raises WrongInput or a usage error."""
    if _names_a_model(given):
        return mutant_trace(subject_for(command, given))
    try:
        return open_trace(given)
    except itf.CorruptTrace as error:
        raise WrongInput(str(error)) from None


def opened_to_show(given: str) -> Opened:
    """The same, for `picture` and `explore`, which do not show every system."""
    trace = opened_trace(given, "picture")
    if why := why_undrawable(trace.system):
        raise WrongInput("\n".join((f"{trace.source}: {why}", *next_commands(trace.source, trace.system))))
    return trace


def output_option(command: Callable[..., Any]) -> Callable[..., Any]:
    """Where a command saves its traces."""
    return click.option(
        "--output",
        "-o",
        type=click.Path(path_type=Path),
        default=Path(),
        callback=_writable,
        help="Where to save a trace: a folder, or a file that ends in .json.  [default: .]",
    )(command)


def names_a_file(output: Path) -> bool:
    return output.suffix.lower() == ".json" and not os.path.isdir(output)


def _writable(context: click.Context, option: click.Parameter, output: Path) -> Path:
    """Refuse before the search what would fail after it. A search in a read-only folder needs no option."""
    if context.get_parameter_source("output") is click.core.ParameterSource.COMMANDLINE:
        if output.suffix.lower() in (".svg", ".html", ".mmd", ".png") and not os.path.isdir(output):
            raise click.BadParameter(f"{str(output)!r} names a picture: save a .json, and run `coxless picture` on it.")
        folder = (output.parent if names_a_file(output) else output).absolute()
        existing = next(each for each in (folder, *folder.parents) if os.path.lexists(each))
        if not os.path.isdir(existing) or not os.access(existing, os.W_OK | os.X_OK):
            raise click.BadParameter(f"{str(existing)!r} is no folder that can be written to: name another one.")
    return output


def save_counterexamples(output: Path, name: str, traces: Mapping[str, itf.TraceFile]) -> dict[str, Path]:
    """Write the traces as --output says. One that cannot be written is left out with a warning: the verdict stands.

    Args:
        output: The value of --output.
        name: How the names of the files begin in a folder.
        traces: By what tells their files apart; "" for the only one that there can be.
    """
    saved: dict[str, Path] = {}
    for key, trace in traces.items():
        if not names_a_file(output):
            path = output / f"{name}{key and '-'}{key}{itf.SUFFIX}"
        else:
            path = output.with_name(f"{itf.stem(output)}-{key}{itf.SUFFIX}") if saved else output
        try:
            itf.write(path, trace)
            saved[key] = path
        except OSError as error:
            click.echo(f"Warning: {quoted(str(path))} cannot be written ({error.strerror}): give --output", err=True)
    return saved


def about_saved(path: Path, trace: itf.TraceFile, replay_options: Sequence[str] = ()) -> Iterator[str]:
    """Where a trace is, and how to go on with it."""
    yield f"{'Trace:':12} {quoted(str(path))}"
    yield from next_commands(str(path), trace.system, replay_options=replay_options)
