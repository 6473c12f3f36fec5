"""Refuses ranks whose model or data differs from that of the others."""

from collections.abc import Sequence

import torch

from coxless.errors import CollectiveError, StateMismatchError
from coxless.training.group.agreement import odd_ones
from coxless.training.group.crew_interface import IterationLike
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.state.structure import differences
from coxless.training.state.training_state import TrainingState
from coxless.training.state.transfer import broadcast_state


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
    mine = {"agreed": structure.agreed, "carried": structure.carried}
    theirs = broadcast_state(group, mine, reference, device=device)
    other = ranks_of(iteration, [reference])
    if group.index not in odd:
        raise CollectiveError(f"{ranks_of(iteration, odd)} trains something else than {other}, and was told so")
    # A load overwrites the `carried` part, so it counts only if this rank has the training state, or just received it.
    holds = iteration.holders[group.index] or mine["agreed"] == theirs["agreed"]
    halves_ = [half for half in mine if half == "agreed" or holds]
    told = "; ".join(filter(None, (differences(mine[half], theirs[half]) for half in halves_)))
    raise StateMismatchError(
        f"{ranks_of(iteration, [group.index])} trains something else than {other}, which holds the state: "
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
    other = ranks_of(iteration, [reference])
    if group.index not in odd:
        raise CollectiveError(f"{ranks_of(iteration, odd)} loads other samples than {other}, and was told so")
    raise StateMismatchError(
        f"{ranks_of(iteration, [group.index])} loads other samples than {other}, so some would be lost, "
        f"and others would count twice. Here: {mine}. There: {theirs}. {advice}"
    )


def ranks_of(iteration: IterationLike, indices: Sequence[int]) -> str:
    """Names the participants with these group indices for a message, such as "ranks 0, 2"."""
    ranks = [str(iteration.participants[index].rank) for index in indices]
    return f"rank {ranks[0]}" if len(ranks) == 1 else f"ranks {', '.join(ranks)}"
