"""Compares the checksums of the participants' weights, and finds the first tensor in which they differ."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress

import torch
from torch import Tensor

from coxless._internal.trees.digests import alike, weights_digest
from coxless.errors import CoxlessError, DivergedError
from coxless.training.group.crew_interface import IterationLike
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.state.refusals import ranks_of
from coxless.training.state.transfer import broadcast_state

_CAUSES = (
    "Likely causes: code that changes the weights, the optimizer or the averaged gradients on some ranks only, or by "
    "a rank's own samples; an optimizer that draws from a generator of its own, or with seed_generators=False; state "
    "that is not given to keep() or register(), and so is missing on a rank that came back; other CPUs, GPUs or "
    "libraries on some machines; faulty memory"
)


def compare(
    iteration: IterationLike,
    indices: Iterable[int],
    states: Sequence[tuple[int, tuple[int, int]]],
    locate: Callable[[int, int], str | None] = lambda one, other: None,
) -> None:
    """Raises DivergedError if the participants at `indices` differ in their global step or their weights' checksum.

    Two participants are compared only if their checksums cover the same slices of the weights, by the same algorithm.

    Args:
        iteration: Gives the participants' ranks, for the message.
        indices: The indices of the participants to compare.
        states: For each participant, its global step and the high and low 32 bits of its weights' checksum.
        locate: Gets the indices of two participants that differ, and names the first tensor that does, or returns None.
    """
    for comparable in alike(indices, [high << 32 | low for _, (high, low) in states]):
        held: dict[tuple[int, tuple[int, int]], list[int]] = {}
        for index in comparable:
            held.setdefault(states[index], []).append(index)
        if len(held) == 1:
            continue
        told = "; ".join(
            f"{ranks_of(iteration, who)} at position {position} with weights {high:08x}{low:08x}"
            for (position, (high, low)), who in held.items()
        )
        one, other, *_ = (who[0] for who in held.values())
        if (name := locate(one, other)) is not None:
            told += f". The first tensor that differs is {name!r}"
        raise DivergedError(
            f"ranks that should hold the same state hold different ones: {told}. {_CAUSES}. Nobody can tell which "
            "is right: mend the cause, and go on from a checkpoint or from one of the states that the ranks save now"
        )


def first_difference(
    group: EpochGroup, weights: Callable[[], Mapping[str, Tensor]], device: torch.device, one: int, other: int
) -> str | None:
    """Returns the name of the first tensor whose checksum differs between the group ranks `one` and `other`.

    All ranks of `group` must call it, and it communicates on `device`. `weights` returns this rank's tensors by name.
    The result is None if no tensor differs, or if a collective fails.
    """
    own = None
    if group.index in (one, other):  # by torch, since the two may have different kinds of device
        own = {name: weights_digest([each], by_torch=True) for name, each in weights().items()}
    with suppress(CoxlessError):  # a rank is gone, which must not hide the divergence
        first, second = (broadcast_state(group, own, source, device=device) for source in (one, other))
        return next((name for name in first if first[name] != second.get(name)), None)
    return None
