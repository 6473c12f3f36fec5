"""Sends the training state to joining ranks, and refuses ranks whose model or data differs.

A failed transfer ends the joining rank, never one that has the training state. A sender that cannot send reports that
and continues, and so does every rank except the one that could not load the state.
"""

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
    """Raises StateMismatchError on the ranks in `odd`, and CollectiveError on the rest. Does nothing if `odd` is empty.

    `odd` has the ranks whose model, optimizer or options were found to differ from those of `reference`. Both are
    indices in the process group, all of whose ranks must call this. The StateMismatchError lists the differences.
    """
    if not odd:
        return
    structure = state.structure()
    mine: dict[str, Words] = {"agreed": structure.agreed, "carried": structure.carried}
    theirs = broadcast_state(group, mine, reference, device=device)
    other = rank_of(iteration, reference)
    if group.index not in odd:
        raise CollectiveError(f"{ranks_of(iteration, odd)} trains something else than rank {other}, and was told so")
    # A load overwrites the `carried` part, so it counts only if this rank has the training state, or just received it.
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
    """Raises on all ranks if some rank's training data differs from the majority's. All ranks must call it.

    Args:
        group: The participants' process group.
        iteration: The current iteration, which maps group indices to ranks.
        mine: A description of this rank's data, for the error message.
        said: For each group index the number to compare, such as its dataset's hash or length; 0 leaves that rank out.
            All ranks pass the same list.
        advice: The remedy, for the end of the error message.
        device: The device on which the backend takes tensors.

    Raises:
        StateMismatchError: On the ranks that differ. It describes their data and the majority's.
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
    """Sends the training state from `source` to the receivers, and returns once all have loaded and verified it.

    Args:
        group: The participants' process group. All of them must call this.
        iteration: The current iteration, which maps group indices to ranks.
        source: The sender's group index.
        give: Returns the state dict to send. Called only on `source` and `holders`.
        take: Loads a received state dict, and returns this rank's state dict afterwards, which must equal it. Pass
            None on a rank that loads nothing.
        device: The device on which the backend takes tensors.
        receivers: The receivers' group indices. By default all but the source.
        holders: The group indices of the ranks that have the same training state, and may help to send.
        base: The tensors that this receiver has already. The parts of them that equal the sender's are not sent.
        replicated: Says by its path in the state dict whether a tensor is equal on all holders, so any may send it.
        home: The device for new tensors, by default `device`. Those on the CPU at the sender stay on the CPU.

    Raises:
        StateTransferError: On a receiver that could not store or load the state, and on every receiver if `source`
            cannot serialize it. Such a rank must not continue.
        CollectiveError: On all other ranks in those cases, or if a collective fails.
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
        group.close()  # after a bad header, the length of the rest is unknown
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
    """Loads the received state dict `came` with `take`, and returns the error, or None on success.

    `take` returns this rank's state dict after the load. It is an error if that differs from `came`.
    """
    if not isinstance(came, dict):
        return CorruptStateError("what came is not the state of a training")
    try:
        sent = {part: Received(value) for part, value in came.items() if part != ON_DEVICE}
        own = take(came)
        other = [part for part in sent if not sent[part].equals(own.get(part))]
    except Exception as error:  # noqa: BLE001  (raised by the caller, once the other ranks know)
        return error
    told = f"what was loaded is not what was sent, in {', '.join(other)}: does its load_state_dict change it?"
    return StateTransferError(told) if other else None


def rank_of(iteration: IterationLike, index: int) -> int:
    """Returns the global rank of the participant with this group index."""
    return int(iteration.participants[index].rank)


def ranks_of(iteration: IterationLike, indices: Sequence[int]) -> str:
    """Names the participants with these group indices for a message, such as "ranks 0, 2"."""
    ranks = [str(rank_of(iteration, index)) for index in indices]
    return f"rank {ranks[0]}" if len(ranks) == 1 else f"ranks {', '.join(ranks)}"
