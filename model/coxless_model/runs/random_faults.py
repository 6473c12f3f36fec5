"""Random scenarios with a wanted fault in them: runs of the hardened protocol to be used as test input."""

import random
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from coxless_model.checker.results import Trace
from coxless_model.checker.system import Action, State, successors
from coxless_model.runs import itf
from coxless_model.spec.environment import Hardened, hardened
from coxless_model.spec.process import Process
from coxless_model.spec.values import Member

BUDGET_OF = {
    "crash": {"crashes": 1},
    "restart": {"crashes": 1, "restarts": 1},
    "suspicion": {"suspicions": 1},
    "lost_reply": {"lost_replies": 1},
    "failed_vote": {"failed_votes": 1},
    "store_loss": {"store_losses": 1},
    "second_process": {"second_processes": 1},
    "leave": {"leaves": 1},
    "dead_mark": {"crashes": 1, "dead_marks": 1},
    "hang": {"hangs": 1},
    "link_fault": {"link_faults": 1},
}
"""For each kind of fault, the budgets under which it can happen."""
KINDS = tuple(BUDGET_OF)
ATTEMPTS = 10_000
PATIENCE = 40
"""After so many runs in a row that do not show all that is asked for, less is asked for."""
FAULT, GOES_ON, RARE = 1.0, 4.0, 0.01
"""Weights of a step: a fault that is due, a further step of the same rank, and a step that gets the job no further."""
NO_RECOVERY = "The run ends before the job has recovered."


def happened(kind: str, action: Action) -> bool:
    """Is this action the fault of that kind?"""
    match kind:
        case "suspicion":
            return "wrong suspicion" in action.note
        case "lost_reply":
            return "reply lost" in action.note or "not applied" in action.note
        case "failed_vote":
            return "the step failed" in action.note
        case "store_loss":
            return action.name == "lose_store"
        case "dead_mark":
            return action.name == "mark_dead"
        case "link_fault":
            return action.name == "cut_link"
        case _:
            return action.name == kind


class _Plan(NamedTuple):
    """What a run has to show."""

    under_way: int
    """The faults wait at least until all ranks are in this iteration. 0: any run with the faults will do."""
    recovers: bool


def fault_scenarios(
    kinds: Sequence[str], *, ranks: int, iterations: int, length: int, seed: int, count: int
) -> Iterator[tuple[str, itf.TraceFile]]:
    """Named scenarios of at most `length` steps in which the faults strike a running job, and the job recovers.

    If the bounds have no room for that, the faults strike earlier, or the run ends before the recovery: its prose then
    ends with `NO_RECOVERY`. The same arguments give the same scenarios.
    """
    budgets: Counter[str] = Counter()
    for kind in kinds:
        budgets.update(BUDGET_OF[kind])
    system = hardened(ranks, iterations, missing=(), join_timeouts=ranks + budgets["restarts"], **budgets)
    chance = random.Random(f"{' '.join(kinds)} {ranks} {iterations} {length} {seed}")
    # The run is over when the last iteration is decided. From iteration 2 on, the ranks hold a model.
    running = [each for each in (2, 1) if each < iterations]
    plans = [*(_Plan(each, True) for each in running), *(_Plan(each, False) for each in (*running[-1:], 0))]
    made = misses = 0
    while plans and made < count:
        found = _walk(system, kinds, plans[0], length, chance)
        if found is None:
            misses += 1
            if misses == (PATIENCE if len(plans) > 1 else ATTEMPTS):
                plans, misses = plans[1:], 0
            continue
        run, struck = found
        name = f"{'-'.join(kinds)}-{ranks}x{iterations}-{length}-{seed}-{made}"
        when = f"in iteration {struck}" if struck else "before the first iteration"
        when = f" {when}" if len(kinds) == 1 else f", the first of them {when}"
        end = f"The job recovers, and comes to iteration {_iteration(run.states[-1])}."
        prose = (
            f"A random run of the hardened protocol with a {' and a '.join(kinds).replace('_', ' ')}{when}. "
            f"{end if plans[0].recovers else NO_RECOVERY}"
        )
        yield name, itf.trace_file(system, run, title=name, prose=prose)
        made, misses = made + 1, 0


def _walk(
    system: Hardened, kinds: Sequence[str], plan: _Plan, length: int, chance: random.Random
) -> tuple[Trace, int] | None:
    """A random run, and the iteration of its first fault. None if the run does not show what the plan asks for."""
    state = system.initial()
    states, actions = [state], list[Action]()
    waiting, struck = set(kinds), list[int]()
    slow = chance.randrange(system.setting.ranks) if "suspicion" in kinds else None
    when = 0 if plan.under_way == 1 else chance.randrange(length)
    due = False
    end = 0
    while len(actions) < length:
        if not due and (not plan.under_way or all(p.member and p.k >= plan.under_way for p in _live(state))):
            due = len(actions) >= when or (plan.under_way > 0 and _iteration(state) >= system.setting.iterations - 1)
        # A rank is suspected only while it is late, and left out only if it stays so.
        late = (
            slow if due and plan.under_way and not end and ("suspicion" in waiting or not _gone(state, slow)) else None
        )
        options = list(successors(system, state))
        weights = [
            FAULT * due if _is_fault(kinds, action) else _weight(action, actions[-1:], late) if plan.under_way else 1
            for action, _ in options
        ]
        if not any(weights):
            break
        ((action, after),) = chance.choices(options, weights)
        if _is_fault(kinds, action):
            waiting -= {kind for kind in kinds if happened(kind, action)}
            struck.append(_iteration(state))
        states.append(state := after)
        actions.append(action)
        if not waiting and (not plan.recovers or _recovered(state, struck[-1], slow)):
            end = len(actions)
    return (Trace(tuple(states[: end + 1]), tuple(actions[:end])), struck[0]) if end else None


def _is_fault(kinds: Sequence[str], action: Action) -> bool:
    return action.name == "crash" or any(happened(kind, action) for kind in kinds)


def _weight(action: Action, last: Sequence[Action], late: int | None) -> float:
    """How likely a step is that is no fault. With equal weights, timeouts would use up the steps of a run."""
    if action.rank == late or action.name in ("wake_up", "heal_link", "vote_after_all"):
        return RARE**3
    if action.name == "await_full" and "patience ran out" in action.note:  # it would only read all of it again
        return RARE**2
    if action.name in ("join_timeout", "clean_up", "restart_hung") or "patience ran out" in action.note:
        return RARE
    return GOES_ON if last and last[0].rank == action.rank else 1


def _live(state: State) -> list[Process]:
    return [p for rank in state.ranks for p in rank.processes if p.at not in ("left", "stopped")]


def _iteration(state: State) -> int:
    """The latest iteration that was decided."""
    return max(int(rank.highest) for rank in state.ranks)


def _listed(state: State) -> set[Member]:
    """Those who take part in the latest iteration."""
    records = (p.record for p in _live(state) if p.member and p.k == _iteration(state))
    return {each.member for record in records if record is not None for each in record.epoch.members}


def _gone(state: State, rank: int | None) -> bool:
    return all(member.rank != rank for member in _listed(state))


def _recovered(state: State, struck: int, suspect: int | None) -> bool:
    """Whether the job is in a later iteration with all its healthy processes, and with no others."""
    sickness, latest, listed = state.shared.sickness, _iteration(state), _listed(state)
    if latest <= struck or not listed or any({*cut} <= {member.rank for member in listed} for cut in sickness.cuts):
        return False
    healthy = [p for p in _live(state) if p.me not in sickness.hung]
    inside = {p.me for p in healthy if p.member and p.k == latest}
    excused = (suspect, *(cut.culprit for cut in sickness.cuts))
    return inside == listed and all(p.me in inside or (p.me is not None and p.me.rank in excused) for p in healthy)
