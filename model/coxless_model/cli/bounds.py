"""Which system a command is about: the options for its bounds and faults, and the names of the mutants."""

from collections.abc import Callable
from typing import Any

import click

from coxless_model.checker.system import System
from coxless_model.cli.values import COUNT, POSITIVE
from coxless_model.runs import names
from coxless_model.runs.configuration import BUDGETS, configured, protocols
from coxless_model.runs.configuration import configuration as configuration_of
from coxless_model.savepoints.failover.system import PROTOCOL as FAILOVER
from coxless_model.savepoints.mirrors.state import EDITION
from coxless_model.savepoints.mirrors.system import PROTOCOL as MIRRORS
from coxless_model.savepoints.mirrors.waits import GUARD_OF
from coxless_model.savepoints.system import PROTOCOL as SAVEPOINTS
from coxless_model.spec.mutants import EQUIVALENT, MUTANTS, Mutant, by_name

GUARDS = {name: each.guard for each in (*MUTANTS, *EQUIVALENT) for name in (each.guard, each.name)}
FAULTS = (*dict.fromkeys(budget for budgets in BUDGETS.values() for budget in budgets), "stalls")
USUAL = {"drawn": {"crashes": 1}, "hardened": {"crashes": 1, "restarts": 1}, "two-phase-commit": {}}
"""The faults that happen when none are asked for."""
_FAULTS_OF = {
    **{guard: {"stalls": 1} for guard in (*GUARD_OF.values(), "rescue", "await_final")},
    **{guard: {"leaves": 1, "crashes": 1} for guard in ("look_in_folder", "keepers_stay", "leave_last")},
    **{guard: {"suspicions": 1} for guard in ("only_committed", "detach_slots")},
    **{guard: {"failed_votes": 1, "lost_replies": 1} for guard in ("same_tick", "repeat_abort")},
    "rescue_held": {"stalls": 1, "crashes": 1},
    "doubt_memory": {"suspicions": 1, "crashes": 1},
    "others_too_few": {"link_faults": 1, "restarts": 1},
    "stay_to_vote": {"leaves": 1},
    "follow_no": {"hangs": 1},
}
"""The same for the mutants of savepoints, mirrors and failover that the usual faults do not show."""
FAULT_HELP = {
    "crashes": "A process ends between two steps.",
    "restarts": "A crashed rank starts again.",
    "suspicions": "A live rank is suspected.",
    "failed_votes": "A training step fails.",
    "lost_replies": "An operation fails, and may have been applied.",
    "store_losses": "The store restarts without its data.",
    "second_processes": "A second process of the same rank starts.",
    "leaves": "A rank leaves on purpose.",
    "dead_marks": "The supervisor marks a rank as dead.",
    "clock_skews": "The clocks of two hosts differ (mutants only).",
    "join_timeouts": "The join timeout passes.",
    "spared_wakes": "The winner does not wake ranks that wait.",
    "stale_reads": "A read returns any earlier value.",
    "monotonic_stale_reads": "A read returns an earlier value, not older than the last reply.",
    "hangs": "A training loop stops, and its heartbeats go on.",
    "link_faults": "Two ranks cannot reach each other.",
    "wrong_blames": "A rank steps aside that is not the culprit of a cut link.",
    "skews": "A live rank looks stale to one reader (drawn only).",
    "stalls": "A transfer, a set-up or a killed rank makes no progress (savepoints and mirrors only).",
}


def bounds(command: Callable[..., Any]) -> Callable[..., Any]:
    """The options that bound a system: ranks, iterations, and a budget for each fault."""
    for fault in reversed(FAULTS):
        label = fault.replace("_", "-")
        command = click.option(
            f"--{label}", type=COUNT, default=None, help=f"{FAULT_HELP[fault]} At most this many times."
        )(command)
    command = click.option(
        "--beyond",
        is_flag=True,
        help="Continue after the store-loss clause is violated, where the protocol guarantees nothing.",
    )(command)
    command = click.option(
        "--lag",
        type=COUNT,
        default=None,
        help="How many deletions a process may postpone.  [default: any number]",
    )(command)
    command = click.option(
        "--min-ranks", type=POSITIVE, default=None, help="The job stops with fewer ranks.  [default: 1]"
    )(command)
    command = click.option("--iterations", type=POSITIVE, default=None, help="[default: 2, or the mutant's]")(command)
    return click.option("--ranks", type=click.IntRange(1, 8), default=None, help="[default: 2, or the mutant's]")(
        command
    )


def spelled(what: str) -> str:
    """The usual spelling of a protocol or a mutant. Anything else stays as it is."""
    first, colon, mutant = what.partition(":")
    return (names.find(first, (*protocols(), *GUARDS)) or first) + colon + mutant


def system_asked_for(what: str, options: dict[str, Any]) -> System:
    """The system that the arguments ask for; a usage error says what is wrong with them."""
    what = spelled(what)
    given = {fault: options[fault] for fault in FAULTS if options[fault] is not None}
    bounds: dict[str, Any] = {
        name: options[name] for name in ("ranks", "iterations", "min_ranks", "lag") if options[name] is not None
    }
    if _is_foreign(what):
        protocol, _, mutant = what.partition(":")
        configuration = {"protocol": protocol, "mutant": mutant, **bounds, "budgets": given}
        if protocol == MIRRORS:
            configuration["edition"] = EDITION
        if protocol == FAILOVER and mutant:
            configuration = {"ranks": 2, "iterations": 3} | configuration
        if not given and protocol in (MIRRORS, SAVEPOINTS, FAILOVER) and (guard := names.find(mutant, _FAULTS_OF)):
            configuration["budgets"] = _FAULTS_OF[guard]
    elif what in BUDGETS:
        given = given or dict(USUAL[what])
        bounds = {"ranks": 2, "iterations": 2} | bounds
        if what == "hardened":
            # One for each process that may have to found the job, so that founding never hangs for want of time.
            given.setdefault(
                "join_timeouts", bounds["ranks"] + given.get("restarts", 0) + given.get("second_processes", 0)
            )
        if what == "two-phase-commit":
            del bounds["iterations"]
        configuration = {"protocol": what, **bounds, "budgets": given}
    else:
        usual = configuration_of(mutant_named(what).system)
        configuration = {**usual, **bounds, "budgets": given or usual["budgets"]}
    if options["beyond"]:
        configuration["beyond"] = True
    try:
        return configured(configuration)
    except ValueError as error:
        raise click.UsageError(str(error)) from None


def _is_foreign(what: str) -> bool:
    """Whether it is a system of another package, such as `training`, or a mutant of one."""
    return what.partition(":")[0] in set(protocols()) - BUDGETS.keys()


def needs_liveness(what: str) -> bool:
    """Whether a plain `coxless check` of this has to look at fair runs, too."""
    return what not in BUDGETS and not _is_foreign(what) and mutant_named(what).liveness


def mutant_named(name: str) -> Mutant:
    found = names.find(name, GUARDS)
    if found is None:
        advice = names.advice(name, (*protocols(), *GUARDS.values()), "`coxless mutants --list` lists the mutants")
        raise click.UsageError(f"unknown protocol or mutant {name!r:.200}; {advice}")
    return by_name(found)
