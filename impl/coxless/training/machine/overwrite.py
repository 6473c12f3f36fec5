"""Decides whether a state transfer may write directly into the receiver's tensors."""

from collections.abc import Sequence

from coxless.training.machine.state import Freshness, State, Status


def may_overwrite(state: State, rows: Sequence[Status], start_over_until: float) -> bool:
    """Return whether this rank may receive the training state in place, without a second copy.

    If the sender dies half-way, the receiver's own training state is corrupt. So this is allowed only if the job will
    not need that state.

    Args:
        state: The state of the receiver's training state machine, after the rendezvous.
        rows: The status of each participant at that rendezvous.
        start_over_until: Up to this global step, a job that has lost its state restarts from the initial weights.
    """
    assert state.plan is not None
    if state.holds:
        return False
    holders = sum(row.freshness == Freshness.CURRENT for row in rows)
    # A second holder is no backup while they wait in a sum: all fail when one of them is gone for good.
    if state.freshness is Freshness.TORN or (holders > 1 and not state.plan.source.suspended):
        return True
    # If the holders die, the job goes on from a stale copy, or up to `start_over_until` from a fresh one.
    return holders > 0 and state.freshness is Freshness.FRESH and state.plan.source.position > start_over_until
