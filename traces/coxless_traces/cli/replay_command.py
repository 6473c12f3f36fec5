"""`coxless replay` and `coxless mapping`: model and implementation side by side.

Exit codes: 0 they agree, 1 they differ, 2 the command was wrong or could not be carried out, 130 Ctrl-C ended it.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import cache
from typing import NamedTuple

import click

from coxless.errors import CoxlessError, StoreUnreachableError
from coxless_model.checker.system import Action, State, System
from coxless_model.cli.help_pages import Page, PagedCommand, texts
from coxless_model.cli.next_commands import argument, command_line, next_commands
from coxless_model.cli.picture import opened_code_trace
from coxless_model.cli.trace_files import WrongInput, opened_trace
from coxless_model.failover.system import Failover
from coxless_model.narration.words import explained
from coxless_model.registry.causes import explanation, first_difference, omitted
from coxless_model.registry.folds import fold_of, folds
from coxless_model.registry.listing import folds_of_failure
from coxless_model.registry.lookup import entry_of
from coxless_model.registry.titles import title, violated
from coxless_model.runs import claims
from coxless_model.runs.files import printable
from coxless_model.runs.opening import Opened
from coxless_model.savepoints.mirrors.system import Mirrors
from coxless_model.spec.environment import Hardened
from coxless_model.spec.naive import Naive
from coxless_model.testing.counterexamples import headline
from coxless_model.testing.run import option
from coxless_model.testing.scenario import TITLE
from coxless_traces.cli import code_commands
from coxless_traces.cli.options import SHARED, in_lockstep, opened, target_options
from coxless_traces.conformance.drivers import DRIVERS
from coxless_traces.conformance.naive.replay import Differs, NaiveReplay
from coxless_traces.conformance.naive.same_schedule import Harm, hardened_on
from coxless_traces.conformance.processes.plan import DIFFER, MOST_PROCESSES, CannotRunFreelyError, plan
from coxless_traces.conformance.protocol import mapping as table
from coxless_traces.conformance.protocol import single_rank
from coxless_traces.conformance.protocol.damage import DECIDED_TWICE, Decisions
from coxless_traces.conformance.protocol.lockstep import Lockstep, Mismatch, NewReplica, told
from coxless_traces.conformance.protocol.processes import RankProcessError, in_processes
from coxless_traces.conformance.protocol.run import lockstep_for
from coxless_traces.conformance.protocol.stale_store import VISIBLE
from coxless_traces.conformance.protocol.stale_store import damage as damage_of
from coxless_traces.conformance.protocol.words import mismatch_in_words, step_in_words
from coxless_traces.conformance.targets import Target, Torch
from coxless_traces.savepoints.conformance.mirrors.plans import plan_differences
from coxless_traces.testkit.fork_server import ForkServer

INVISIBLE = {
    "nonce": "the trace gives the nonces, so the library uses those that the mutant has drawn",
    "end_of_run": "the model says when the run is over; the replay does not ask what the library would do next",
    "patience": "the fault is that nothing happens after the last step; the library takes each step before it too",
    "void_eviction": "the trace says when the supervisor kills a rank",
    "step_aside": "the trace says when a rank steps aside",
    "quarantine": "the trace says when a quarantine ends",
    "vote_after_all": "the trace says when a rank that has stepped aside votes",
}
"""The guards whose absence a replay cannot see, with the reason.

The intact library follows the counterexample of the model without such a guard to the end.
"""


def _page(command: click.Command, given: Mapping[str, str]) -> Page:
    flags = [each.opts[0] for each in command.params if isinstance(each, click.Option)]
    return Page("", *texts(command, ""), {"Options": flags}, flags)


@click.command(cls=PagedCommand, page=_page)
@click.argument("files", metavar="TRACE...", nargs=-1, required=True)
@target_options
@click.option("--processes", is_flag=True, help="Run each rank as a process of its own. A crash is then a SIGKILL.")
@click.option("--quiet", is_flag=True, help="Print only the result, not the steps.")
@click.option("--raw", is_flag=True, help="Print every step by its name, with keys and values as the store holds them.")
@click.option(
    "--code",
    "code_to_run",
    metavar="FILE.py:FUNCTION",
    help="For a trace of `coxless hypothesis --code`: run this code under its faults. Without it, no code is run.",
)
@click.pass_context
def replay(
    context: click.Context,
    files: tuple[str, ...],
    kind: str,
    address: str | None,
    processes: bool,
    quiet: bool,
    raw: bool,
    code_to_run: str | None,
) -> None:
    """Replay traces on a real store, step by step.

    TRACE is a file, a name from `coxless trace --list`, or a mutant such as `mirrors:mirror_first`. It has to be a run
    of the model, and to violate the property that it names. A property of your own is not checked again.

    For a trace of the library's protocol, `hardened`, the library has to do what the model does. After a store loss
    that no rank can repair, or a read that returns an old value, it has to show the same damage as the model. A
    difference that `coxless cover` or `coxless hypothesis` has saved is replayed with the comparison that found it.

    For a trace of the naive protocol the command shows the damage on the store. Then it tries the same schedule on the
    hardened protocol.

    A trace of `training` needs no store: the state machine of `DataParallel` takes its steps. One of `savepoints` runs
    on the library's code for one machine's savepoints, with real memory. One of `mirrors` or of a `JobScenario` runs on
    real launchers, with their savepoints and checkpoints. One of `failover` runs on their code that moves the store.

    With --processes, a saved `Scenario` runs freely on a TCPStore that the command starts: each rank calls
    `coxless.join`, and each iteration is compared with the model's. If a race would decide its result, and for any
    other trace or store, the processes take one store operation at a time.

    For a trace of your own code, a real TCPStore has to give the simulation's replies. The exit code says only that,
    also with --code and a violated property. To check code in CI, use `coxless hypothesis --code` or `check_code`.

    Exit code: 0 the replay agrees with the trace, 1 it differs, 2 wrong usage, or a trace or store that cannot be used,
    130 Ctrl-C.
    """
    code = 0
    if processes and kind not in SHARED:
        raise click.UsageError(f"--processes is for the targets tcp and etcd: several processes cannot share {kind}")
    with ExitStack() as stack:
        store = cache(lambda: stack.enter_context(opened(kind, address)))  # a wrong file needs no server
        own_store = kind == "tcp" and address is None
        forks = stack.enter_context(closing(ForkServer())) if processes and own_store else None
        for given in files:
            if own := opened_code_trace(given):
                code |= code_commands.replay(context, own, store)
                continue
            if code_to_run is not None:
                raise click.UsageError(f"--code is for a trace of `coxless hypothesis --code`, and {given} is none")
            if (differs := _replay_one_rank(given, _Asked(store, processes, quiet, raw))) is not None:
                code |= differs
                continue
            try:
                trace = opened_trace(given)
                differs = _replay_any(trace, _Asked(store, processes, quiet, raw, forks))
            except (RankProcessError, StoreUnreachableError) as error:
                raise WrongInput(str(error)) from None
            except (Mismatch, Differs, CoxlessError) as error:
                click.echo(str(error))
                differs = 1
            except KeyboardInterrupt:
                click.echo("interrupted", err=True)
                context.exit(130)
            if differs:
                again = ["replay", "--target", kind, *["--processes"] * processes, argument(trace.source)]
                click.echo(f"To reproduce: {command_line(again)}")
            if differs or (len(files) == 1 and not quiet):
                for line in next_commands(trace.source, trace.system, after="replay"):
                    click.echo(line)
            click.echo()
            code |= differs
    context.exit(code)


class _Asked(NamedTuple):
    """The options of the command."""

    store: Callable[[], Target]
    processes: bool
    quiet: bool
    raw: bool
    forks: ForkServer | None = None
    """Starts the ranks of a scenario, if they are to run freely."""


def _replay_one_rank(given: str, asked: _Asked) -> int | None:
    """Return the exit code, or None if the file is no trace of one rank."""
    try:
        if (run := single_rank.replayed(given, asked.store)) is None:
            return None
    except (ValueError, StoreUnreachableError) as error:
        raise WrongInput(str(error)) from None
    if asked.processes:
        raise WrongInput(f"{given}: a trace of one rank is replayed in one process; leave out --processes")
    click.echo(printable("\n".join(single_rank.told(run, quiet=asked.quiet))))
    return int(bool(run.differences))


def _replay_any(trace: Opened, asked: _Asked) -> int:
    source, _, system, run = trace
    name = entry_of(system).name
    if name not in _REPLAYS:
        check = command_line(["check", name])
        raise WrongInput(
            f"{source} is a run of {system.name}: there is no implementation to replay it on. Run `{check}`"
        )
    if asked.processes and _REPLAYS[name] is not _replay_protocol:
        raise WrongInput(f"{source}: a trace of the {name} protocol is replayed in one process; leave out --processes")
    if asked.processes and len(run.states[0].ranks) > MOST_PROCESSES:
        raise WrongInput(
            f"{source} has {len(run.states[0].ranks)} ranks, and --processes takes {MOST_PROCESSES}: leave it out"
        )
    if asked.forks is not None and trace.file.title in (TITLE, DIFFER) and _can_run_freely(trace):
        return _run_scenario(trace, asked.forks, quiet=asked.quiet)
    return _REPLAYS[name](trace, asked)


def _can_run_freely(opened: Opened) -> bool:
    """Whether the scenario has one result on processes that run without a scheduler. If not, it prints why."""
    assert isinstance(opened.system, Hardened)
    try:
        plan(opened.system, opened.run)
    except CannotRunFreelyError as error:
        click.echo(f"The processes take one store operation at a time, since {error.why}.")
        return False
    return True


def _run_scenario(opened: Opened, forks: ForkServer, *, quiet: bool) -> int:
    from coxless_traces.conformance.processes.run import run_on_processes  # it imports much of the launcher

    _, _, system, run = opened
    assert isinstance(system, Hardened)
    _introduce(opened)
    failure = run_on_processes(forks, system, run, (lambda _: None) if quiet else click.echo)
    agreed = f"{run.states[-1].shared.ghost.decided} iterations on real processes, no difference"
    click.echo(agreed if failure is None else headline(system, failure))
    return int(failure is not None)


def _introduce(trace: Opened) -> None:
    _, file, system, run = trace
    click.secho(title(file, system, run), bold=True)
    click.echo(file.prose)


def _tell_violation(trace: Opened) -> None:
    _, file, system, run = trace
    if file.broken:
        model = entry_of(system)
        line = f"{violated(system, file.broken, run.states[-1])}: {model.verdict(system, file.broken, file.wrong)}"
        if line != title(file, system, run):
            click.echo(line)
        if model.is_own(system, file.broken):
            click.echo(claims.OWN)


def _step_printer(trace: Opened, asked: _Asked) -> Callable[[int, str], None]:
    """What prints a step once it has been taken. Without --raw, a quiet stretch has one line, at its end."""
    _, file, system, run = trace
    quiet = () if asked.raw else folds_of_failure(system, run, file.loop) if file.broken else folds(system, run)

    def print_step(number: int, words: str) -> None:
        if (fold := fold_of(number, quiet)) is None:
            click.echo(f"{number:4}  {words}")
        elif number == fold.last:
            click.echo(f"      {fold.words}")

    return print_step


def _tell(trace: Opened, asked: _Asked) -> None:
    """Print the run of the model, what it violates, and why."""
    _, _, system, run = trace
    _introduce(trace)
    if not asked.quiet:
        narration, print_step = entry_of(system).narrate(run), _step_printer(trace, asked)
        for index in range(len(run.actions)):
            print_step(index + 1, narration.line(index))
    _tell_violation(trace)
    for line in explanation(system, run):
        click.echo(line)


def _replay_training(trace: Opened, asked: _Asked) -> int:
    """The steps of the training machine are the library's own code, so opening the trace has taken them."""
    _, file, system, run = trace
    _tell(trace, asked)
    if (step := first_difference(system, run)) is not None:
        click.echo(f"At step {step} the library differs from the mutant {file.configuration['mutant']}, as it must")
        return 0
    click.echo(f"{len(run.actions)} steps: the library's training machine does just this")
    return int(bool(file.broken))


def _replay_mirrors(trace: Opened, asked: _Asked) -> int:
    """Of a trace of the first edition, only the plans can be compared."""
    _, file, system, run = trace
    assert isinstance(system, Mirrors)
    if system.edition > 1:
        return _replay_job(trace, asked)
    _tell(trace, asked)
    if wrong := next(plan_differences(run, system._replace(missing="")), ""):
        click.echo(wrong)
        return 1
    if mutated := next(plan_differences(run, system), ""):
        click.echo(f"{mutated}\nThe library differs from the mutant, as it must")
    else:
        click.echo("The library makes the same plans. The trace is of 0.4.0, whose launchers took other steps")
    return int(bool(file.broken) and not system.missing)


def _first_mismatch(system: System, steps: Sequence[tuple[State, Action, State]], asked: _Asked) -> str:
    """Take the steps in lockstep as a search does, and describe the first that differs; empty if none does."""
    with in_lockstep(system, asked.store) as new_run, closing(new_run()) as lockstep:
        for number, step in enumerate(steps, start=1):
            lockstep.take(option(system, *step))
            if lockstep.failure is not None and not lockstep.failure.broken:
                return f"step {number}, {lockstep.failure.why}"
    return ""


def _replay_job(trace: Opened, asked: _Asked) -> int:
    _, file, system, run = trace
    model, last = entry_of(system), run.states[-1]
    guards, leaves_at = model.missing(system), first_difference(system, run)
    # If the mutant only fails to act, the library has to show the step that it omits.
    further = [(last, *each) for each in omitted(system, last)[:1] if leaves_at is None]
    mismatch = _first_mismatch(system, [*run.steps, *further], asked)
    _tell(trace, asked)
    if guards and mismatch:
        click.echo(f"The model of this trace is a mutant: it lacks the guard {', '.join(guards)}.")
    click.echo(mismatch or f"{len(run.actions)} steps, no difference")
    if isinstance(system, Failover) and system.edition == 1 and not guards and (mismatch or file.broken == "F3"):
        click.echo("The trace is of 0.5.0, where a forced term could take the position of another. That is fixed")
    if not guards:
        return int(bool(mismatch or (file.broken and not model.is_own(system, file.broken))))
    if guards[0] in DRIVERS[model.name].duties:
        click.echo(f"{guards[0]} is a duty of the machine's callers, which a replay does not run")
        return 0
    if further and not mismatch:
        click.echo("The library takes the missing step, and so differs from the mutant, as it must")
        return 0
    if leaves_at is None:
        click.echo(f"With the guard {guards[0]} the model takes the same steps")
        return int(bool(mismatch))
    click.echo("The library differs from the mutant, as it must" if mismatch else "The library lacks the guard too")
    return int(not mismatch)


def _in_processes(store: Target) -> NewReplica:
    assert isinstance(store, Torch) and store.address is not None
    return in_processes(store.address)


def _replay_protocol(opened: Opened, asked: _Asked) -> int:
    (_, trace, system, run), store, quiet, raw = opened, asked.store(), asked.quiet, asked.raw
    assert isinstance(system, Hardened)
    _introduce(opened)
    guards = ", ".join(system.setting.missing)
    invisible = _why_invisible(system.setting.missing)
    _tell_violation(opened)
    unused = bool(guards) and invisible is None and first_difference(system, run) is None
    if unused:
        click.echo(f"A mutant of the model (without {guards}). With the guard the model takes the same steps.")
    elif invisible is not None:
        click.echo(f"A mutant of the model (without {guards}). A replay cannot tell it from the library: {invisible}.")
    elif guards:
        click.echo(f"A mutant of the model (without {guards}). The library has this guard, so some step must differ.")
    parts = bool(guards) and invisible is None and not unused
    if asked.processes:
        lockstep = Lockstep(system, store, _in_processes(store))
    else:
        lockstep = lockstep_for(trace.title, system, store, run)
    decisions = Decisions(lockstep)
    printed: list[str] = []
    print_step = _step_printer(opened, asked)
    try:
        for number, (before, action, after) in enumerate(run.steps, start=1):
            try:
                lockstep.step(before, action, after)
            except RankProcessError, StoreUnreachableError:
                raise
            except Exception as error:  # noqa: BLE001  (whatever the library raises, the model has not)
                if not isinstance(error, Mismatch):
                    step = told(action) if raw else step_in_words(before, action, after)
                    found = f"{step}: {type(error).__name__}: {error}"
                elif raw:
                    found = str(error).partition(", ")[2]
                else:
                    found = "\n".join(mismatch_in_words(error, system, before, after))
                click.echo(f"{number:4}  this step differs: {found}" if parts else f"step {number}, {found}")
                _explain([*printed, found], raw)
                if parts:
                    click.echo("The library differs from the mutant, as it must")
                return int(not parts)
            decisions.look()
            if not quiet:
                printed.append(told(action) if raw else step_in_words(before, action, after))
                print_step(number, printed[-1])
    finally:
        lockstep.close()
    _explain(printed, raw)
    if parts:
        click.echo(
            f"{lockstep.steps} steps, no difference: the library does what the mutant does, so it lacks the guard too"
        )
        return 1
    click.echo(f"{lockstep.steps} steps, no difference{', as expected' if invisible or unused else ''}")
    if not system.beyond and not system.budgets.stale_reads:
        return 0
    damage = decisions.twice() if system.beyond else damage_of(trace.broken, store.contents(), lockstep.ranks)
    for seen in damage or ["nothing"]:
        click.echo(f"Seen on the store: {seen}")
    # The other properties are about the history, which the comparison of each step has covered.
    return int(trace.broken in (DECIDED_TWICE if system.beyond else VISIBLE) and not damage)


def _explain(printed: list[str], raw: bool) -> None:
    """Print the legend of the notation in these lines."""
    for sentence in () if raw else explained(printed):
        click.secho(f"      {sentence}", dim=True)


def _why_invisible(missing: tuple[str, ...]) -> str | None:
    """Why a replay cannot tell the library from a mutant of the model without these guards; None if it can."""
    if not missing or not set(missing) <= INVISIBLE.keys():
        return None
    return "; ".join(INVISIBLE[guard] for guard in missing)


def _replay_naive(opened: Opened, asked: _Asked) -> int:
    (_, trace, system, run), store, quiet, raw = opened, asked.store(), asked.quiet, asked.raw
    assert isinstance(system, Naive)
    _introduce(opened)
    if mismatch := _first_mismatch(system, run.steps, asked):
        click.echo(mismatch)
        return 1
    print_step = _step_printer(opened, asked)
    replaying = NaiveReplay(system, store)
    steps = run.steps
    try:
        for number, (rank, step, operation, reply, changed) in enumerate(replaying.story(run), start=1):
            if not quiet and not raw:
                print_step(number, step_in_words(*steps[number - 1]))
            elif not quiet:
                answer = "" if reply is None else f" -> {reply}"
                click.echo(
                    f"{number:4}  rank {rank}  {step:32} {operation}{answer}{'   | ' + changed if changed else ''}"
                )
        damage = replaying.damage(trace.broken)
    finally:
        replaying.close()
    _tell_violation(opened)
    for seen in damage or ["nothing"]:
        click.echo(f"Seen on the store: {seen}")
    try:
        harmless = hardened_on(system, run, store)
    except Harm as error:
        click.echo(f"The same schedule, hardened: HARM: {error}")
        return 1
    decided = ", ".join(map(str, sorted(harmless.iterations)))
    click.echo(
        f"The same schedule, hardened: no harm; iterations decided, each once: {decided} ({harmless.steps} steps)"
    )
    return int(bool(trace.broken) and not damage)


_REPLAYS: Mapping[str, Callable[[Opened, _Asked], int]] = dict.fromkeys(DRIVERS, _replay_job) | {
    "hardened": _replay_protocol,
    "naive": _replay_naive,
    "mirrors": _replay_mirrors,
    "training": _replay_training,
}
"""A model with a lockstep driver needs no function of its own, unless its replay shows more."""


@click.command()
def mapping() -> None:
    """Print a table of the model's steps, each with its store operation and its place in the library."""
    click.echo(table.page(), nl=False)
