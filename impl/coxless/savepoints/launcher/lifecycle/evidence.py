"""M12: a launcher deletes a rescued copy, or exits with 0, only on evidence of a checkpoint that is at least as new.

Evidence is a commit that the storage has confirmed to some launcher of this job. Neither written parts nor the memory
of other machines count. Only a job that has finished without a checkpoint folder needs none.
"""

from coxless.savepoints.launcher.lifecycle import checkpoints
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle.effects import Effects, Target
from coxless.savepoints.launcher.lifecycle.state import Launcher, Phase
from coxless.savepoints.machine import Saved
from coxless.savepoints.records import Ending, Outcome


def needs_state(state: Launcher) -> bool:
    """Whether the job's state has to outlive it."""
    ending = state.end.ending
    return state.config.checkpoints or ending is None or ending.outcome is not Outcome.FINISHED


def is_confirmed(state: Launcher, saved: Saved) -> bool:
    """Whether there is evidence for this savepoint, or for a later one."""
    known = state.checkpoints.complete, state.checkpoints.gathered
    return any(each is not None and each.tick >= saved.tick for each in known)


def discard_redundant_copies(state: Launcher, out: Effects) -> Launcher:
    """As the launcher leaves, delete from its rescue folder what the rule allows. Nothing else deletes there."""
    if state.ring.phase is not Phase.LEAVING:
        return state
    writes = [each for each in checkpoints.running(state) if each.order.target is Target.RESCUE]
    copies = {saved for target, saved, _ in state.checkpoints.written if target is Target.RESCUE}
    for saved in sorted(copies.union(each.order.saved for each in writes)):
        if needs_state(state) and not is_confirmed(state, saved):
            continue
        for write in writes:
            state = checkpoints.cancel(state, write) if write.order.saved == saved else state
        out.append(do.DiscardBackup(saved))
        own, copy = state.checkpoints, (Target.RESCUE, saved)
        state = state.with_checkpoints(
            written=frozenset(each for each in own.written if each[:2] != copy),
            order=None if own.order and own.order[:2] == copy else own.order,
            bare=None if own.bare and own.bare[:2] == copy else own.bare,
        )
    return state


def unconfirmed_result(state: Launcher) -> Saved | None:
    """The last savepoint of a finished training, if the checkpoint folder is not known to have it."""
    result = state.end.result
    if not state.config.checkpoints or result is None or result.outcome is not Outcome.FINISHED:
        return None
    last = max(filter(None, (state.checkpoints.final, state.latest)), key=lambda each: each.tick, default=None)
    return None if last is None or is_confirmed(state, last) else last


def checked_result(state: Launcher) -> Launcher:
    """Turn a success without evidence into a failure."""
    if (last := unconfirmed_result(state)) is None:
        return state
    reason = (
        f"the training has finished, but the checkpoint folder has not confirmed step {last.step}. Resume from the "
        "rescue folder if a log names one, or run the same command again to go on from the newest checkpoint"
    )
    return state.with_end(result=Ending(Outcome.FAILED, reason))
