"""The state machine's actions for one optimizer update (begin, reduce, apply, roll back), and for a call's end."""

import logging
import time

from coxless._internal.trees.digests import WHOLE, kind_of
from coxless.errors import CollectiveError, NoProgressError
from coxless.metrics.catalogue import POSITION
from coxless.metrics.counts import COUNTS
from coxless.training.driver import last_state
from coxless.training.driver.attempt import Attempt
from coxless.training.driver.context import FLUSH, Context
from coxless.training.driver.journal import Entry, scalars
from coxless.training.driver.outcome import record_end
from coxless.training.group.streams import sticky_error
from coxless.training.machine import state as machine
from coxless.training.machine.restore import Ending
from coxless.training.machine.state import Ballot, Event, Kind
from coxless.training.machine.steps import may_save
from coxless.training.state.loop_structure import LoopStructure
from coxless.training.state.several import drop_gradients, states_of

logger = logging.getLogger(__name__)

_NOT_FINITE = "the gradients are NaN or infinite. Lower the learning rate, or look for a bad sample"
_GO_BACK = (
    "A resume takes the script's new rate. If it fails at once, the checkpoint had diverged already: delete the newest "
    "ones, or give another folder to begin again"
)
_EMPTY = (
    "no rank has a gradient for its samples. If they do not fit into memory while ranks are missing, use "
    "micro_batches() or --min-ranks; to skip a batch on purpose, set step.weight = 0"
)
_LOST = (
    "position %d: a step has failed in which the loop body changed %s for the first time. That was too large to be "
    "copied beforehand, so this rank's state is lost, and it needs that of a peer or of a checkpoint. Make such a "
    "change after the update, in an observer at 'applied', or undo it in a `finally` block"
)


def begin(context: Context) -> Event:
    """Prepare a run of the loop body: clear the gradients, take the rollback snapshot, and seed the RNGs.

    Create `context.attempt`, and return the event `Began`, with the ranks that share the batch.
    """
    state = context.state
    if context.machine.ballot is Ballot.UNUSED:
        context.count_attempt()
    if context.loop_structure is None or context.loop_structure.call != context.machine.call:
        context.loop_structure = LoopStructure(state, context.machine.call)
        context.storage.set_up.loop_begins()
    context.graph_guard.install(state.optimized)
    drop_gradients(state.optimizer)
    if digest := due_digest(context):  # before the forward pass changes the buffers
        _check_weights(context, kind_of(digest) & WHOLE)
    context.copy_if_due()
    is_first = not context.trained and not (state.position and context.plan.juniors)  # else a peer has run the body
    # Last: hashing or saving a tensor with a copy-on-write clone would copy it.
    context.snapshot.snapshot(is_first=is_first)
    context.optimizer_states = states_of(state.optimizer)
    context.seed()
    parcel, context.parcel = context.parcel, None
    context.attempt = Attempt(context, digest or None, context.policy.on_error, parcel)
    context.since = time.monotonic()
    return machine.Began(frozenset(context.attempt.roster))


def due_digest(context: Context) -> int:
    """Return the weight checksum that the ranks compare in this step, or 0 if none is due.

    This also moves the schedule of those comparisons on to the present global step. The checksum may cover all weights
    if a checkpoint is due, as when this rank has just become the checkpoint writer. Call it before
    `Context.copy_if_due`, after which the saver no longer reports that change of writer.
    """
    state, saver, every = context.state, context.storage.saver, context.policy.compare_every
    state.schedule = state.schedule.at(state.position)
    whole = saver is not None and (
        state.schedule.guards_checkpoint(every, saver.interval)
        or saver.takes_over(state.position, first=may_save(context.machine))
    )
    return state.due_digest(every, whole=whole)


def reduce(context: Context) -> Event:
    """All-reduce the gradients, unless `step.average()` has done so, and check for NaN or missing gradients.

    Return the event `Reduced`, also for an update that is skipped. Raises CollectiveError if the step must be retried,
    and NoProgressError if too many updates in a row were skipped.
    """
    attempt, position = context.attempt, context.state.position
    assert attempt is not None
    if slow := context.budget.took(position, context.crew.iteration, time.monotonic() - context.since - attempt.waited):
        context.crew.publish(*slow)
    context.since = time.monotonic()
    context.snapshot.note_writes()
    update = attempt.finish()
    assert context.loop_structure is not None
    context.loop_structure.check()
    context.state.attributes.check(has_samples=attempt.step.weight > 0)
    if update.total > 0:
        context.body_guard.check_gradients()
        context.graph_guard.check(is_empty=update.empty)
    scaled = context.state.scaler is not None and context.state.scaler.scaler.is_enabled()
    checks = update.total > 0 and context.policy.check_finite and not scaled
    if not attempt.conclude(not checks or context.participants.averager.finite()):
        _confirm(context)
        if context.budget.claim_nan_retry(position):
            raise CollectiveError("the gradients are NaN or infinite")
        context.budget.record_update(position, _NOT_FINITE, _GO_BACK)
        context.snapshot.buffers.roll_back()
        attempt.update = update._replace(total=0.0)
    elif update.empty and attempt.step._cut is not None:
        _confirm(context)
        missing = context.machine.expected - context.machine.ranks
        if missing and context.await_ranks(missing) != missing:  # their samples may not fit on the remaining ranks
            raise CollectiveError("no rank has a gradient, and ranks that were missing have come back")
        context.feed(machine.Waited(missing))
        context.budget.record_update(position, _EMPTY)
    elif update.total > 0:
        context.budget.record_update(position, None)
    return machine.Reduced(update.early, unanimous=context.participants.group.may_be_stale)


def _confirm(context: Context) -> None:
    with context.replica.together("a skipped update"):
        context.participants.group.confirm()


def apply(context: Context) -> Event:
    """Step the optimizer and the scheduler for a committed update, and return `Applied` for the state machine."""
    assert context.attempt is not None and context.attempt.update is not None
    state, update = context.state, context.attempt.update
    context.seed_update()
    state.apply(update.total, update.metric, update.positions)
    iteration = context.crew.iteration
    state.reported, state.stamp = dict(context.attempt.reported), f"{iteration.epoch} {iteration.number}"
    return machine.Applied(state.position)


def applied(context: Context) -> Event:
    """Announce an applied update to the observers and the store, and check that the state is still serializable.

    Return `Done`. An unserializable state raises TypeError after the job's first update, and is only logged later.
    """
    state, first, context.trained = context.state, not context.trained, True
    context.tell("applied", position=state.position)  # before the check: an observer may change registered objects
    COUNTS.tell(POSITION, None, state.position)
    if context.machine.first:
        context.progress.reached(state.position, context.policy.start_over_until)
    if not context.memory.is_written and state.position > context.policy.start_over_until:
        context.memory.write(state.position)
    context.publish_result()
    try:
        state.check()
    except TypeError as error:
        if first and context.attempt is not None and not context.attempt.step.position:
            raise  # nothing is lost yet
        logger.error("from position %d on the state cannot be sent, so no rank can join: %s", state.position, error)
    return machine.Done()


def roll_back(context: Context) -> Event:
    """Roll back an uncommitted step: drop the gradients, and restore the snapshot from before the loop body.

    Return `Done`. If the body has changed tensors that the snapshot has no copy of, this rank's training state is
    marked as unusable. It then takes that of a peer, or of the last checkpoint.
    """
    context.state.optimizer.zero_grad()
    if context.attempt is not None:
        context.attempt.pending_buffers.hide()
    context.snapshot.forget_layout()
    if sticky_error(context.state.device) is not None:  # the state there is lost, and each copy would raise again
        context.feed(machine.Loading())
        return machine.Done()
    if lost := context.snapshot.lost():
        logger.error(_LOST, context.state.position, " and ".join(lost))
        context.feed(machine.Loading())
    context.snapshot.roll_back()
    return machine.Done()


def work(context: Context) -> Event:
    """Do the work of the present trainer call, other than a training step, and return `Done`.

    For `evaluate`, `once` or a sum over the ranks, call `context.work`, and put its value into `context.result`. At a
    loop's end, check the weights for NaN, and write a checkpoint if this rank is the writer. At the script's end,
    save the last state, if that is this rank's duty, and publish the end.
    """
    now = context.machine
    context.result = None
    if now.kind is Kind.LOOP:
        _check_weights(context)
        if may_save(now):
            context.storage.save_together(context.checkpoint)
    elif now.kind is Kind.CLOSE:
        last_state.before_last_vote(context)
        total = loop.total if (loop := context.journal.last_loop()) else 0
        ending = Ending(now.position, total, now.owner, now.roster | now.ranks)
        record_end(context, ending)
        context.progress.ended(ending, now.number)
    else:
        context.result = context.work()
    return machine.Done()


def complete(context: Context) -> Event:
    """Finish the script's present `DataParallel` call (a loop, `evaluate`, `once` or a sum), and return `Done`.

    This rank records the call's result and, if it is up to date, keeps the training state. A peer that restarts later
    receives both, and so can skip the call. The process group is released, except after a `break`. If seeding is on,
    the global RNGs are seeded for the code after the call. After a loop, the gradients are cleared, and its last global
    step is written to the store, unless a `break` has ended it.
    """
    now = context.machine
    assert now.kind is not None
    if now.kind is Kind.LOOP and not context.broke:  # after a `break`, `Driver.leave` has kept result and state
        context.result = scalars(context.state.values.state_dict())
    entry = Entry(int(now.kind), now.total, now.position, now.stopped, context.result, context.state.reported)
    context.journal.entries[now.call :] = [entry]
    if not context.broke:
        context.keep_final()
    context.seed("after", now.call + 1)
    context.graph_guard.remove()
    context.snapshot.forget_layout()
    if now.stopped:  # peers may still need the group for a collective that has finished here
        context.participants.drop_averager()
    else:
        context.participants.leave_group(context.crew.iteration, flush=FLUSH)
    if now.kind is Kind.LOOP:
        context.loop_structure = None
        context.storage.set_up.loop_ended()
        context.state.optimizer.zero_grad()
        if not now.stopped:
            context.progress.finished(Ending(now.position, now.total, now.owner, now.roster))
    return machine.Done()


def _check_weights(context: Context, slices: int = WHOLE) -> None:
    if name := context.state.first_nan(slices):
        told = f"position {context.state.position}: parameter {name!r} has values that are NaN, on all ranks"
        if context.policy.check_finite:
            raise NoProgressError(
                f"{told}. Go on from the last finite checkpoint, with a lower learning rate. {_GO_BACK}"
            )
        logger.error("%s. The last finite checkpoint is kept", told)
