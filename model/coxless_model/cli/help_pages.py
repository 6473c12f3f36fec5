"""Which options and paragraphs the help of a command has for the chosen model. `coxless.cli.grouped_help` prints it."""

import inspect
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

import click

from coxless_model.cli.bounds import FAULTS, SIZES, flag, subject_for, system_for
from coxless_model.registry.lookup import MODELS, Subject
from coxless_model.runs.names import find

_FIRST_FAULTS = 4
"""How many of a model's faults `--help` shows."""
_IMPORT_TORCH = {"training": ("ranks", "iterations", "crashes", "restarts", "suspicions", "failed_votes")}
"""The bounds of the models that the help must not build to try them."""
_TOPIC = re.compile(r"`([\w-]+)`")


class Page(NamedTuple):
    """The help of a command for one model. The fields are those of `coxless.cli.grouped_help.Page`."""

    subject: str
    short_text: str
    whole_text: str
    groups: Mapping[str, Sequence[str]]
    common: Collection[str]


class PagedCommand(click.Command):
    """A command whose help depends on its arguments: `@click.command(cls=PagedCommand, page=function)`."""

    def __init__(self, *args: Any, page: Callable[[click.Command, Mapping[str, str]], Page], **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._page = page

    def help_page(self, given: Mapping[str, str]) -> Page:
        """Return the help for the values on a command line, which are given by the names of their parameters."""
        return self._page(self, given)


def chosen(command: click.Command, given: Mapping[str, str]) -> Subject | None:
    """Return the model or mutant on the command line, or the default one. None for anything else, such as a trace."""
    what = given.get("what", "hardened")
    model, _, guard = what.partition(":")
    try:
        if find(model, _IMPORT_TORCH):
            return subject_for(command.name or "", model)._replace(guard=guard)
        return subject_for(command.name or "", what)
    except click.UsageError:
        return None


def texts(command: click.Command, topic: str) -> tuple[str, str]:
    """Return the command's description for `--help` and for `--help-all`.

    A paragraph that begins with a model or a flag in backquotes is about that topic, and is left out for any other. Of
    the general paragraphs, `--help` has the first, the one that names the models, and the exit codes.
    """
    short, whole = [], list[str]()
    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        about = found[1] if (found := _TOPIC.match(paragraph)) and (found[1] in MODELS or found[1][0] == "-") else ""
        if not whole or (about == topic if about else paragraph.startswith(("MODEL is", "TRACE is", "Exit code"))):
            short.append(paragraph)
        if about in ("", topic):
            whole.append(paragraph)
    return "\n\n".join(short), "\n\n".join(whole)


def model_page(
    command: click.Command,
    given: Mapping[str, str],
    groups: Mapping[str, str],
    common: str,
    refused: Collection[str] = (),
) -> Page:
    """Return the help for the chosen model: the command's own groups, and then the bounds that this model takes.

    Args:
        command: It has an argument `what`.
        given: The values on the command line.
        groups: By title, the flags of the command's own options, separated by spaces.
        common: Those of them that `--help` shows.
        refused: Bounds that the model has, but this command does not take.
    """
    own = {title: flags.split() for title, flags in groups.items()}
    if (subject := chosen(command, given)) is None:
        return Page("", *texts(command, ""), own, common.split())
    offered = {each.name for each in command.params} - {*refused}

    def taken(*bounds: str) -> list[str]:
        words = dict.fromkeys(map(subject.model.term, bounds))
        return [flag(word) for word in words if word in offered and _takes(command, subject, word)]

    sizes, faults = taken(*SIZES, "beyond"), taken(*FAULTS)
    own |= {f"Size of {subject.name}": sizes, f"Faults of {subject.name} (naming one rules out the others)": faults}
    own["Output"] = own.pop("Output", [])  # last
    shown = (*common.split(), *sizes[:2], *faults[:_FIRST_FAULTS])
    return Page(subject.name if "what" in given else "", *texts(command, subject.model.name), own, shown)


def _takes(command: click.Command, subject: Subject, bound: str) -> bool:
    """Whether the model accepts the bound. It is tried, so that no list can get out of date."""
    if subject.model.name in _IMPORT_TORCH:
        return bound in _IMPORT_TORCH[subject.model.name]
    try:
        system_for(command.name or "", subject, {bound: 2})
    except click.UsageError:
        return False
    return True
