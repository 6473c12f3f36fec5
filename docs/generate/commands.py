"""The help of each command as Markdown."""

import inspect
import re
import textwrap
from collections.abc import Iterator

import click

from coxless.cli import _USES, main


def commands() -> str:
    """An index, and a section for each command, in the order of `coxless --help`."""
    root = click.Context(main, info_name="coxless")
    index = [f"- {use}: {', '.join(f'[{name}](#coxless-{name})' for name in names)}" for use, names in _USES.items()]
    sections = [block for names in _USES.values() for name in names for block in _section(root, name)]
    return "\n\n".join(["\n".join(index), *sections])


def _section(root: click.Context, name: str) -> Iterator[str]:
    command = main.get_command(root, name)
    assert command is not None
    context = click.Context(command, root, name, **command.context_settings)
    yield f"## coxless {name}"
    yield f"```text\ncoxless {name} {' '.join(command.collect_usage_pieces(context))}\n```"
    yield from paragraphs(command.help)
    records = filter(None, (each.get_help_record(context) for each in command.params))
    if rows := [(f"`{flags}`", inline(meaning)) for flags, meaning in records if meaning]:
        lines = (" | ".join(cell.replace("|", r"\|") for cell in row) for row in rows)
        yield "| option | meaning |\n|---|---|\n" + "\n".join(f"| {line} |" for line in lines)
    yield from paragraphs(command.epilog)


def paragraphs(text: str | None) -> Iterator[str]:
    for paragraph in filter(None, inspect.cleandoc(text or "").split("\n\n")):
        if paragraph.startswith("\b"):  # click's mark for lines that are not wrapped
            yield "```text" + paragraph.removeprefix("\b") + "\n```"
        else:
            yield textwrap.fill(inline(paragraph), 110, break_on_hyphens=False, break_long_words=False)


def inline(text: str) -> str:
    """Plain text as one line of Markdown, with its flags as code."""
    parts = " ".join(text.split()).split("`")
    parts[::2] = (re.sub(r"--\w[\w-]*", r"`\g<0>`", re.sub(r"\*|<(?=\w)", r"\\\g<0>", part)) for part in parts[::2])
    return "`".join(parts)
