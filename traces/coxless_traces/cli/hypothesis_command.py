"""`coxless hypothesis`: the two Hypothesis state machines, on the model or with the library in lockstep."""

import math
from collections.abc import Mapping
from functools import partial
from typing import Any

import click
from hypothesis import settings
from hypothesis import strategies as st

from coxless_model import hypothesis_machine
from coxless_model.cli.bounds import model_argument, seconds_option
from coxless_model.cli.help_pages import Page, PagedCommand, texts
from coxless_model.cli.next_commands import quoted
from coxless_model.cli.progress import progress
from coxless_model.cli.values import Real
from coxless_model.moves.moving import Moving
from coxless_model.testing.counterexamples import CounterexampleError
from coxless_model.testing.drawn_jobs import jobs
from coxless_model.testing.event_search import search_events
from coxless_model.testing.rare_runs import follow_rare_runs
from coxless_model.testing.reach import nothing_yet, report
from coxless_model.testing.run import Failure
from coxless_traces.cli import code_commands, training_scripts
from coxless_traces.cli.random_runs import MODEL, RandomRuns, random_options, random_page

_OF_A_MUTANT, _OF_A_CREW = 1000, 25
_EVENTS_OF_A_MUTANT = 5000
"""A hang can take over 1000 examples to find. The search ends at the first failure."""
_OTHER_SEEDS = 1 << 32
_BEFORE_EVENTS = 0.75
"""The share of a time limit after which `ProtocolMachine` begins."""


def _page(command: click.Command, given: Mapping[str, str]) -> Page:
    search, output = {"The search": ["--seconds", "--max-examples", "--seed"]}, {"Output": ["--output", "--verbose"]}
    if "code" in given:
        own = [
            "--code",
            "--ranks",
            "--iterations",
            "--crashes",
            "--restarts",
            "--max-delay",
            *code_commands.FLAGS.values(),
        ]
        groups = {"Your code and its faults": own, **search, **output}
        return Page(f"--code {quoted(given['code'])}", *texts(command, "--code"), groups, own + search["The search"])
    if given.get("what") == "training" and given.get("kind", MODEL) != MODEL:
        groups = {"The simulated store (tcp or etcd)": ["--target"], **search, **output}
        common, text = ["--target", *search["The search"]], training_scripts.HELP
        return Page(f"training --target {quoted(given['kind'])}", text, text, groups, common)
    return random_page(command, given, {None: "--code", "training": "--target"}.get(given.get("what"), ""))


@click.command(cls=PagedCommand, page=_page)
@model_argument("hypothesis")
@seconds_option("Stop the search after this many seconds. Shrinking a failure may take as long again.", positive=True)
@click.option(
    "--max-examples",
    type=click.IntRange(1),
    help="How many examples to try.  [default: up to 25 for each machine of a model; up to 5000 for a mutant]",
)
@click.option(
    "--code",
    metavar="FILE.py:FUNCTION",
    is_eager=True,
    help="Check your own code, not a model. It is a generator `train(store, rank, world_size)` that yields each "
    "iteration that it enters.",
)
@click.option(
    "--max-delay",
    type=Real(0),
    help="With --code: the total number of seconds by which a run may delay its ranks.  [default: 60]",
)
@click.option(
    "--store-in-rank-0",
    is_flag=True,
    callback=code_commands.only_with_code,
    help="With --code: the store ends when rank 0 exits or crashes, as under most launchers.",
)
@click.option(
    "--drops-late-ranks",
    is_flag=True,
    callback=code_commands.only_with_code,
    help="With --code: the code is meant to go on without a live rank after a timeout.",
)
@random_options
@click.pass_context
def hypothesis(context: click.Context, /, what: str, seconds: float | None, **options: Any) -> None:
    """Search for a failing run of a model with Hypothesis, and print what the runs have covered.

    Every property is checked after each step. If --target names a store, the library takes each step as well, through
    `coxless.join` and its `Crew`, and has to do what the model does. A run that fails is shrunk, and saved as a trace.
    The protocol gets two state machines: one takes random steps, and `ProtocolMachine` also finds a job that hangs.

    `hardened` has 3 ranks and 3 iterations by default, and each fault that it tolerates may happen once.

    With a store and no bounds of yours, Hypothesis draws the protocol's ranks, `min_ranks`, iterations and faults for
    each run. Before that come the steps of the named traces, one long run, rare replies of the store, and drawn calls
    of `vote` and `advance`. A mutant has its own bounds. `savepoints`, `mirrors`, `failover` and their mutants have
    longer runs, with more faults.

    `moving` is the protocol on a store that moves. With a store, it also compares the launcher's permits and the ranks'
    gate. For each fence that comes about, that includes the permits which a new store would give next.

    `--code` has 2 ranks, no crash and no restart unless you ask for them, and up to 1000 runs or 60 seconds. Code that
    cannot be simulated, or of which a property was never checked, gives exit code 2.

    `training` is an abstract model of `DataParallel`, without tensors. With --target tcp or etcd, Hypothesis instead
    writes training loops and their faults for 60 seconds. They run on the real `DataParallel` and a simulated store,
    and are compared with plain torch. One that fails is saved as a script. If none has run, the exit code is 3.

    Exit code: 0 no run failed, 1 one did, 2 wrong usage, or the store does not answer, 130 Ctrl-C.
    """
    if options["code"] is not None:
        context.exit(code_commands.search(context))
    if options["max_delay"] is not None:
        raise click.UsageError("--max-delay is for --code: a model has no clock")
    if what == "training" and options["kind"] != MODEL:
        context.exit(training_scripts.search(context))
    context.exit(_search(RandomRuns("hypothesis", what, options), seconds, options))


# Unlike the other commands with this option, this one may save a script.
next(each for each in hypothesis.params if isinstance(each, click.Option) and each.name == "output").help = (
    "The folder in which to save a failure. A trace, but no training loop, may get a file that ends in .json.  "
    "[default: .]"
)


def _search(runs: RandomRuns, seconds: float | None, options: dict[str, Any]) -> int:
    """Run the searches of a model one after the other, print the result, and return the exit code."""
    model, folder, most = runs.subject.model, options["output"], options["max_examples"]
    usual = _OF_A_CREW if runs.draws_jobs else model.lockstep_examples if runs.in_lockstep else model.examples
    steps = most or (_OF_A_MUTANT if runs.subject.guard and not runs.only_hangs else usual)
    events = (most or (_EVENTS_OF_A_MUTANT if runs.subject.guard else usual)) if runs.has_events else 0
    screened = model.screened_examples if runs.in_lockstep and not most else 0
    reach = nothing_yet(runs.system)

    def profile(examples: int) -> settings:
        return settings(hypothesis_machine.CI, max_examples=examples)

    def so_far(shrinking: Failure | None) -> str:
        if shrinking:
            return f"a run failed after {len(shrinking.trace.actions)} steps: looking for a shorter one"
        total = steps + events + screened  # Hypothesis does not count the examples that it discards
        return f"{reach.examples} of about {total} examples, {reach.runs} runs, {reach.steps} steps"

    code, verdict, explicit = 0, runs.nothing_found(), ""
    try:
        with runs.begun() as new_run, progress() as show:
            limit = math.inf if seconds is None else seconds
            watch = hypothesis_machine.Watch(limit, lambda shrinking: show(lambda: so_far(shrinking)))
            drawn = None
            if runs.draws_jobs and runs.store is not None:
                from coxless_traces.conformance.protocol.explicit_examples import follow_explicit_examples
                from coxless_traces.conformance.protocol.run import LockstepRun
                from coxless_traces.conformance.protocol.single_rank import compare_replies_and_calls

                drawn = st.builds(partial, st.just(LockstepRun), jobs(), st.just(runs.store))
                if not most:
                    followed = follow_explicit_examples(runs.store, folder, watch)
                    explicit = f"explicit examples: {followed} runs, no difference\n"  # shown once the spinner is gone
                    compare_replies_and_calls(runs.store, runs.seed, watch, folder)
            elif runs.in_lockstep and isinstance(runs.system, Moving) and not most:
                from coxless_traces.conformance.protocol.explicit_examples import follow_a_restored_list

                follow_a_restored_list(new_run, folder, watch)
            first = watch.part(_BEFORE_EVENTS) if events else watch
            hypothesis_machine.check(
                runs.system,
                profile(steps),
                folder,
                seed=runs.seed,
                new_run=new_run if drawn is None else drawn,
                reach=reach,
                watch=first,
            )
            cut_short = first.is_over()
            for search, examples in ((search_events, events), (follow_rare_runs, screened)):
                if examples:
                    seed = runs.seed + _OTHER_SEEDS
                    search(runs.system, profile(examples), folder, seed=seed, new_run=new_run, reach=reach, watch=watch)
            if cut_short or watch.is_over():
                verdict = runs.nothing_found(seconds)
    except CounterexampleError as error:
        code, verdict = 1, str(error)
    except KeyboardInterrupt:
        code, verdict = 130, "interrupted"
    click.echo(f"{explicit}\n{report(reach, verbose=options['verbose'])}\n\n{verdict}")
    return code
