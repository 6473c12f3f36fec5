"""How a rank that lacks the state of the training gets it from one that holds it, and who may be the one that gives it.

A transfer that fails costs the rank that joins, never one that holds the state: a source that cannot send says so and
goes on, and so does everybody but the rank that could not take the state over.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

import torch

from coxless.errors import (
    CollectiveError,
    CorruptStateError,
    DamagedStateError,
    DivergedError,
    StateLostError,
    StateMismatchError,
    StateTransferError,
)
from coxless.training.group.agreement import Meeting, exchange_rows, halves, meet, odd_ones
from coxless.training.group.crew_interface import IterationLike
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.state.structure import Words, differences
from coxless.training.state.training_state import TrainingState
from coxless.training.state.transfer import broadcast_state, refuse_state

logger = logging.getLogger(__name__)


def meet_all(
    group: EpochGroup,
    state: TrainingState,
    iteration: IterationLike,
    *,
    holds: bool,
    reached: int,
    device: torch.device,
) -> list[Meeting]:
    """Compares what the participants train and hold, before they exchange anything whose size depends on it.

    holds: whether this rank holds the state. reached: how far the training had come, by a word in the store, or -1.

    Raises StateMismatchError on the ranks that train something else than those that hold the state (than most of
    them, where these differ), and CollectiveError on all others then; DivergedError on all when those that hold the
    state hold different ones.
    """
    state.look_again()
    fixed, carried = map(halves, state.fingerprints())
    weights = halves(state.weights_digest()) if holds else (0, 0)
    mine = Meeting(state.position, state.torn, state.known, fixed, carried, weights, reached)
    rows = meet(group, mine, device=device)
    holders = [index for index, holder in enumerate(iteration.holders) if holder]
    if holders:
        reference, odd = odd_ones([(row.fixed, row.carried) for row in rows], holders)
        odd += [index for index, row in enumerate(rows) if index not in holders and row.fixed != rows[reference].fixed]
    else:
        reference = _furthest(rows, range(len(rows)))
        odd = [index for index, row in enumerate(rows) if row.fixed != rows[reference].fixed]
    refuse_odd_ones(group, state, iteration, reference, odd, device=device)
    if holders:
        compare(iteration, holders, [(row.position, row.weights) for row in rows])
    return rows


def refuse_odd_ones(
    group: EpochGroup,
    state: TrainingState,
    iteration: IterationLike,
    reference: int,
    odd: Sequence[int],
    *,
    device: torch.device,
) -> None:
    """Tells those that train something else in what they differ.

    Raises StateMismatchError there, and CollectiveError on all others.
    """
    if not odd:
        return
    structure = state.structure()
    mine: dict[str, Words] = {"agreed": structure.agreed, "carried": structure.carried}
    theirs = broadcast_state(group, mine, reference, device=device)
    other = rank_of(iteration, reference)
    if group.index not in odd:
        raise CollectiveError(f"{ranks_of(iteration, odd)} trains something else than rank {other}, and was told so")
    # What is carried comes with the state, unless this rank should hold that already.
    halves_ = [half for half in mine if half == "agreed" or iteration.holders[group.index]]
    told = "; ".join(filter(None, (differences(mine[half], theirs[half]) for half in halves_)))
    raise StateMismatchError(
        f"rank {rank_of(iteration, group.index)} trains something else than rank {other}, which holds the state: "
        f"{told}. Build the same model, optimizer, scheduler and DataParallel on every rank, and change them at "
        "the same position on all"
    )


def refuse_other_samples(
    group: EpochGroup, iteration: IterationLike, mine: str, said: Sequence[float], advice: str, *, device: torch.device
) -> None:
    """Tells those that load other samples than most in what they differ.

    Args:
        group: The participants.
        iteration: Its number is that of the step.
        mine: What this one loads, in words.
        said: A number of each participant for what it loads; 0 where it does not know.
        advice: What the user can do about it.
        device: Where tensors must lie to be sent.

    Raises:
        StateMismatchError: On those that differ.
        CollectiveError: On all others.
    """
    if len({*said} - {0.0}) < 2:
        return
    reference, odd = odd_ones(said, [index for index, number in enumerate(said) if number])
    theirs = broadcast_state(group, mine, reference, device=device)
    other = rank_of(iteration, reference)
    if group.index not in odd:
        raise CollectiveError(f"{ranks_of(iteration, odd)} loads other samples than rank {other}, and was told so")
    raise StateMismatchError(
        f"rank {rank_of(iteration, group.index)} loads other samples than rank {other}, so some would be lost, "
        f"and others would count twice. Here: {mine}. There: {theirs}. {advice}"
    )


def compare(iteration: IterationLike, indices: Sequence[int], states: Sequence[tuple[int, tuple[int, int]]]) -> None:
    """Raise DivergedError unless these participants are at the same position with the same weights."""
    held: dict[tuple[int, tuple[int, int]], list[int]] = {}
    for index in indices:
        held.setdefault(states[index], []).append(index)
    if len(held) > 1:
        told = "; ".join(
            f"{ranks_of(iteration, who)} at position {position} with weights {high:08x}{low:08x}"
            for (position, (high, low)), who in held.items()
        )
        raise DivergedError(
            f"ranks that should hold the same state hold different ones: {told}. Nobody can tell which is right: go on "
            "from a checkpoint, and look for what only some ranks do, such as a step outside of the loop"
        )


def choose_source(iteration: IterationLike, rows: Sequence[Meeting], *, start_over: bool) -> int:
    """Who gives the state, by index.

    Where nobody holds it, the furthest: in a founding crew any, else only one whose state somebody trained or loaded.
    Raises StateLostError.
    """
    holders = [index for index, holder in enumerate(iteration.holders) if holder]
    if holders:
        source = odd_ones([(row.fixed, row.carried) for row in rows], holders)[0]
        further = [
            index
            for index, row in enumerate(rows)
            if row.known and not row.torn and row.position > rows[source].position
        ]
        if further:
            logger.warning(
                "%s brings a state of position %d, and the others go on from position %d: what it brings is dropped. "
                "To go on from there, start all ranks again with its checkpoint",
                ranks_of(iteration, further[:1]),
                rows[further[0]].position,
                rows[source].position,
            )
        return source
    whole = [index for index, row in enumerate(rows) if not row.torn]
    reached = max(row.reached for row in rows)
    if not whole:
        raise StateLostError(
            "an update was interrupted half-way and nobody holds the state: load_state_dict a checkpoint"
        )
    if reached < 1:
        return _furthest(rows, whole)
    known = [index for index in whole if rows[index].known]
    if not known and not start_over:
        raise StateLostError(
            f"every rank that held the state is gone. The training had come to position {reached} or further. Give a "
            "checkpoint to load_state_dict, before steps, on one rank at least; or make the DataParallel with "
            "start_over=True to begin again from nothing"
        )
    source = _furthest(rows, known or whole)
    logger.warning(
        "nobody holds the state any more, which had come to position %d at least; going on from position %d, which "
        "rank %d brings",
        reached,
        rows[source].position,
        rank_of(iteration, source),
    )
    return source


def hand_over(
    group: EpochGroup,
    state: TrainingState,
    iteration: IterationLike,
    source: int,
    *,
    holds: bool,
    carried: tuple[int, int],
    device: torch.device,
) -> None:
    """Brings the state of participant `source` to all that do not hold it. When it returns, everybody does.

    carried: the fingerprint that the source has of what comes with the state.

    Raises StateTransferError on a rank that could not take it over, which must not go on, and CollectiveError on all
    others then.
    """
    failure: Exception | None = None
    if group.index == source:
        _give(group, state, source, device)
    else:
        me, given = rank_of(iteration, group.index), f"the state of rank {rank_of(iteration, source)}"
        try:
            came = broadcast_state(group, None, source, device=device, keep=not holds)
        except DamagedStateError as error:
            failure = error
        except (StateTransferError, CorruptStateError) as error:
            group.close()  # of something that is no state it is not known how much of it is still to come
            if holds:
                raise CollectiveError(f"{given}: {error}") from None
            raise StateTransferError(f"rank {me} cannot join: {given}: {error}") from None
        else:
            if not holds:
                failure = _take(state, came, carried)
    try:
        rows, _ = exchange_rows(group, [float(failure is not None)], device=device)
    except CollectiveError:
        if failure is None:
            raise
        rows = []
    if failure is not None:
        raise StateTransferError(
            f"rank {me} cannot take over {given}: {type(failure).__name__}: {failure}"
        ) from failure
    failed = [index for index, (lacks,) in enumerate(rows) if lacks]
    if failed:
        raise CollectiveError(f"{ranks_of(iteration, failed)} could not take over the state")


def _give(group: EpochGroup, state: TrainingState, source: int, device: torch.device) -> None:
    """Sends the state. What cannot be sent is told, and is no reason for this rank to end."""
    try:
        tree = {"state": state.state_dict(), "digests": state.digests()}
    except Exception as error:  # noqa: BLE001  (of the user's own state_dict, too: told, here and on the rank that joins)
        reason = f"{type(error).__name__}: {error}"
        logger.error("this rank holds the state and cannot send it, so no rank can join: %s", reason)
        refuse_state(group, reason, source, device=device)
        group.close()
        raise CollectiveError(f"this rank cannot send the state: {reason}") from None
    broadcast_state(group, tree, source, device=device)


def _take(state: TrainingState, came: object, carried: tuple[int, int]) -> Exception | None:
    """Takes over what came, and looks whether it is now what was sent. Returns what went wrong."""
    match came:
        case {"state": dict(tree), "digests": dict(digests)}:
            pass
        case _:
            return CorruptStateError("what came is not the state of a training")
    try:
        state.load_state_dict(tree)
        own = state.digests()
    except Exception as error:  # noqa: BLE001  (raised by the caller, once the others know)
        state.torn = True
        return error
    other = [part for part in digests if own.get(part) != digests[part]]
    if other:
        state.torn = True
        return StateTransferError(
            f"what was loaded is not what was sent, in {', '.join(other)}: does its load_state_dict change it?"
        )
    if halves(state.fingerprints()[1]) != carried:
        state.torn = True
        return StateTransferError(
            "frozen parameters, parameter groups or buffers are not as they are on the rank that sent them"
        )
    return None


def _furthest(rows: Sequence[Meeting], indices: Sequence[int]) -> int:
    """The first of those that are furthest; at the same position one that was trained or loaded comes first."""
    return max(indices, key=lambda index: (not rows[index].torn, rows[index].position, rows[index].known, -index))


def rank_of(iteration: IterationLike, index: int) -> int:
    """The rank of a participant."""
    return int(iteration.participants[index].rank)


def ranks_of(iteration: IterationLike, indices: Sequence[int]) -> str:
    """Some participants, in words."""
    ranks = [str(rank_of(iteration, index)) for index in indices]
    return f"rank {ranks[0]}" if len(ranks) == 1 else f"ranks {', '.join(ranks)}"
