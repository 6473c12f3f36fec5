"""What `coxless fuzz` and `coxless hypothesis` share: which model runs, and whether the library runs beside it."""

import contextlib
import random
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import click

from coxless.errors import StoreUnreachableError
from coxless_model.cli.bounds import bounds, bounds_given, job_bounds, subject_for, system_for
from coxless_model.cli.help_pages import Page, chosen, model_page
from coxless_model.cli.next_commands import command_line
from coxless_model.cli.scope import bounds_in_words
from coxless_model.cli.trace_files import WrongInput, output_option
from coxless_model.cli.values import Name
from coxless_model.spec.environment import Hardened
from coxless_model.spec.naive import Naive
from coxless_model.testing.drawn_jobs import MOST_ITERATIONS, MOST_OF_A_KIND, MOST_RANKS
from coxless_model.testing.run import Run
from coxless_traces.cli.options import in_lockstep, opened
from coxless_traces.conformance.drivers import DRIVERS, NewRun
from coxless_traces.conformance.targets import NAMES, Target

MODEL = "model"
_DRAWN = (
    f"bounds: drawn for each run: 1 to {MOST_RANKS} ranks, any min_ranks, 1 to {MOST_ITERATIONS} iterations",
    f"faults: each kind once, or a few kinds up to {MOST_OF_A_KIND} times",
)


def random_options(command: Callable[..., Any]) -> Callable[..., Any]:
    for parameter in (
        job_bounds,
        bounds,
        output_option,
        click.option("--verbose", is_flag=True, help="Also print which rare situations the runs have met."),
        click.option("--seed", type=click.IntRange(0), help="The same seed gives the same runs.  [default: a new one]"),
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
            help="Test the model alone, or also the library on this kind of store.",
        ),
    ):
        command = parameter(command)
    return command


def random_page(command: click.Command, given: Mapping[str, str], more: str = "") -> Page:
    """Return the help of either command for the chosen model. `more` has further flags for its first group."""
    subject = chosen(command, given)
    driver = DRIVERS.get(subject.name) if subject else None
    groups = {
        "The search": f"--seconds --max-examples --seed {more}",
        "The library in lockstep": "" if driver is None else "--target --address" if driver.uses_store else "--target",
        "Output": "--output --verbose",
    }
    return model_page(command, given, groups, "--seconds --max-examples --seed --target --code")


class RandomRuns:
    """What the arguments of one of the two commands ask for. Raises a usage error."""

    def __init__(self, command: str, what: str, options: dict[str, Any]) -> None:
        self._command, self.subject = command, subject_for(command, what)
        given = bounds_given(self.subject.model, options)
        of_a_crew = command == "hypothesis" and options["kind"] != MODEL and self.subject.name == "hardened"
        self.draws_jobs = of_a_crew and not (given.sizes or given.faults)
        """Whether `coxless hypothesis` runs the crew, and the user has left its bounds open."""
        if self.draws_jobs:
            options = {**options, "iterations": MOST_ITERATIONS}
        self.system = system_for(command, self.subject, options)
        self.store: Target | None = None
        """Open during `begun`, if the library runs."""
        self.seed: int = random.randrange(1_000_000) if options["seed"] is None else options["seed"]
        self._kind, self._address = options["kind"], options["address"]
        self.in_lockstep: bool = self._kind != MODEL
        name = self.subject.name
        if self.in_lockstep and self.subject.guard:
            raise click.UsageError(f"the library is not the mutant {name}, so they differ at once: leave out --target")
        if self.in_lockstep and name not in DRIVERS:
            raise click.UsageError(f"the library runs beside {', '.join(DRIVERS)}, and not {name}: leave out --target")
        if self._address is not None and not self.in_lockstep:
            raise click.UsageError("--address is for the targets tcp and etcd, not for model")
        if self._address is not None and not DRIVERS[name].uses_store:
            raise click.UsageError(f"{name} uses no store: leave out --address")

    @contextlib.contextmanager
    def begun(self, *, err: bool = False) -> Iterator[NewRun]:
        """Open the store, if there is one, and print what runs. Raises WrongInput if the store does not answer."""
        with contextlib.ExitStack() as stack:
            new_run: NewRun = partial(Run, self.system)
            beside = ""
            try:
                if self.in_lockstep:
                    new_run = stack.enter_context(in_lockstep(self.system, partial(self._open, stack)))
                    beside = f", with {DRIVERS[self.subject.name].about.format(self._kind)}"
                scope = _DRAWN if self.draws_jobs else bounds_in_words(self.system)
                click.echo("\n".join((f"{self.system.name}{beside}; seed {self.seed}", *scope)), err=err)
                yield new_run
            except StoreUnreachableError as error:
                raise WrongInput(str(error)) from None

    def _open(self, stack: contextlib.ExitStack) -> Target:
        self.store = stack.enter_context(opened(self._kind, self._address))
        return self.store

    @property
    def has_events(self) -> bool:
        """Whether `ProtocolMachine` runs too, which finds hangs."""
        return self._command == "hypothesis" and isinstance(self.system, Hardened | Naive)

    @property
    def only_hangs(self) -> bool:
        """Whether it is a mutant that breaks a liveness property, which no random walk shows."""
        goals = {each.id for each in self.system.goals} - {each.id for each in self.system.invariants}
        return (mutant := self.subject.mutant) is not None and (mutant.liveness or mutant.killed_by in goals)

    def nothing_found(self, limit: float | None = None) -> str:
        """The last lines of a search in which no run has failed. `limit` is the time limit (s), if that ended it."""
        check, mutant = command_line(["check", self.subject.name]), self.subject.mutant
        ended = "has ended" if limit is None else f"came to the limit of {limit:g} s"
        passed = f"The search {ended}, and no run failed."
        if mutant and self.only_hangs and not self.has_events:
            return f"{passed}\nThis mutant hangs ({mutant.killed_by}), which only `{check}` finds."
        return f"{passed} That is no proof.\nTo search all states within smaller bounds, run `{check}`."
