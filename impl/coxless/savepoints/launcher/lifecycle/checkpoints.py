"""Which savepoint is written, when and where. A write may take any time while it moves."""

import math

from coxless.savepoints import machine
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import retries, rounds
from coxless.savepoints.launcher.lifecycle.effects import Effects, Order, Target
from coxless.savepoints.launcher.lifecycle.events import RoomMeasured, WriteEnded, WriteMoved
from coxless.savepoints.launcher.lifecycle.planning import is_whole
from coxless.savepoints.launcher.lifecycle.state import QUICK, Launcher, Phase, Write
from coxless.savepoints.machine import Saved

STALLED = 60.0
"""Seconds without progress, after which a write is given up."""
_STALLED_AT_A_STOP = 12.0
"""A scheduler kills the launcher soon after its SIGTERM, and the rescue has to come before that."""
_FROZEN = 5.0
"""Seconds without any event, beyond which the launcher itself has stood still."""
_SLOWEST_FLUSH = 1e7
"""Bytes per second. A call that gives no sign of progress gets the time for its own bytes."""
_REST = 9
"""After a write the disk rests so many times as long, since the writes take processor time from the training."""
_LONGEST_REST = 600.0
_RETRY = 10.0
"""Seconds from a failed checkpoint write to the next try, unless `--checkpoint-interval` is shorter."""
_RETRIES = 2
"""So often a write is repeated at once after an error, unless it is a periodic one."""
_BRIEF = 5.0
"""A final write that fails after more seconds than this is not repeated at once: the state is rescued first."""


def is_due(state: Launcher) -> bool:
    """Whether this machine can begin a periodic checkpoint."""
    own = state.checkpoints
    if not state.config.checkpoints or own.writes or own.order is not None:
        return False
    if state.rounds.urgent_at < math.inf:  # only if the ranks may not come to the last savepoint
        is_late = state.now - state.rounds.urgent_at >= state.config.grace / 4
        return is_late and not (own.failed or state.rounds.ledger.round or state.rounds.last_taken)
    return state.now >= own.next_at


def has(state: Launcher, order: Order) -> bool:
    """Whether the folder is known to have these parts."""
    own = state.checkpoints
    if order.target is Target.CHECKPOINT and order.saved == own.complete:
        return True
    return bool(order.parts) and all((order.target, order.saved, each) in own.written for each in order.parts)


def running(state: Launcher) -> list[Write]:
    """The writes that are not cancelled."""
    return [each for each in state.checkpoints.writes if not each.cancelled]


def write_time(state: Launcher) -> float:
    """How long a checkpoint takes at least; 0 if that is not known."""
    begun = (each.moved_at - each.began for each in running(state) if each.order.target is Target.CHECKPOINT)
    return max([state.costs.write, *begun])


def begin(state: Launcher, order: Order, out: Effects) -> Launcher:
    """Begin a write, and pin the slot that it reads."""
    own, ledger = state.checkpoints, state.rounds.ledger
    slot = _slot_of(state, order.saved) if order.parts and not order.fingerprints else None
    if slot is not None:
        state = state.with_rounds(ledger=machine.pin(ledger, slot))
    write = Write(own.begun + 1, order, state.now, state.now, pinned=slot)
    out.append(do.BeginWrite(write.number, order))
    return state.with_checkpoints(writes=(*own.writes, write), begun=write.number)


def _slot_of(state: Launcher, saved: Saved) -> int | None:
    ledger, pending = state.rounds.ledger, state.rounds.facts.saved
    if ledger.round is not None and pending is not None and pending.number == saved.number:
        return ledger.round.savepoint.slot
    return ledger.committed.slot if ledger.committed is not None and saved == state.latest else None


def cancel(state: Launcher, write: Write) -> Launcher:
    """Give a write up, and free its slot at once. Its thread ends when it next moves."""
    return _changed(state, write.number, write._replace(cancelled=True, pinned=None, moved_at=state.now))


def _changed(state: Launcher, number: int, *new: Write) -> Launcher:
    writes = (*(each for each in state.checkpoints.writes if each.number != number), *new)
    ledger, slots = state.rounds.ledger, [each.pinned for each in writes if each.pinned is not None]
    if ledger.pinned is not None and ledger.pinned not in slots:
        state = state.with_rounds(ledger=machine.pin(ledger, slots[0] if slots else None))
    return state.with_checkpoints(writes=writes)


def write_of(state: Launcher, number: int) -> Write:
    """A write whose thread has not returned."""
    return next(each for each in state.checkpoints.writes if each.number == number)


def moved(state: Launcher, event: WriteMoved) -> Launcher:
    """A write has made progress."""
    if (write := write_of(state, event.number)).cancelled:
        return state
    write = write._replace(moved_at=state.now, silent_bytes=event.silent_bytes)
    return _changed(state, write.number, write._replace(pinned=None) if event.released else write)


def after_pause(state: Launcher, seconds: float) -> Launcher:
    """Extend the writes' deadlines if the launcher was frozen for these seconds between two events."""
    if seconds <= _FROZEN:
        return state
    writes = (each._replace(moved_at=each.moved_at + seconds - _FROZEN) for each in state.checkpoints.writes)
    return state.with_checkpoints(writes=tuple(writes))


def ended(state: Launcher, event: WriteEnded, out: Effects) -> Launcher:
    """The thread of a write has returned."""
    write = write_of(state, event.number)
    state, order, seconds = _changed(state, write.number), write.order, state.now - write.began
    if order.fingerprints or (write.cancelled and event.failure):
        return state
    if order.read_only:
        return _without(state, order).with_checkpoints(complete=event.newest or state.checkpoints.complete)
    if failure := event.failure or _missing_commit(write, event):
        if event.is_fatal and order.target is Target.CHECKPOINT and state.end.result is not None:
            state = state.with_retries(are_over=True)
        if _may_retry(state, order, seconds):
            return state.with_checkpoints(retries=state.checkpoints.retries + 1)
        return _failed(state, write, failure, out)
    state = _without(state, order)
    own = state.checkpoints
    held = {each.saved.number for each in state.copies}
    kept = frozenset(each for each in own.written if each[0] is Target.RESCUE or each[1].number in held)
    state = state.with_checkpoints(
        written=kept | {(order.target, order.saved, each) for each in order.parts},
        bare=order if order.parts else own.bare,
    )
    if event.location is not None and (order.target is Target.RESCUE or order.saved != own.complete):
        out.append(do.TellWrite(order, seconds, event.location))
    if order.target is Target.RESCUE or write.cancelled:
        return state
    for other in running(state):
        if other.order.target is order.target and other.order.saved.tick < order.saved.tick:
            state = cancel(state, other)
    interval = state.config.checkpoint_interval
    return state.with_costs(write=seconds if order.parts else state.costs.write).with_checkpoints(
        complete=own.complete if event.location is None else order.saved,  # else another machine has the last part
        failed=False,
        next_at=state.now + min(_REST * seconds, _LONGEST_REST) if interval is None else write.began + interval,
    )


def _missing_commit(write: Write, event: WriteEnded) -> str:
    """The failure of a write that has returned without a commit, although it could leave that to no other machine."""
    order = write.order
    is_a_share = order.periodic or bool(order.parts)  # that of a machine which has just joined may be empty
    if event.location is not None or write.cancelled or (is_a_share and not is_whole(order.saved, order.parts)):
        return ""
    return "the folder does not show all its parts"


def _may_retry(state: Launcher, order: Order, seconds: float) -> bool:
    """Whether to repeat a write that no later one makes up for. At a stop the rescue needs most of the grace."""
    own, is_early = state.checkpoints, state.now < state.stop.since + state.stop.grace / 4
    is_wanted = order == own.order and order.target is Target.CHECKPOINT and own.retries < _RETRIES
    if state.end.result is not None and (seconds > _BRIEF or state.end.retries.failures):
        return False
    return is_wanted and is_early and {*order.parts} <= {*state.parts_of(order.saved)}


def _without(state: Launcher, order: Order) -> Launcher:
    return state.with_checkpoints(order=None, retries=0) if state.checkpoints.order == order else state


def _failed(state: Launcher, write: Write, reason: str, out: Effects) -> Launcher:
    seconds = state.now - write.began
    state, rest = _without(state, write.order), max(_RETRY, min(_REST * seconds, _LONGEST_REST))
    if (interval := state.config.checkpoint_interval) is not None:
        rest = min(rest, max(interval - seconds, QUICK))
    goes_on = write.order.target is Target.CHECKPOINT and state.end.result is None and not state.leaving
    out.append(do.TellWrite(write.order, seconds, None, reason, rest if goes_on else None))
    if write.order.target is Target.RESCUE:
        return state
    return state.with_checkpoints(failed=True, next_at=state.now + rest)


def settle(state: Launcher, out: Effects) -> Launcher:
    """End the writes that stand still or are in the way, and begin those that are wanted."""
    for write in running(state):
        if state.now - write.moved_at > (limit := _patience(state, write)):
            state = _stalled(cancel(state, write), write, limit, out)
        elif _is_exposed(state, write):
            state = cancel(state, write)
        elif write.pinned is not None and state.now - write.began >= QUICK:
            state = _make_room(state, write, out)
    own = state.checkpoints
    if own.order is not None:
        return _serve(state, own.order, out)
    if own.asked is not None and own.asked == state.latest:  # else this machine has not learnt of its commit yet
        return _begin_periodic(state.with_checkpoints(asked=None), own.asked, out)
    return _add_fingerprints(state, own.bare, out) if own.bare else state


def _is_exposed(state: Launcher, write: Write) -> bool:
    """Whether the next savepoint would overwrite its slot, since a later write has taken the ledger's only pin."""
    own = state.rounds
    goes_on = state.ring.phase is Phase.TRAINING and state.training.halt is None and not own.last_taken
    return goes_on and write.pinned == machine.free_slot(own.ledger) != own.ledger.pinned


def _patience(state: Launcher, write: Write) -> float:
    seconds = _STALLED_AT_A_STOP if state.leaving else STALLED
    if write.order.target is Target.CHECKPOINT and state.end.retries.failures and state.now >= retries.stop_at(state):
        seconds = QUICK
    return seconds + write.silent_bytes / _SLOWEST_FLUSH


def _stalled(state: Launcher, write: Write, limit: float, out: Effects) -> Launcher:
    if write.order.fingerprints:  # a resume then says that it is not checked
        return state
    if write.order.read_only:
        return _without(state, write.order)
    if (order := state.checkpoints.order) is not None and order.target is write.order.target and state.leaving:
        state = state.with_checkpoints(order=None)  # there is no time for a second attempt
    return _failed(state, write, f"the folder has not answered for {limit:.0f} s", out)


def _make_room(state: Launcher, write: Write, out: Effects) -> Launcher:
    """Give the next savepoint a third slot if a slow write holds the free one, or cancel the write for the last."""
    own = state.rounds
    if machine.free_slot(own.ledger) != own.ledger.pinned or state.ring.phase is not Phase.TRAINING:
        return state
    urgent = any(rounds.is_irreplaceable(state, each) for each in own.waiting)
    urgent = urgent and (own.urgent_at < math.inf or not write.order.permanent)
    if urgent and (write.has_room is False or not _is_worth_finishing(state, write)):
        return cancel(state, write)
    if write.has_room is None and (own.waiting or state.now >= own.next_at):
        out.append(do.MeasureRoom(write.number, state.costs.size * min(len(state.machines), 2)))
    return state


def room_measured(state: Launcher, event: RoomMeasured, out: Effects) -> Launcher:
    """Use three slots from now on, if they fit."""
    state = _changed(state, event.number, write_of(state, event.number)._replace(has_room=event.fits))
    if event.fits:
        return state.with_rounds(ledger=machine.add_slot(state.rounds.ledger))
    text = (
        "savepoints pause while a checkpoint is written, since a third copy of the state does not fit into memory. "
        "Give the job more memory, or raise --checkpoint-interval"
    )
    return state.once("no third slot", out, do.Warn(text))


def _is_worth_finishing(state: Launcher, write: Write) -> bool:
    """Whether an older write may end within the grace of a stop, while a new one would not."""
    deadline, seconds = state.stop.since + state.stop.grace, write_time(state)
    return write.began + seconds <= deadline < state.now + seconds


def _serve(state: Launcher, order: Order, out: Effects) -> Launcher:
    others = [each for each in state.checkpoints.writes if each.order.target is order.target]
    if any(each.order == order and not each.cancelled for each in others):
        return state
    if has(state, order) or set(order.parts) - {*state.parts_of(order.saved), *dict(order.remote)}:
        return _without(state, order)
    for other in others:
        # A cancelled write gets a moment to delete its files.
        if state.now - (other.moved_at if other.cancelled else other.began) < QUICK:
            return state
        if not other.cancelled and other.order.saved.tick >= order.saved.tick:
            return state
        if not other.cancelled and other.order.permanent and not state.leaving and state.rounds.urgent_at == math.inf:
            return state
        if not other.cancelled and not (state.leaving and _is_worth_finishing(state, other)):
            return cancel(state, other)
    return begin(state, order, out)


def _begin_periodic(state: Launcher, saved: Saved, out: Effects) -> Launcher:
    ring = state.ring
    if (
        ring.phase is not Phase.TRAINING
        or ring.start is None
        or any(each.pinned is not None for each in running(state))
    ):
        return state
    parts = ring.start.written_by(state.machines[ring.place]) if saved == ring.start.saved else (ring.part,)
    return begin(state, Order(Target.CHECKPOINT, saved, parts, periodic=True), out)


def _add_fingerprints(state: Launcher, bare: Order, out: Effects) -> Launcher:
    """Write them beside their checkpoint once its next step is over, between two writes, which may prune it."""
    is_over = bare.saved != state.latest or bare.saved.number in state.checkpoints.fingerprinted
    if running(state) or not (is_over or state.ring.phase is Phase.LEAVING):
        return state
    state = state.with_checkpoints(bare=None)
    if bare.target is Target.CHECKPOINT and state.checkpoints.failed:
        return state
    return begin(state, bare._replace(fingerprints=True, permanent=False), out)
