"""`coxless hypothesis`: the Hypothesis state machine, on the model or with the library in lockstep."""

import random
from functools import partial
from pathlib import Path
from typing import Any

import click
from hypothesis import settings

from coxless.errors import StoreUnreachableError
from coxless_model import hypothesis_machine
from coxless_model.cli.bounds import bounds
from coxless_model.cli.scope import bounds_in_words
from coxless_model.cli.trace_files import WrongInput
from coxless_model.testing.counterexamples import CounterexampleError
from coxless_model.testing.reach import nothing_yet
from coxless_traces.cli.random_runs import MODEL, store_beside, subject, subject_options
from coxless_traces.fuzz.run import new_run

SIZES = {"ranks": 3, "iterations": 3}


@click.command()
@subject_options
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
    once. A mutant has its own bounds.

    Exit code: 0 no run failed, 1 one did, 2 wrong usage, or the store does not answer, 130 Ctrl-C.
    """
    opening = store_beside(kind, address)
    system = subject(what, kind, options, SIZES, hypothesis_machine.EVERY_FAULT)
    seed = random.randrange(1_000_000) if options["seed"] is None else options["seed"]
    usual = 1000 if system.setting.missing else 25
    profile = settings(hypothesis_machine.CI, max_examples=options["max_examples"] or usual)
    click.echo(f"{system.name}{'' if kind == MODEL else f', with the library on the store {kind}'}; seed {seed}")
    click.echo("\n".join(bounds_in_words(system)))
    reach = nothing_yet(system)
    code, verdict = 0, "no run failed, which proves nothing: `coxless check` searches all states within smaller bounds"
    try:
        with opening as store:
            begin = partial(new_run, system, store)
            hypothesis_machine.check(system, profile, output, seed=seed, new_run=begin, reach=reach)
    except CounterexampleError as error:
        code, verdict = 1, str(error)
    except KeyboardInterrupt:
        code, verdict = 130, "interrupted"
    except StoreUnreachableError as error:
        raise WrongInput(str(error)) from None
    click.echo(f"\n{reach}\n\n{verdict}")
    context.exit(code)
