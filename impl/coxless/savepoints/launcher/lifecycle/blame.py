"""Whether a failure is a bug of the script, or a broken machine. It does no I/O, and reads no clock.

A failure that keeps coming on some machines only may still be a bug of their ranks. So a trial moves each rank to the
next machine. A machine is left out only if the failure stays with it.
"""

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from coxless.savepoints.faults import OF_A_COLLECTIVE
from coxless.savepoints.records import Failure, Past, Report, Trial

_REMEMBERED = 32


class FailureAnalysis(NamedTuple):
    """What follows from the failures of one start."""

    past: Past
    cause: Failure | None = None
    broken: tuple[Failure, ...] = ()
    """Of the machines that are left out."""
    hopeless: str = ""
    """Why another start like this one cannot help."""


def judge(past: Past, failures: Sequence[Failure], step: int) -> FailureAnalysis:
    """Judge a start that has lost no machine. step: that of the last committed savepoint."""
    if not failures:
        return FailureAnalysis(past)
    cause = min(failures, key=lambda each: (each.lateness, each.rank))
    kind = cause.identity or cause.reason
    alike = tuple(each for each in failures if (each.identity or each.reason) == kind)
    suspects, trial = tuple(each.member for each in alike), past.trial
    earlier = tuple(each for each in past.errors if each != cause.identity)[-_REMEMBERED:]
    noted = past._replace(errors=(*earlier, kind) if cause.identity else earlier, culprit=cause.member, trial=None)
    what = f"after step {cause.step}, rank {cause.rank} {cause.reason}"
    if trial is not None and trial.failure == kind:
        if set(suspects) <= set(trial.suspects):
            return FailureAnalysis(noted._replace(errors=earlier), cause, broken=alike)
        if cause.identity or step == trial.step:
            return FailureAnalysis(noted, cause, hopeless=f"also on another machine, {what}{cause.advice}")
    repeated, exhausted = cause.identity in past.errors, cause.delay is None
    # In a collective, or as a majority, the suspects have only waited.
    may_be_broken = cause.lateness < OF_A_COLLECTIVE and 2 * len(suspects) <= past.machines
    if (repeated or (exhausted and past.culprit == cause.member)) and may_be_broken:
        if trial is None or step != trial.step:  # trials use up no restart, so they need progress
            return FailureAnalysis(noted._replace(trial=None if trial else Trial(kind, suspects, step)), cause)
        if trial.suspects == suspects:  # a broken device need not fail in the same way each time
            return FailureAnalysis(noted._replace(errors=earlier), cause, broken=alike)
    if repeated:
        return FailureAnalysis(noted, cause, hopeless=f"for the second time {what}{cause.advice}")
    return FailureAnalysis(noted, cause, hopeless=f"{what}, and has no restart left (--restarts)" * exhausted)


def cut_off(reports: Sequence[Report]) -> dict[str, str]:
    """Few members without which all others reach each other, each with the reason. In doubt the newer one goes."""
    by_member = {each.machine.member: each for each in reports}
    cuts = {
        frozenset((each.machine.member, other)): f"{each.machine} does not reach {peer} at {peer.address}: {how}"
        for each in reports
        for other, how in each.unreachable
        if other in by_member and (peer := by_member[other].machine)
    }
    found = {}
    while cuts:
        counts = Counter(member for pair in cuts for member in pair)
        worst = max(counts, key=lambda m: (counts[m], by_member[m].past.size == 0, by_member[m].machine.first_rank))
        example = next(text for pair, text in cuts.items() if worst in pair)
        found[worst] = f"it cannot reach its peers ({example}). Check its network, its firewall and GLOO_SOCKET_IFNAME"
        cuts = {pair: text for pair, text in cuts.items() if worst not in pair}
    return found
