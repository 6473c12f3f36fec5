"""Which system a command is about: the options for its bounds and faults, and the names of the mutants."""

import inspect
from collections.abc import Callable
from typing import Any

import click

from coxless_model.checker.system import System
from coxless_model.cli.next_commands import command_line
from coxless_model.cli.values import COUNT, POSITIVE, Real
from coxless_model.registry.entry import Bounds, Entry
from coxless_model.registry.lookup import MODELS, Subject, subject_named, taken_by
from coxless_model.runs import names
from coxless_model.runs.configuration import BUDGETS, protocols
from coxless_model.spec.mutants import EQUIVALENT, MUTANTS, Mutant, by_name

GUARDS = {name: each.guard for each in (*MUTANTS, *EQUIVALENT) for name in (each.guard, each.name)}
FAULTS = (*dict.fromkeys(budget for budgets in BUDGETS.values() for budget in budgets), "stalls")
SIZES = ("ranks", "iterations", "min_ranks", "lag")
JOB_HELP = {
    "machines": "The number of machines in the job, each with one rank.",
    "ballots": "How many Paxos ballots may begin, by which the machines move the store.",
    "moves": "How often the launchers may move the store to a new, empty one.",
    "permits": "How many changes of the members may be permitted, besides the first in each store.",
    "losses": "How often a machine may be lost with its memory.",
    "replacements": "How many replacement machines may come.",
    "stops": "How often a machine may get SIGTERM.",
    "cuts": "How often network links may be cut. They may heal again.",
    "rank_failures": "How often the rank of a machine may fail.",
    "freezes": "How often a machine may freeze. It may thaw again.",
    "failed_copies": "How often the copy of a savepoint may fail or be given up.",
    "lost_aborts": "How often some machines may miss the message that aborts a savepoint.",
    "lost_votes": "How often a savepoint may stay uncommitted although its machine voted for it.",
}
"""The models' own words for their bounds. Each is an option too."""
_RANKS = click.IntRange(1, 8)
FAULT_HELP = {
    "crashes": "How often a process may crash, between any two of its steps.",
    "restarts": "How often a crashed rank may start again.",
    "suspicions": "How often a live rank may be taken for dead.",
    "failed_votes": "How often a training step may fail.",
    "lost_replies": "How often a connection may break during a store operation, which may have been applied.",
    "store_losses": "How often the store may restart without its data.",
    "second_processes": "How often a second process of a rank may start while the first still runs.",
    "leaves": "How often a rank may leave the job on purpose.",
    "dead_marks": "How often the launcher may mark a crashed rank as dead in the store.",
    "clock_skews": "How often the clocks of two hosts may differ (mutants only).",
    "join_timeouts": "How often a rank may stop waiting for all ranks to join the first iteration.",
    "spared_wakes": "How often the rank that decides an iteration may skip waking those that wait.",
    "stale_reads": "How often a read may return any earlier value.",
    "monotonic_stale_reads": "How often a read may return an earlier value, but none older than the last reply.",
    "hangs": "How often a training loop may hang while its heartbeats go on.",
    "link_faults": "How often two ranks may lose the link between them.",
    "wrong_blames": "How often a rank may withdraw from the training although no cut link is its fault.",
    "skews": "How often clock skew may make a live rank look dead to one reader (naive only).",
    "stalls": "How often a transfer, a set-up or a killed rank may make no progress (savepoints and mirrors only).",
}


def bounds(command: Callable[..., Any]) -> Callable[..., Any]:
    """The options that bound a system: ranks, iterations, and a budget for each fault."""
    for fault in reversed(FAULTS):
        label = fault.replace("_", "-")
        command = click.option(f"--{label}", type=COUNT, default=None, help=FAULT_HELP[fault])(command)
    command = click.option(
        "--beyond",
        is_flag=True,
        help="Continue a run after a store loss that no rank can repair, where the protocol guarantees nothing.",
    )(command)
    command = click.option(
        "--lag",
        type=COUNT,
        default=None,
        help="How many deletions of old store keys a process may postpone.  [default: any number]",
    )(command)
    command = click.option(
        "--min-ranks", type=POSITIVE, default=None, help="The fewest ranks with which the job goes on.  [default: 1]"
    )(command)
    command = click.option(
        "--iterations", type=POSITIVE, default=None, help="Iterations per run.  [default: the model's or mutant's own]"
    )(command)
    return click.option(
        "--ranks", type=_RANKS, default=None, help="The number of ranks.  [default: the model's or mutant's own]"
    )(command)


def job_bounds(command: Callable[..., Any]) -> Callable[..., Any]:
    """The same options in the words of the models of jobs."""
    for term, meaning in reversed(JOB_HELP.items()):
        users = {each.name: bound for each in MODELS.values() for bound, word in each.terms.items() if word == term}
        kind = _RANKS if "ranks" in users.values() else POSITIVE if "iterations" in users.values() else COUNT
        same = ", or ".join(
            f"{flag(bound)} for {' and '.join(name for name in users if users[name] == bound)}"
            for bound in dict.fromkeys(users.values())
        )
        command = click.option(flag(term), type=kind, default=None, help=f"{meaning} Also spelled {same}.")(command)
    return command


def model_argument(command: str) -> Callable[..., Any]:
    """The argument that names one of the models that the command takes, and its paragraph of the help."""
    *others, last = (each.name for each in taken_by(command)[1:])
    paragraph = (
        f"MODEL is hardened (the library's protocol, and the default), {', '.join(others)} or {last}. Name it with "
        "--help to see its options. A MUTANT is a model without one of its safety measures: `coxless mutants --list` "
        "names them."
    )

    def decorated(function: Callable[..., Any]) -> Callable[..., Any]:
        summary, _, rest = inspect.cleandoc(function.__doc__ or "").partition("\n\n")
        function.__doc__ = f"{summary}\n\n{paragraph}\n\n{rest}"
        return click.argument("what", metavar="[MODEL|MUTANT]", default="hardened")(function)

    return decorated


def seconds_option(
    meaning: str = "Stop the search after this many seconds.", *, positive: bool = False
) -> Callable[..., Any]:
    """The time limit. It has to be `positive` where a search that has found nothing exits with 0."""
    return click.option("--max-seconds", "--seconds", "seconds", type=Real(0, min_open=positive), help=meaning)


def flag(bound: str) -> str:
    return f"--{bound.replace('_', '-')}"


def spelled(what: str) -> str:
    """The usual spelling of a protocol or a mutant. Anything else stays as it is."""
    first, colon, mutant = what.partition(":")
    return (names.find(first, (*protocols(), *GUARDS)) or first) + colon + mutant


def subject_for(command: str, what: str) -> Subject:
    """The model or mutant that is named. If the command does not take it, the usage error names those that do."""
    try:
        subject = subject_named(what)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    if command not in subject.model.commands:
        takes = ", ".join(each.name for each in taken_by(command))
        searches = [each for each in ("check", "hypothesis", "fuzz") if each in subject.model.commands]
        lines = "".join(f"\n  {command_line([each, subject.name])}" for each in searches)
        raise click.UsageError(f"`{command}` takes {takes}, and not {subject.name!r}. Run instead:{lines}")
    return subject


def bounds_given(model: Entry, options: dict[str, Any]) -> Bounds:
    """The bounds among the options, in either spelling. Raises a usage error."""
    given = {name: options[name] for name in (*SIZES, *FAULTS) if options.get(name) is not None}
    bound_of = {term: bound for bound, term in model.terms.items()}
    for term in (each for each in JOB_HELP if options.get(each) is not None):
        if term not in bound_of:
            users = " or ".join(each.name for each in MODELS.values() if term in each.terms.values())
            raise click.UsageError(f"{model.name} has no {flag(term)}: leave it out, or name the model {users}")
        if given.setdefault(bound_of[term], options[term]) != options[term]:
            raise click.UsageError(f"{flag(term)} and {flag(bound_of[term])} mean the same for {model.name}: give one")
    sizes = {name: given.pop(name) for name in SIZES if name in given}
    return Bounds(sizes | ({"beyond": True} if options.get("beyond") else {}), given)


def system_for(command: str, subject: Subject, options: dict[str, Any]) -> System:
    """The system that the options ask for, with the command's defaults. Raises a usage error."""
    model = subject.model
    try:
        return model.system_for(command, subject.guard, bounds_given(model, options))
    except ValueError as error:
        wrong, knows, known = str(error).partition("; it knows ")
        options_known = (model.term(each) for each in known.split(", ") if each in (*SIZES, *FAULTS))
        raise click.UsageError(wrong + knows + (", ".join(options_known) if model.terms else known)) from None


def mutant_named(name: str) -> Mutant:
    """A mutant of the protocol, for `prove`."""
    if guard := subject_for("prove", name).guard:
        return by_name(guard)
    raise click.UsageError(f"{name!r:.200} names no guard: `coxless mutants --list hardened` lists them")
