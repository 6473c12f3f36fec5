"""How a rank that lacks the state of the training gets it from one that holds it.

A transfer that fails costs the rank that joins, never one that holds the state: a source that cannot send says so and
goes on, and so does everybody but the rank that could not take the state over.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any

import torch

from coxless.errors import (
    CollectiveError,
    CorruptStateError,
    DamagedStateError,
    DivergedError,
    StateMismatchError,
    StateTransferError,
)
from coxless.training.group.agreement import exchange_rows, odd_ones
from coxless.training.group.crew_interface import IterationLike
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.state.placement import ON_DEVICE
from coxless.training.state.structure import Words, differences
from coxless.training.state.training_state import TrainingState
from coxless.training.state.transfer import broadcast_state, digest_of, refuse_state

logger = logging.getLogger(__name__)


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


def hand_over(
    group: EpochGroup,
    iteration: IterationLike,
    source: int,
    *,
    give: Callable[[], dict[str, Any]],
    take: Callable[[dict[str, Any]], dict[str, Any]] | None,
    device: torch.device,
) -> None:
    """Brings the state of participant `source` to all that take it. When it returns, they have it.

    Args:
        group: The participants.
        iteration: Theirs.
        source: Who sends, by index.
        give: Returns the state, on the source.
        take: Loads a state and returns the own one after that; None if this rank does not need it.
        device: Where tensors must lie to be sent.

    Raises:
        StateTransferError: On a rank that could not take it over, which must not go on.
        CollectiveError: On all others then.
    """
    failure: Exception | None = None
    if group.index == source:
        _give(group, give, source, device)
    else:
        me, given = rank_of(iteration, group.index), f"the state of rank {rank_of(iteration, source)}"
        try:
            came = broadcast_state(group, None, source, device=device, keep=take is not None)
        except DamagedStateError as error:
            failure = error
        except (StateTransferError, CorruptStateError) as error:
            group.close()  # of something that is no state it is not known how much of it is still to come
            if take is None:
                raise CollectiveError(f"{given}: {error}") from None
            raise StateTransferError(f"rank {me} cannot join: {given}: {error}") from None
        else:
            if take is not None:
                failure = _take(take, came)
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


def _give(group: EpochGroup, give: Callable[[], dict[str, Any]], source: int, device: torch.device) -> None:
    """Sends the state. What cannot be sent is told, and is no reason for this rank to end."""
    try:
        state = give()
        digests = {part: digest_of(value) for part, value in state.items() if part != ON_DEVICE}
        tree = {"state": state, "digests": digests}
    except Exception as error:  # noqa: BLE001  (of the user's own state_dict, too: told, here and on the rank that joins)
        reason = f"{type(error).__name__}: {error}"
        logger.error("this rank holds the state and cannot send it, so no rank can join: %s", reason)
        refuse_state(group, reason, source, device=device)
        group.close()
        raise CollectiveError(f"this rank cannot send the state: {reason}") from None
    broadcast_state(group, tree, source, device=device)


def _take(take: Callable[[dict[str, Any]], dict[str, Any]], came: object) -> Exception | None:
    """Takes over what came, and looks whether it is now what was sent. Returns what went wrong."""
    match came:
        case {"state": dict(tree), "digests": dict(digests)}:
            pass
        case _:
            return CorruptStateError("what came is not the state of a training")
    try:
        own = take(tree)
        other = [part for part in digests if digest_of(own.get(part)) != digests[part]]
    except Exception as error:  # noqa: BLE001  (raised by the caller, once the others know)
        return error
    told = f"what was loaded is not what was sent, in {', '.join(other)}: does its load_state_dict change it?"
    return StateTransferError(told) if other else None


def rank_of(iteration: IterationLike, index: int) -> int:
    """The rank of a participant."""
    return int(iteration.participants[index].rank)


def ranks_of(iteration: IterationLike, indices: Sequence[int]) -> str:
    """Some participants, in words."""
    ranks = [str(rank_of(iteration, index)) for index in indices]
    return f"rank {ranks[0]}" if len(ranks) == 1 else f"ranks {', '.join(ranks)}"
