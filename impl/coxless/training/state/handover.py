"""How a rank that lacks the state of the training gets it from one that holds it.

A transfer that fails costs the rank that joins, never one that holds the state: a source that cannot send says so and
goes on, and so does everybody but the rank that could not take the state over.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any

import torch

from coxless._internal.state.placement import ON_DEVICE
from coxless.errors import (
    CollectiveError,
    CorruptStateError,
    StateMismatchError,
    StateTransferError,
)
from coxless.training.group.agreement import exchange_rows, odd_ones
from coxless.training.group.crew_interface import IterationLike
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.state.delta.base import Base
from coxless.training.state.delta.loaded import Received
from coxless.training.state.delta.manifest import Path
from coxless.training.state.delta.transfer import UnreceivedStateError, UnsendableStateError, synchronize
from coxless.training.state.structure import Words, differences
from coxless.training.state.training_state import TrainingState
from coxless.training.state.transfer import broadcast_state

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
    # What is carried comes with the state, unless this rank holds that already, or has just received it.
    holds = iteration.holders[group.index] or mine["agreed"] == theirs["agreed"]
    halves_ = [half for half in mine if half == "agreed" or holds]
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


def hand_over(
    group: EpochGroup,
    iteration: IterationLike,
    source: int,
    *,
    give: Callable[[], dict[str, Any]],
    take: Callable[[dict[str, Any]], dict[str, Any]] | None,
    device: torch.device,
    receivers: Sequence[int] | None = None,
    holders: Sequence[int] = (),
    base: Base | None = None,
    replicated: Callable[[Path], bool] = lambda path: False,
    home: torch.device | None = None,
) -> None:
    """Brings the state of participant `source` to all that take it. When it returns, they have it.

    Args:
        group: The participants.
        iteration: Theirs.
        source: Who sends, by index.
        give: Returns the state, on the source and the holders.
        take: Loads a state and returns the own one after that; None if this rank does not need it.
        device: Where tensors must lie to be sent.
        receivers: Who takes it, by index. By default all but the source.
        holders: Who may help to send it.
        base: See `synchronize`.
        replicated: See `synchronize`.
        home: See `synchronize`.

    Raises:
        StateTransferError: On a rank that could not take it over, which must not go on.
        CollectiveError: On all others then.
    """
    me, given = rank_of(iteration, group.index), f"the state of rank {rank_of(iteration, source)}"
    failure: BaseException | None = None
    try:
        came = synchronize(
            group,
            give,
            sources=[source, *(index for index in holders if index != source)],
            receivers=[index for index in range(group.size) if index != source] if receivers is None else receivers,
            base=base,
            replicated=replicated,
            device=device,
            home=home,
            ranks=[rank_of(iteration, index) for index in range(group.size)],
        )
    except UnsendableStateError as error:
        logger.error("this rank holds the state and cannot send it, so no rank can join: %s", error)
        raise CollectiveError(f"this rank cannot send the state: {error}") from None
    except UnreceivedStateError as error:
        failure = error.__cause__
    except (StateTransferError, CorruptStateError) as error:
        group.close()  # of something that is no state it is not known how much of it is still to come
        if take is None:
            raise CollectiveError(f"{given}: {error}") from None
        raise StateTransferError(f"rank {me} cannot join: {given}: {error}") from None
    else:
        if take is not None and group.index != source:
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


def _take(take: Callable[[dict[str, Any]], dict[str, Any]], came: object) -> Exception | None:
    """Takes over what came, and looks whether it is now what was sent. Returns what went wrong."""
    if not isinstance(came, dict):
        return CorruptStateError("what came is not the state of a training")
    try:
        sent = {part: Received(value) for part, value in came.items() if part != ON_DEVICE}
        own = take(came)
        other = [part for part in sent if not sent[part].equals(own.get(part))]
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
