"""The commands that a command prints, so that they run as printed."""

import os
import re
import shlex
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import click

from coxless_model.checker.system import System
from coxless_model.pictures.scene import NotDrawable, refuse_undrawable
from coxless_model.registry.lookup import entry_of
from coxless_model.runs import itf
from coxless_model.runs.opening import named_traces


def command_line(words: Iterable[str]) -> str:
    """`coxless` with these arguments, for a shell."""
    return " ".join(map(quoted, ("coxless", *words)))


def quoted(word: str) -> str:
    """One word for a shell, without any character that a terminal would obey."""
    if word.isprintable():
        return shlex.quote(word)
    escaped = re.sub(rb"[^ -~]|['\\]", lambda found: b"\\%03o" % found[0][0], os.fsencode(word))
    return f"$'{escaped.decode()}'"


def argument(path: str) -> str:
    """A path that no command takes for an option."""
    return f"./{path}" if path.startswith("-") else path


def as_given(context: click.Context) -> str:
    """The running command with everything that was given."""
    words = [context.command.name or ""]
    for parameter in context.command.params:
        value = context.params.get(parameter.name or "")
        if isinstance(parameter, click.Argument):
            words += [str(value)]
        elif context.get_parameter_source(parameter.name or "") is click.core.ParameterSource.COMMANDLINE:
            if isinstance(parameter, click.Option) and parameter.is_flag:
                words.append(parameter.opts[0] if value else (parameter.secondary_opts or parameter.opts)[0])
            else:
                for each in value if isinstance(value, tuple) else (value,):
                    words += [parameter.opts[0], str(each)]
    return command_line(words)


def why_undrawable(system: System) -> str:
    """Why `picture` does not show its runs; empty if it does."""
    try:
        refuse_undrawable(system)
    except NotDrawable as error:
        return str(error)
    return ""


def is_explorable(system: System) -> bool:
    """Whether `explore` shows its runs."""
    return "explore" in entry_of(system).commands and not why_undrawable(system)


def next_commands(source: str, system: System, *, after: str = "", replay_options: Sequence[str] = ()) -> Iterator[str]:
    """A line for each command that opens a trace.

    Args:
        source: The path or the name of the trace.
        system: What it is a run of.
        after: The command that has just opened it.
        replay_options: What `replay` needs to show the failure.
    """
    if source not in named_traces() and os.path.exists(source) and not os.path.isfile(source):
        return  # a pipe can be read only once
    trace, drawable = argument(source), not why_undrawable(system)
    beside = Path(source).parent
    page = (beside if os.access(beside, os.W_OK) else Path()) / f"{itf.stem(Path(source)).replace(':', '-')}.html"
    for label, words, possible in (
        ("To draw:", ["picture", trace, "-o", str(page)], drawable),
        ("To replay:", ["replay", *replay_options, trace], "replay" in entry_of(system).commands),
        ("To explore:", ["explore", f"{trace}@0"], is_explorable(system)),
    ):
        if possible and words[0] != after:
            yield f"{label:12} {command_line(words)}"
