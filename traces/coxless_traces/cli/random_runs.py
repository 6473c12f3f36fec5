"""What `coxless fuzz` and `coxless hypothesis` share: which model runs, and whether the library runs beside it."""

import contextlib
from collections.abc import Callable, Mapping
from typing import Any

import click

from coxless_model.cli.bounds import FAULTS, spelled, system_asked_for
from coxless_model.cli.next_commands import command_line
from coxless_model.cli.values import Name
from coxless_model.spec.environment import Hardened
from coxless_traces.cli.options import opened
from coxless_traces.replay.targets import NAMES, Target

MODEL = "model"


def subject_options(command: Callable[..., Any], subjects: str = "[hardened|MUTANT]") -> Callable[..., Any]:
    for parameter in (
        click.option(
            "--address",
            metavar="ADDRESS",
            help="The address of a running TCPStore or etcd, which must be empty. Without it, a store is started.",
        ),
        click.option(
            "--target",
            "kind",
            type=Name("target", (MODEL, *NAMES)),
            default=MODEL,
            show_default=True,
            help="What runs: the model alone, or also the library, on this store.",
        ),
        click.argument("what", metavar=subjects, default="hardened"),
    ):
        command = parameter(command)
    return command


def subject(
    what: str, kind: str, options: dict[str, Any], sizes: Mapping[str, int], faults: Mapping[str, int]
) -> Hardened:
    """The system that the arguments ask for. `sizes` and `faults` are the defaults, except for a mutant."""
    what = spelled(what)
    if what == "hardened":
        options = options | {name: value for name, value in sizes.items() if options[name] is None}
        if all(options[fault] is None for fault in FAULTS):
            options |= faults
    system = system_asked_for(what, options)
    if not isinstance(system, Hardened):
        raise click.UsageError(f"{what} is small enough to be searched: {command_line(['check', what])}")
    if system.setting.missing and kind != MODEL:
        raise click.UsageError(f"the library is not the mutant {what}, so they differ at once: leave out --target")
    return system


def store_beside(kind: str, address: str | None) -> contextlib.AbstractContextManager[Target | None]:
    """Opens the store of the library; None if only the model runs."""
    if kind == MODEL and address is not None:
        raise click.UsageError("--address is for the targets tcp and etcd, not for model")
    return contextlib.nullcontext() if kind == MODEL else opened(kind, address)
