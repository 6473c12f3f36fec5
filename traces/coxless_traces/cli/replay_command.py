"""`coxless replay` and `coxless mapping`: model and implementation side by side.

Exit codes: 0 they agree, 1 they differ, 2 the command was wrong or could not be carried out, 130 Ctrl-C ended it.
"""

from collections.abc import Callable
from contextlib import ExitStack
from functools import cache

import click

from coxless.errors import CoxlessError, StoreUnreachableError
from coxless_model.checker.results import Trace
from coxless_model.checker.system import successors
from coxless_model.cli import report
from coxless_model.cli.next_commands import argument, command_line, next_commands
from coxless_model.cli.trace_files import WrongInput, opened_trace
from coxless_model.pictures.words import explained, shortened
from coxless_model.runs import claims, itf
from coxless_model.runs.opening import Opened
from coxless_model.savepoints.failover.state import DUTIES as FAILOVER_DUTIES
from coxless_model.savepoints.failover.system import Failover
from coxless_model.savepoints.ledger import DUTIES
from coxless_model.savepoints.mirrors.system import Mirrors
from coxless_model.savepoints.mirrors.waits import GUARD_OF
from coxless_model.savepoints.system import Savepoints
from coxless_model.spec.drawn import Drawn
from coxless_model.spec.environment import Hardened
from coxless_traces import mapping as table
from coxless_traces.cli.options import SHARED, opened, target_options, with_crew
from coxless_traces.replay.damage import DECIDED_TWICE, Decisions
from coxless_traces.replay.drawn.replay import Differs, DrawnReplay
from coxless_traces.replay.drawn.same_schedule import Harm, hardened_on
from coxless_traces.replay.intact import first_difference
from coxless_traces.replay.lockstep import Lockstep, Mismatch, NewReplica, in_this_process, told
from coxless_traces.replay.processes import RankProcessError, in_processes
from coxless_traces.replay.stale_store import VISIBLE
from coxless_traces.replay.stale_store import damage as damage_of
from coxless_traces.replay.targets import Target, Torch
from coxless_traces.replay.words import mismatch_in_words, step_in_words
from coxless_traces.training.savepoints.failover import FailoverLockstep
from coxless_traces.training.savepoints.jobs.lockstep import JobLockstep
from coxless_traces.training.savepoints.lockstep import Voter
from coxless_traces.training.savepoints.plans import plan_differences
from coxless_traces.training.savepoints.runs import Step, first_mismatch, replayed

MOST_PROCESSES = 16
"""Each of them imports torch."""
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


@click.command()
@click.argument("files", metavar="TRACE...", nargs=-1, required=True)
@target_options
@click.option("--processes", is_flag=True, help="Run each rank as a process of its own. A crash is then a SIGKILL.")
@click.option("--quiet", is_flag=True, help="Print only the result, not the steps.")
@click.option("--raw", is_flag=True, help="Print the names of the steps, and keys and values as the store holds them.")
@click.pass_context
def replay(
    context: click.Context,
    files: tuple[str, ...],
    kind: str,
    address: str | None,
    processes: bool,
    quiet: bool,
    raw: bool,
) -> None:
    """Replay traces on a real store, step by step.

    TRACE is a file, or a name from `coxless trace --list`. It has to be a run of the model, and to violate the property
    that it names. A property of your own is not checked again.

    In a trace of the hardened protocol the implementation has to do what the model does. If the trace goes beyond the
    store-loss clause, or if a read returns an old value, the implementation has to show the same damage.

    For a trace of the naive protocol the command shows the damage on the store. Then it tries the same schedule on the
    hardened protocol. A trace of `coxless check training` needs no store: the library's training machine takes its
    steps. A trace of `coxless check savepoints` runs on the library's ledger, on slots in memory and on a crew of one.
    One of `mirrors` or of a `JobScenario` runs on real launchers, with their slots, mirrors and checkpoints.
    One of `failover` runs on their voters.

    Exit code: 0 they agree, 1 they differ, 2 wrong usage, or a trace or store that cannot be used, 130 Ctrl-C.
    """
    code = 0
    if processes and kind not in SHARED:
        raise click.UsageError(f"--processes is for the targets tcp and etcd: several processes cannot share {kind}")
    with ExitStack() as stack:
        store = cache(lambda: stack.enter_context(opened(kind, address)))  # a wrong file needs no server
        for given in files:
            try:
                trace = opened_trace(given)
                differs = _replay_any(trace, store, processes=processes, quiet=quiet, raw=raw)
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


def _replay_any(trace: Opened, store: Callable[[], Target], *, processes: bool, quiet: bool, raw: bool) -> int:
    source, file, system, run = trace
    if processes and not isinstance(system, Hardened):
        protocol = file.configuration["protocol"]
        raise WrongInput(
            f"{source}: a trace of the {protocol} protocol is replayed in one process; leave out --processes"
        )
    if processes and len(run.states[0].ranks) > MOST_PROCESSES:
        raise WrongInput(
            f"{source} has {len(run.states[0].ranks)} ranks, and --processes takes {MOST_PROCESSES}: leave it out"
        )
    target = store() if isinstance(system, Drawn | Hardened | Savepoints | Mirrors | Failover) else None
    click.secho(file.title, bold=True)
    click.echo(file.prose)
    if isinstance(system, Mirrors) and system.edition == 1:
        return _replay_plans(system, trace, quiet)
    if target is None:
        return _replay_without_store(trace, quiet)
    if isinstance(system, Savepoints | Mirrors | Failover):
        return _replay_savepoints(system, trace, target, quiet)
    if isinstance(system, Drawn):
        return _replay_drawn(system, file, run, target, quiet, raw)
    assert isinstance(system, Hardened)
    return _replay(system, file, run, target, _in_processes(target) if processes else in_this_process, quiet, raw)


def _replay_without_store(trace: Opened, quiet: bool) -> int:
    """The steps of the training machine are the library's own code, so opening the trace has taken them."""
    source, file, system, run = trace
    if not quiet:
        report.to_console(report.table(run))
    if file.configuration["protocol"] != "training":
        raise WrongInput(f"{source} is a run of {system.name}: there is no implementation to replay it on")
    if file.broken:
        click.echo(f"{file.broken} is violated: {file.wrong}")
    mutant = file.configuration.get("mutant")
    step = first_difference(file, run) if mutant else None
    if step is not None:
        click.echo(f"At step {step} the library differs from the mutant {mutant}, as it must")
        return 0
    click.echo(f"{len(run.actions)} steps: the library's training machine does just this")
    return int(bool(file.broken))


def _replay_plans(system: Mirrors, trace: Opened, quiet: bool) -> int:
    _, file, _, run = trace
    if not quiet:
        report.to_console(report.table(run))
    if file.broken:
        click.echo(f"The model says ({file.broken}): {file.wrong}")
    if wrong := next(plan_differences(run, system._replace(missing="")), ""):
        click.echo(wrong)
        return 1
    if mutated := next(plan_differences(run, system), ""):
        click.echo(f"{mutated}\nThe library differs from the mutant, as it must")
    else:
        click.echo("The library makes the same plans. The trace is of 0.4.0, whose launchers took other steps")
    return int(bool(file.broken) and not system.missing)


def _replay_savepoints(system: Savepoints | Mirrors | Failover, trace: Opened, store: Target, quiet: bool) -> int:
    _, file, _, run = trace
    if isinstance(system, Mirrors):
        mismatch = replayed(JobLockstep(system.ranks, with_crew(store)), _with_deadlines(system, run))
    elif isinstance(system, Failover):
        mismatch = replayed(FailoverLockstep(), run.steps)
    else:
        with Voter(with_crew(store)) as voter:
            mismatch = first_mismatch(system.ranks, run.steps, voter)
    if not quiet:
        report.to_console(report.table(run))
    if file.broken:
        click.echo(f"The model says ({file.broken}): {file.wrong}")
    click.echo(mismatch or f"{len(run.actions)} steps, no difference")
    if not system.missing:
        return int(bool(mismatch or file.broken))
    if system.missing in (*DUTIES, *FAILOVER_DUTIES):
        click.echo(f"{system.missing} is a duty of the machine's callers, which a replay does not run")
        return 0
    if system.missing in GUARD_OF.values() and not mismatch:
        click.echo("The library ends that wait at its deadline, and so differs from the mutant, as it must")
        return 0
    if first_difference(file, run) is None:
        click.echo(f"With the guard {system.missing} the model takes the same steps")
        return int(bool(mismatch))
    click.echo("The library differs from the mutant, as it must" if mismatch else "The library lacks the guard too")
    return int(not mismatch)


def _with_deadlines(system: Mirrors, run: Trace) -> list[Step]:
    """The steps of a run, and after them the deadline that its mutant lacks."""
    last, intact = run.states[-1], system._replace(missing="")
    deadlines = ((last, *each) for each in successors(intact, last) if each[0].name == "deadline")
    return [*run.steps, *[each for each in deadlines if GUARD_OF[str(each[1].result)] == system.missing][:1]]


def _in_processes(store: Target) -> NewReplica:
    assert isinstance(store, Torch) and store.address is not None
    return in_processes(store.address)


def _replay(
    system: Hardened, trace: itf.TraceFile, run: Trace, store: Target, new_replica: NewReplica, quiet: bool, raw: bool
) -> int:
    guards = ", ".join(system.setting.missing)
    invisible = _why_invisible(system.setting.missing)
    if trace.broken and claims.is_own(system, trace.broken):
        click.echo(f"{trace.broken} is violated: {trace.wrong}\n{claims.OWN}")
    elif trace.wrong:
        click.echo(f"The model says ({trace.broken}): {trace.wrong if raw else shortened(trace.wrong)}")
    unused = bool(guards) and invisible is None and first_difference(trace, run) is None
    if unused:
        click.echo(f"A mutant of the model (without {guards}). With the guard the model takes the same steps.")
    elif invisible is not None:
        click.echo(f"A mutant of the model (without {guards}). A replay cannot tell it from the library: {invisible}.")
    elif guards:
        click.echo(f"A mutant of the model (without {guards}). The library has this guard, so some step must differ.")
    parts = bool(guards) and invisible is None and not unused
    lockstep = Lockstep(system, store, new_replica)
    decisions = Decisions(lockstep)
    printed: list[str] = []
    try:
        for number, (before, action, after) in enumerate(run.steps, start=1):
            try:
                lockstep.step(before, action, after)
            except (RankProcessError, StoreUnreachableError):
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
                click.echo(f"{number:4}  {printed[-1]}")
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


def _replay_drawn(system: Drawn, trace: itf.TraceFile, run: Trace, store: Target, quiet: bool, raw: bool) -> int:
    replaying = DrawnReplay(system, store)
    steps = run.steps
    try:
        for number, (rank, step, operation, reply, changed) in enumerate(replaying.story(run), start=1):
            if not quiet and not raw:
                click.echo(f"{number:4}  {step_in_words(*steps[number - 1])}")
            elif not quiet:
                answer = "" if reply is None else f" -> {reply}"
                click.echo(
                    f"{number:4}  rank {rank}  {step:32} {operation}{answer}{'   | ' + changed if changed else ''}"
                )
        damage = replaying.damage(trace.broken)
    finally:
        replaying.close()
    if trace.broken:
        click.echo(f"The model says ({trace.broken}): {trace.wrong}")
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


@click.command()
def mapping() -> None:
    """Print the table of the model's steps and the implementation's steps."""
    click.echo(table.page(), nl=False)
