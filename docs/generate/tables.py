"""The tables of the reference, from the definitions that the code itself uses."""

import json
import re
from collections.abc import Iterable, Sequence

import click
from docs.generate.commands import inline, paragraphs
from docs.generate.docstrings import ROOT

from coxless.cli import _USES, main
from coxless.cli.run_command import run
from coxless.events import EVENTS
from coxless.launcher.placement.torchrun_flags import IGNORED, REFUSED
from coxless.metrics.catalogue import METRICS
from coxless.runtime import config
from coxless_model.pictures import scene
from coxless_model.registry.lookup import MODELS
from coxless_model.runs import configuration
from coxless_model.runs import files as traces
from coxless_traces.recordings import files as recordings


def events() -> str:
    return _table(("event", "meaning"), ((f"`{name}`", meaning) for name, meaning in EVENTS.items()))


def metrics() -> str:
    rows = (
        (f"`{each.name}{'_total' * (each.kind == 'counter')}`", each.kind, _code(each.labels), each.meaning)
        for each in METRICS
    )
    return _table(("name", "kind", "labels", "meaning"), rows)


def flag_variables() -> str:
    """The environment variables that stand for a flag of `coxless run`, each with the help of its flag."""
    settings = [*vars(config).values(), *config._TIMING_VARIABLES.values()]
    rows = []
    for option in run.params:
        name = f"COXLESS_{option.name}".upper()
        if isinstance(option, click.Option) and (name == option.envvar or name in settings):
            rows.append((f"`{name}`", f"`{option.opts[0]}`", inline(option.help or "")))
    return _table(("variable", "flag", "meaning"), sorted(rows, key=lambda row: row[0].strip("`")))


def exit_codes() -> str:
    """What the help of each command says about its exit codes."""
    blocks = []
    for name in (name for names in _USES.values() for name in names):
        command = main.get_command(click.Context(main), name)
        assert command is not None
        texts = [*paragraphs(command.help), *paragraphs(command.epilog)]
        if found := [re.sub(r"(?s)^[^`].*?(?=The exit code)", "", each) for each in texts if "xit code" in each]:
            blocks += [f"### `coxless {name}`", *found]
    return "\n\n".join(blocks)


def models() -> str:
    return _table(("model", "commands"), ((f"`{name}`", _code(each.commands)) for name, each in MODELS.items()))


def torchrun_flags() -> str:
    """The flags of torchrun that `coxless run` ignores or refuses, with the reason that it prints."""
    rows = (
        (f"`--{flag}`", f"{fate}: {inline(reason)}")
        for fate, flags in (("ignored", IGNORED), ("refused", REFUSED))
        for flag, reason in flags.items()
    )
    return _table(("flag", "here"), rows)


def schemas() -> str:
    """A link to each JSON Schema, with its title."""
    return "\n".join(
        f"- [{file.name}](schemas/{file.name}): {inline(json.loads(file.read_text(encoding='utf-8'))['title'])}"
        for file in sorted(ROOT.glob("docs/reference/schemas/*.json"))
    )


def sizes() -> str:
    """The largest inputs that the tools read."""
    rows = {
        "a folder of recordings": f"{recordings.MAX_BYTES >> 30} GiB uncompressed, {recordings.MAX_RANKS} ranks, "
        f"and lines of {recordings.MAX_LINE:,} characters",
        "a trace": f"{traces.MOST_BYTES >> 20} MiB, {configuration.MOST_RANKS} ranks, and {traces.MOST_DEPTH} levels "
        "of nesting. Reading it takes several times its size in memory.",
        "a trace for a picture, the explorer or `replay --processes`": f"{scene.MOST_RANKS} ranks",
    }
    return _table(("input", "at most"), rows.items())


def _code(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(row)} |" for row in (head, *rows)]
    return "\n".join([lines[0], "|" + "---|" * len(head), *lines[1:]])
