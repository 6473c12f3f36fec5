"""Answers the ranks at their boundaries, and says when a savepoint is due.

To find a boundary that no rank has passed, the first machine sets a *fence*: each rank waits at its next boundary,
until the foremost tick of all machines is known. So nothing has to be sent between two savepoints.
"""

import math
from dataclasses import replace
from statistics import median_low

import xxhash

from coxless.savepoints import machine
from coxless.savepoints.interval import FaultHistory, interval
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle.effects import Effects, Order, Target
from coxless.savepoints.launcher.lifecycle.events import Asked, Copied
from coxless.savepoints.launcher.lifecycle.notices import Request
from coxless.savepoints.launcher.lifecycle.state import QUICK, Costs, Launcher, Phase, RoundFacts, Rounds, Stage, Waiter
from coxless.savepoints.machine import NEVER, Answer, Saved
from coxless.savepoints.records import Copy

PATIENCE = 10.0
"""Seconds that a rank waits for the others or for a slot. They may need this rank to go on."""
_FENCE = 2.0
"""Seconds after which a fence is lifted, even if the first machine has not named a tick."""
_FAILURES = 6
"""After so many rounds in a row that fail, the user is told."""
_OVERDUE = 60.0
"""Seconds after which the user is told of a rank that does not come to a savepoint."""
_SECOND_SAMPLE = 60.0
"""Seconds until the second savepoint at most: the first pause may have been long by chance."""
PASSED = "a rank has left the loop, or was past that step"
APART = "the ranks are in different iterations of their tracked loops"
ENDED = "the ranks have ended"


# --- The schedule


def usual_pause(costs: Costs) -> float:
    """What a savepoint costs the slowest rank."""
    return median_low(costs.pauses or [0.0])


def fault_history(state: Launcher) -> FaultHistory:
    """The faults that this launcher has seen, with those of the job's earlier launches."""
    earlier, costs = state.ring.past.earlier_faults, state.costs
    return FaultHistory(earlier.failures + costs.failures, earlier.seconds + (state.now - costs.began))


def chosen_interval(state: Launcher, *, restarts: bool = False) -> float:
    """The time from one savepoint to the next. restarts: the ranks have ended, perhaps by the first failure."""
    costs, faults = state.costs, fault_history(state)
    cost = usual_pause(costs) + median_low(costs.mirror_costs or [0.0])
    seconds = interval(cost, faults.seconds, max(faults.failures, restarts))
    seconds = min(seconds, state.config.checkpoint_interval or math.inf)  # a checkpoint needs a new savepoint
    return seconds if len(costs.pauses) > 1 else min(seconds, _SECOND_SAMPLE)


def _due(state: Launcher) -> int:
    own = state.rounds
    return 0 if own.fenced_at is not None else min(own.request, own.before_error, own.last_from, *own.expected)


def due_ticks(state: Launcher) -> list[int]:
    """For the shared page: the tick from which each rank has to ask."""
    current, due, ranks = state.rounds.ledger.round, _due(state), range(len(state.ranks))
    if current is None or current.phase is not machine.Phase.OPEN:
        return [due] * len(ranks)
    return [due if rank in current.writing | current.whole else current.savepoint.tick for rank in ranks]


def is_due(state: Launcher) -> bool:
    """Whether it is time for a savepoint. With a short fixed interval a retry would never find a gap."""
    own = state.rounds
    idle = own.ledger.round is None and _due(state) == NEVER
    return state.now >= own.next_at and (idle or bool(state.config.every and not own.retried))


def can_fence(state: Launcher, *, last: bool) -> bool:
    """Whether the ranks here can take a savepoint."""
    ledger = state.rounds.ledger
    ready = machine.free_slot(ledger) != ledger.pinned and all(each.ready for each in state.ranks)
    return all(each.running for each in state.ranks) and (ready or last)


def requested(state: Launcher, request: Request) -> Launcher:
    """Lift the fence."""
    own, tick = state.rounds, request.tick
    refusals = own.refusals + 1 if tick == NEVER else 0
    return state.with_rounds(
        fenced_at=None,
        request=min(own.request, tick),
        last_from=min(own.last_from, tick) if request.last else own.last_from,
        urgent_at=min(own.urgent_at, state.now) if request.urgent and tick != NEVER else own.urgent_at,
        expected=own.expected | {tick},  # an earlier round would cancel the request
        retried=tick != NEVER,
        refusals=refusals,
        next_at=state.now + min(0.05 * (1 + refusals), _FENCE),
    )


def can_write_at(state: Launcher, tick: int) -> bool:
    """Whether this machine has written at this tick, or still can."""
    ledger = state.rounds.ledger
    if ledger.round is not None and ledger.round.savepoint.tick == tick:
        return ledger.round.phase is not machine.Phase.FAILED and tick > ledger.aborted
    return tick > ledger.aborted and all(each.tick <= tick for each in state.ranks)


def last_is_over(state: Launcher) -> bool:
    """Whether the last savepoint is committed, or none can come."""
    return state.rounds.last_taken or not (trains(state) or state.rounds.facts.saved)


def trains(state: Launcher) -> bool:
    """Whether the ranks can come to a boundary."""
    return all(each.running for each in state.ranks) and any(each.in_loop for each in state.ranks)


# --- The ranks


def asked(state: Launcher, event: Asked) -> Launcher:
    """Queue a rank. `settle` answers it."""
    return state.with_rounds(waiting=(*state.rounds.waiting, Waiter(event, state.now)))


def copied(state: Launcher, event: Copied) -> Launcher:
    """A rank has ended its copy. After the last savepoint it is held, so that it makes no step in vain."""
    own, facts = state.rounds, state.rounds.facts
    assert own.ledger.round is not None
    if failure := event.failure or APART * (facts.place not in (None, event.place)):
        facts = facts._replace(reason=facts.reason or failure)
    else:
        facts = facts._replace(place=event.place, pause=max(facts.pause, event.pause), size=facts.size + event.size)
    ledger = machine.written(own.ledger, event.rank, whole=not failure)
    return state.with_rounds(ledger=ledger, facts=facts, held=own.held | {event.rank} if facts.last else own.held)


def settle(state: Launcher, out: Effects) -> Launcher:
    """Follow the page, and answer the ranks that need not wait any more."""
    if (fenced_at := state.rounds.fenced_at) is not None and state.now - fenced_at >= _FENCE:
        state = requested(state, Request(NEVER))
    state = _warn_if_overdue(_follow_round(state, out), out)
    if waiting := state.rounds.waiting:
        state = state.with_rounds(waiting=())
        for waiter in waiting:
            state = _serve(state, waiter, out)
    return state


def _follow_round(state: Launcher, out: Effects) -> Launcher:
    ledger = state.rounds.ledger
    if (current := ledger.round) is None:
        return state
    for rank, status in enumerate(state.ranks):
        if rank not in current.writing:  # its message may be on the way
            ledger = machine.passed(ledger, rank, status.tick)
    if ledger is not state.rounds.ledger:
        state = state.with_rounds(ledger=ledger)
    whole, facts, ring = machine.vote(ledger)[1], state.rounds.facts, state.ring
    if whole and facts.saved is None and ring.start is not None:
        tick = current.savepoint.tick
        saved = Saved(_number_at(state, tick), tick, facts.step, ring.start.past.size)
        out.append(do.OpenSlots(saved, ring.part, current.savepoint.slot))
        state = state.with_facts(saved=saved, whole_at=state.now).with_costs(size=facts.size)
        return state.holding(saved, ring.part, committed=False)
    return drop(state, out) if whole is False and ring.phase is not Phase.TRAINING else state


def _number_at(state: Launcher, tick: int) -> int:
    """The number in the headers of the slots: equal on all machines, and unlike those of other starts and jobs."""
    return xxhash.xxh3_64_intdigest(f"{state.ring.name} {tick}".encode()) >> 12


def _serve(state: Launcher, waiter: Waiter, out: Effects) -> Launcher:
    rank, tick, own = waiter.asked.rank, waiter.asked.tick, state.rounds
    if state.ring.phase is not Phase.TRAINING:
        return _skip(state, waiter, out)
    if _awaits_permanent(state, waiter):
        if state.now - waiter.since >= PATIENCE and not waiter.asked.final:
            text = "the training waits until the last permanent checkpoint is written: raise --checkpoint-keep-every"
            state = state.once("slow permanent", out, do.Warn(text))
        return state.with_rounds(waiting=(*own.waiting, waiter))
    if waiter.admitted is None:
        if own.fenced_at is not None:
            return state.with_rounds(waiting=(*own.waiting, waiter))
        state = state.with_rounds(
            expected=frozenset(each for each in own.expected if each >= tick),
            fence_wait=max(own.fence_wait, state.now - waiter.since),
        )
        awaited = own.ledger.round is not None and tick == own.ledger.round.savepoint.tick
        if not (waiter.asked.wanted or awaited or tick >= _due(state)):
            # A rank that is past a round opens no other: the rest would be past that one in turn, for ever.
            return _skip(state.with_rounds(ledger=machine.passed(own.ledger, rank, tick)), waiter, out)
        request, before_error = (NEVER if tick >= due else due for due in (own.request, own.before_error))
        state = state.with_rounds(request=request, before_error=before_error)
        waiter = waiter._replace(admitted=state.now)
    if own.ledger.round is None and any(each.tick > tick for each in state.ranks):
        return _skip(state.with_rounds(next_at=0.0), waiter, out)  # its copy would be in vain
    ledger, answer = machine.ask(own.ledger, rank, tick)
    state = state.with_rounds(ledger=ledger)
    if answer is Answer.WAIT:
        return _hold(state, waiter, out)
    if answer is Answer.SKIP or ledger.round is None:
        return _skip(state, waiter, out)
    state, step = _shifted(state, waiter.asked)
    if own.ledger.round is None:
        facts = RoundFacts(step, state.now, last=tick >= own.last_from, final=waiter.asked.final)
        state = state.with_rounds(facts=facts, request=NEVER)
    slot, waited = ledger.round.savepoint.slot, state.now - waiter.since
    out.append(do.Granted(rank, state.rounds.facts.step, waited, slot, _number_at(state, tick)))
    return state


def _shifted(state: Launcher, event: Asked) -> tuple[Launcher, int]:
    shifts = dict(state.rounds.shifts)
    step = event.step + shifts.pop(event.rank, 0)
    return state.with_rounds(shifts=tuple(shifts.items())), step


def _skip(state: Launcher, waiter: Waiter, out: Effects) -> Launcher:
    state, step = _shifted(state, waiter.asked)
    out.append(do.Granted(waiter.asked.rank, step, state.now - waiter.since))
    return state


def is_irreplaceable(state: Launcher, waiter: Waiter) -> bool:
    """Whether no later savepoint makes up for the one that a rank asks for."""
    return waiter.asked.final or state.rounds.last_from != NEVER or state.is_permanent(waiter.asked.step)


def _awaits_permanent(state: Launcher, waiter: Waiter) -> bool:
    """Whether a permanent checkpoint comes first: any savepoint waits for its write to begin, the next for its end."""
    order = state.checkpoints.order
    hangs = state.checkpoints.failed and any(each.cancelled for each in state.checkpoints.writes)
    if order is None or not order.permanent or hangs or state.rounds.urgent_at < math.inf:
        return False
    return state.is_permanent(waiter.asked.step) or _is_queued(state, order)


def _is_queued(state: Launcher, order: Order) -> bool:
    return all(each.order != order for each in state.checkpoints.writes)


def _hold(state: Launcher, waiter: Waiter, out: Effects) -> Launcher:
    """The rank's slot is taken: by the round before, or by a write, which `checkpoints` deals with."""
    own, facts = state.rounds, state.rounds.facts
    # The vote on an abort would admit a joiner, and so end the start with neither savepoint.
    if own.urgent_at < math.inf and state.now - facts.whole_at >= QUICK and not state.ring.has_joiner:
        state = fail(state, "the last savepoint needs its slot")
    if is_irreplaceable(state, waiter):  # a transfer has its deadline
        patience = math.inf if own.ledger.round is None or facts.stage is not Stage.WHOLE else _OVERDUE
    else:
        patience = 0.0 if own.impatient else PATIENCE
    if waiter.admitted is not None and state.now - waiter.admitted < patience:
        return state.with_rounds(waiting=(*own.waiting, waiter))
    if patience:
        rank = state.ring.part.first + waiter.asked.rank
        cause = "the last one" if own.ledger.round else "the checkpoint"
        text = f"rank {rank} goes on without the savepoint of step {waiter.asked.step}"
        out.append(do.Warn(f"{text}, after waiting {patience:g} s for {cause}"))
    return _skip(state.with_rounds(impatient=True, next_at=0.0), waiter, out)


def _warn_if_overdue(state: Launcher, out: Effects) -> Launcher:
    current, facts = state.rounds.ledger.round, state.rounds.facts
    since, step = (facts.at, facts.step) if current else (state.group.began, state.saved_step)
    for rank, status in enumerate(state.ranks if state.now - since > _OVERDUE else ()):
        present = rank in current.whole or rank in current.writing if current else status.running
        if not present and (ahead := max(each.step for each in state.ranks) - step) > 100:
            text = (
                f"no savepoint can be taken, since rank {state.ring.part.first + rank} does not come to one while "
                f"others have made {ahead} steps. Call coxless.track() on all ranks, and give them the same "
                "tracked loops"
            )
            return state.once("overdue", out, do.Warn(text))
    return state


# --- The end of a round


def fail(state: Launcher, reason: str) -> Launcher:
    """The open round cannot become a savepoint."""
    ledger = machine.fail(state.rounds.ledger)
    return state if ledger is state.rounds.ledger else state.with_rounds(ledger=ledger).with_facts(reason=reason)


def aborted(state: Launcher, tick: int, reason: str, out: Effects) -> Launcher:
    """Some machine will never vote for the savepoint at this tick."""
    own = state.rounds
    if own.ledger.round is not None and own.ledger.round.savepoint.tick <= tick:
        state = state.with_facts(reason=reason)
    elif tick > own.ledger.aborted:
        state = _back_off(state, reason, out)
    request = NEVER if own.request <= tick else own.request
    return state.with_rounds(ledger=machine.abort(own.ledger, tick), request=request)


def drop(state: Launcher, out: Effects) -> Launcher:
    """Close a round without a commit."""
    facts = state.rounds.facts
    out.append(do.NotCommitted(facts.step, facts.reason or PASSED))
    state = _back_off(state.without(facts.saved) if facts.saved else state, facts.reason or PASSED, out)
    return _closed(state, committed=False).with_rounds(held=frozenset())


def commit(state: Launcher, step: int, out: Effects) -> Launcher:
    """The crew has committed the round. step: as the first machine counts."""
    own, facts, costs = state.rounds, state.rounds.facts, state.costs
    assert facts.saved is not None
    if step != facts.step:
        out.append(do.Recount(facts.step, step))
        state = state.with_rounds(shifts=tuple((rank, step - facts.step) for rank in range(own.ledger.ranks)))
    saved, pause = facts.saved._replace(step=step), facts.pause + own.fence_wait
    out.append(do.Committed(saved, facts.at, facts.size, pause))
    if (order := state.checkpoints.order) is not None and order.permanent and _is_queued(state, order):
        out.append(do.TellWrite(order, 0.0, None, "an earlier write has not ended"))
    if state.is_permanent(step):  # all machines commit it, so they need no notice
        order = Order(Target.CHECKPOINT, saved, (state.ring.part,), periodic=True, permanent=True)
        state = state.with_checkpoints(order=order)
    state = state._replace(copies=(Copy(saved, state.parts_of(saved)),), latest=saved)
    state = state.with_costs(pauses=(*costs.pauses[-2:], pause), mirror_costs=(*costs.mirror_costs[-2:], facts.cost))
    return _closed(state, committed=True).with_rounds(
        next_at=math.inf if state.config.every else state.now + chosen_interval(state),
        failures=0,
        impatient=False,
        last_taken=own.last_taken or facts.last,
    )


def _closed(state: Launcher, *, committed: bool) -> Launcher:
    own = state.rounds
    assert own.ledger.round is not None
    expected = own.expected - {own.ledger.round.savepoint.tick}
    ledger = machine.decided(own.ledger, committed=committed)
    return state.with_rounds(ledger=ledger, expected=expected, facts=RoundFacts(), fence_wait=0.0)


def _back_off(state: Launcher, reason: str, out: Effects) -> Launcher:
    own, failures = state.rounds, state.rounds.failures + 1
    next_at = state.now + (failures > 2) * min(0.01 * 2 ** min(failures, 20), _OVERDUE)
    if failures % 30 == _FAILURES:
        text = f"the last {failures} savepoints have failed, so a fault would repeat all steps since step"
        out.append(do.Warn(f"{text} {state.saved_step}: {reason}"))
    # Machines that count differently fail at each fixed interval. That must not put off the fence that ends it.
    next_at = next_at if own.retried else min(own.next_at, next_at)
    return state.with_rounds(failures=failures, retried=False, next_at=next_at)


# --- The start and the end of the ranks


def ranks_ended(state: Launcher) -> Launcher:
    """No process writes any more. A round that all had written can still be committed."""
    ledger = machine.ranks_ended(state.rounds.ledger)
    if ledger is not state.rounds.ledger:
        state = state.with_facts(reason=state.rounds.facts.reason or ENDED)
    return state.with_rounds(ledger=ledger, waiting=(), held=frozenset())


def begin(state: Launcher, before_error: int, *, moved: bool) -> Launcher:
    """A start begins. before_error: a tick at which it takes a savepoint, or 0. moved: it has other ranks."""
    own, next_at = state.rounds, state.rounds.next_at
    if not state.config.every:  # after a move, the state has to be in its new layout soon
        next_at = state.now + chosen_interval(state, restarts=True) if state.latest and not moved else 0.0
    ledger = replace(own.ledger, aborted=-1)
    begun = Rounds(ledger, next_at=next_at, before_error=before_error or NEVER, failures=own.failures)
    return state._replace(rounds=begun)
