"""The options of the commands that replay on a store, and their error messages about a store that they cannot use."""

import contextlib
from collections.abc import Iterator
from typing import Any

import click

from coxless.errors import CoxlessError
from coxless_model.cli.trace_files import WrongInput
from coxless_model.cli.values import Name
from coxless_traces.replay.targets import NAMES, Target, Torch, target

TARGETS = Name("target", NAMES)
SHARED = ("tcp", "etcd")
"""The targets that have an address."""


def target_options(command: Any) -> Any:
    for option in (
        click.option(
            "--address",
            metavar="ADDRESS",
            help="The address of a running TCPStore or etcd, which must be empty. Without it, a store is started.",
        ),
        click.option(
            "--target", "kind", type=TARGETS, default="tcp", show_default=True, help="The store to replay on."
        ),
    ):
        command = option(command)
    return command


def with_crew(store: Target) -> Torch:
    """The target, for a replay that joins a crew on it. Raises WrongInput if it cannot carry one."""
    if not isinstance(store, Torch):
        raise WrongInput(f"savepoints are committed by a crew, which cannot run on {store.name}: use --target tcp")
    return store


@contextlib.contextmanager
def opened(kind: str, address: str | None) -> Iterator[Target]:
    """Open the target. Raises WrongInput if it cannot be used."""
    if address is not None and kind not in SHARED:
        raise click.UsageError(f"--address is for the targets tcp and etcd, not for {kind}")
    with contextlib.ExitStack() as stack:
        try:
            store = stack.enter_context(target(kind, address))
        except (CoxlessError, ValueError) as error:
            raise WrongInput(str(error)) from None
        yield store
