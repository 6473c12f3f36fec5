"""`coxless hypothesis`: the Hypothesis state machine, on the model or with the library in lockstep."""

import random
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import click
from hypothesis import settings

from coxless.errors import StoreUnreachableError
from coxless_model import hypothesis_machine
from coxless_model.cli.bounds import FAULTS, bounds, spelled, system_asked_for
from coxless_model.cli.scope import bounds_in_words
from coxless_model.cli.trace_files import WrongInput
from coxless_model.savepoints.failover.system import PROTOCOL as FAILOVER
from coxless_model.savepoints.failover.system import Failover
from coxless_model.savepoints.mirrors.system import PROTOCOL as MIRRORS
from coxless_model.savepoints.mirrors.system import Mirrors
from coxless_model.savepoints.system import PROTOCOL as SAVEPOINTS
from coxless_model.savepoints.system import Savepoints
from coxless_model.spec.environment import Hardened
from coxless_model.testing.counterexamples import CounterexampleError
from coxless_model.testing.reach import nothing_yet
from coxless_model.testing.run import Run
from coxless_traces.cli.options import with_crew
from coxless_traces.cli.random_runs import MODEL, store_beside, subject, subject_options
from coxless_traces.fuzz.run import new_run
from coxless_traces.replay.targets import Target
from coxless_traces.training.savepoints.lockstep import Voter
from coxless_traces.training.savepoints.runs import LockstepRun

SIZES = {"ranks": 3, "iterations": 3}
OF_JOBS = {
    SAVEPOINTS: ({"ranks": 3, "iterations": 8}, {"crashes": 10, "failed_votes": 3, "store_losses": 3, "stalls": 3}),
    FAILOVER: (
        {"ranks": 3, "iterations": 12},
        {"crashes": 1, "hangs": 2, "link_faults": 3, "leaves": 1, "restarts": 2},
    ),
    MIRRORS: (
        {"ranks": 3, "iterations": 4},
        {
            "crashes": 2,
            "restarts": 3,
            "suspicions": 1,
            "hangs": 1,
            "failed_votes": 2,
            "lost_replies": 1,
            "leaves": 3,
            "stalls": 2,
        },
    ),
}
"""Sizes and faults. So many, because a random run spends several before its first commit."""


@click.command()
@partial(subject_options, subjects="[hardened|savepoints|mirrors|failover|MUTANT]")
@click.option(
    "--max-examples",
    type=click.IntRange(1),
    help="How many examples Hypothesis tries. Each has several runs.  [default: 25; 1000 for a mutant]",
)
@click.option("--seed", type=click.IntRange(0), help="Makes the same examples again.  [default: a new one]")
@click.option(
    "--output",
    "-o",
    type=click.Path(path_type=Path, file_okay=False),
    default=Path(),
    help="The folder for the trace of a failure.  [default: .]",
)
@bounds
@click.pass_context
def hypothesis(
    context: click.Context, /, what: str, kind: str, address: str | None, output: Path, **options: Any
) -> None:
    """Run the Hypothesis state machine, and print what its runs have reached.

    Every property is checked after each step. With a store as the target, the library takes each step as well, and has
    to do what the model does. A run that fails is shrunk, and saved as a trace.

    Unless you say otherwise, there are 3 ranks and 3 iterations, and each fault that the protocol tolerates may happen
    once. A mutant has its own bounds. `savepoints`, `mirrors`, `failover` and their mutants have longer runs, with more
    faults.

    Exit code: 0 no run failed, 1 one did, 2 wrong usage, or the store does not answer, 130 Ctrl-C.
    """
    opening = store_beside(kind, address)
    system = _subject(what, kind, options)
    seed = random.randrange(1_000_000) if options["seed"] is None else options["seed"]
    usual = 1000 if (system.setting.missing if isinstance(system, Hardened) else system.missing) else 25
    profile = settings(hypothesis_machine.CI, max_examples=options["max_examples"] or usual)
    click.echo(f"{system.name}{'' if kind == MODEL else f', with the library on the store {kind}'}; seed {seed}")
    click.echo("\n".join(bounds_in_words(system)))
    reach = nothing_yet(system)
    code, verdict = 0, "no run failed, which proves nothing: `coxless check` searches all states within smaller bounds"
    try:
        with opening as store, ExitStack() as stack:
            begin = _new_runs(system, store, stack)
            hypothesis_machine.check(system, profile, output, seed=seed, new_run=begin, reach=reach)
    except CounterexampleError as error:
        code, verdict = 1, str(error)
    except KeyboardInterrupt:
        code, verdict = 130, "interrupted"
    except StoreUnreachableError as error:
        raise WrongInput(str(error)) from None
    click.echo(f"\n{reach}\n\n{verdict}")
    context.exit(code)


def _subject(what: str, kind: str, options: dict[str, Any]) -> Hardened | Savepoints | Mirrors | Failover:
    if (protocol := spelled(what).partition(":")[0]) not in OF_JOBS:
        return subject(what, kind, options, SIZES, hypothesis_machine.EVERY_FAULT)
    sizes, faults = OF_JOBS[protocol]
    usual = sizes | (faults if all(options[fault] is None for fault in FAULTS) else {})
    system = system_asked_for(what, options | {name: value for name, value in usual.items() if options[name] is None})
    assert isinstance(system, Savepoints | Mirrors | Failover)
    if system.missing and kind != MODEL:
        raise click.UsageError(f"the library is not the mutant {what}, so they differ: leave out --target")
    return system


def _new_runs(
    system: Hardened | Savepoints | Mirrors | Failover, store: Target | None, stack: ExitStack
) -> Callable[[], Run]:
    if isinstance(system, Hardened):
        return partial(new_run, system, store)
    if store is None:
        return partial(Run, system)
    if isinstance(system, Mirrors | Failover):
        return partial(LockstepRun, system, with_crew(store))
    return partial(LockstepRun, system, stack.enter_context(Voter(with_crew(store))))
