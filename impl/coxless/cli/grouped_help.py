"""Prints a command's help: `--help` has the common options on one screen, and `--help-all` has the rest too.

A command describes its help with a method `help_page(given)`. That gets the values on the command line by the names of
their parameters, and returns the fields of `Page` as a tuple, so the command's package need not import this one.
"""

import inspect
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

import click

_HELP, _HELP_ALL = click.Option(["-h", "--help"], is_flag=True), click.Option(["--help-all"], is_flag=True)
_METAVARS = {" INTEGER RANGE": " N", " INTEGER": " N", " FLOAT RANGE": " NUMBER"}
_RANGE = re.compile(r"  \[[\d.<=]*x[\d.<=>]*\]$|; [\d.<=]*x[\d.<=>]*(?=\]$)")
_LATER_SENTENCES = re.compile(r"(?<=\.) [^\s\[].*?(?=  \[|$)")
_COLUMN = 24


class Page(NamedTuple):
    """The help of a command for one of its uses, such as one model."""

    subject: str
    """The arguments that choose this page, such as a model's name."""
    short_text: str
    whole_text: str
    groups: Mapping[str, Sequence[str]]
    """By title, the flags of the options that apply."""
    common: Collection[str]
    """The flags that `--help` shows."""


def print_if_asked(
    context: click.Context, arguments: Sequence[str], page_for: Callable[[Mapping[str, str]], Sequence[object]] | None
) -> None:
    """Print the help of the context's command and exit, if the arguments ask for it. Without a page it is shown whole.

    click's own option would print its help before it has looked at the other arguments.
    """
    command = context.command
    probe = click.Command(command.name, params=[*command.params, _HELP, _HELP_ALL], add_help_option=False)
    try:
        parsed, _, asked = probe.make_parser(context).parse_args(list(arguments))
    except click.UsageError:
        return  # the command itself reports it
    if _HELP not in asked and _HELP_ALL not in asked:
        return
    flags = [each.opts[0] for each in command.params if isinstance(each, click.Option)]
    page = Page("", "", command.help or "", {"Options": flags}, flags)
    if page_for is not None:
        page = Page._make(page_for({name: value for name, value in parsed.items() if isinstance(value, str)}))
    click.echo(_formatted(context, page, whole=page_for is None or _HELP_ALL in asked))
    context.exit()


def _formatted(context: click.Context, page: Page, *, whole: bool) -> str:
    command, formatter = context.command, context.make_formatter()
    options = {flag: each for each in command.params for flag in each.opts}
    command.format_usage(context, formatter)
    with formatter.indentation():
        formatter.write_paragraph()
        formatter.write_text(inspect.cleandoc(page.whole_text if whole else page.short_text))
    for title, group in page.groups.items():
        shown = [flag for flag in group if whole or flag in page.common]
        if rows := [_row(*record, whole) for flag in shown if (record := options[flag].get_help_record(context))]:
            with formatter.section(title):
                formatter.write_dl([(names.ljust(_COLUMN), text) for names, text in rows], col_max=_COLUMN)
    if whole:
        command.format_epilog(context, formatter)
    else:
        flags = [flag for group in page.groups.values() for flag in group]
        more = "the details" if {*flags} <= {*page.common} else f"all {len(flags)} options, and the details"
        advised = " ".join(filter(None, (context.command_path, page.subject, "--help-all")))
        formatter.write(f"\nFor {more}:\n  {advised}")
    return formatter.getvalue().rstrip()


def _row(names: str, text: str, whole: bool) -> tuple[str, str]:
    """Shorten click's row: its range is left to the error message, and `--help` has only the first sentence."""
    for usual, short in _METAVARS.items():
        names = names.replace(usual, short)
    text = _RANGE.sub("", text)
    return names, text if whole else _LATER_SENTENCES.sub("", text, count=1)
