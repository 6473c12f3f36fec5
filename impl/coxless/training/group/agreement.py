"""What the participants tell each other before they exchange anything whose size depends on what they train.

Gloo ends the process that receives more than it has room for, and that may be the healthy one. So what is compared
here has the same size on all, whatever they hold: a row of numbers each, and the row of everybody is then known to
all, to the bit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence

import torch

from coxless.training.group.epoch_group import EpochGroup

_HALF = 1 << 32


def exchange_rows(
    group: EpochGroup, row: Sequence[float], flags: Sequence[bool] = (), *, device: torch.device | str = "cpu"
) -> tuple[list[list[float]], list[int]]:
    """The rows of all participants by index, and for each flag how many have it. One collective.

    Everybody has to give as many numbers, and as many flags. Integers below 2**53 are exact. Raises `CollectiveError`.
    """
    width = len(row)
    table = torch.zeros(group.size * width + len(flags), dtype=torch.float64)
    table[group.index * width : (group.index + 1) * width] = torch.tensor(row, dtype=torch.float64)
    if flags:
        table[group.size * width :] = torch.tensor(flags, dtype=torch.float64)
    table = table.to(device)
    if (direct := group.direct_sum(table)) is not None:
        group.start_direct(direct)
        group.finish()
    else:
        group.all_reduce(table)
    numbers = table.tolist()
    rows = [numbers[index * width : (index + 1) * width] for index in range(group.size)]
    return rows, [int(count) for count in numbers[group.size * width :]]


def halves(number: int) -> tuple[int, int]:
    """A number of 64 bits as two that a row carries exactly."""
    return divmod(number % (_HALF * _HALF), _HALF)


def odd_ones(values: Sequence[Hashable], indices: Sequence[int]) -> tuple[int, list[int]]:
    """Finds the participants that differ from the majority.

    Args:
        values: The value of each participant.
        indices: The participants to compare.

    Returns:
        One participant that has the most frequent value, and those that have another one. When two values are equally
        frequent, the first participant is right.
    """
    counts = Counter(values[index] for index in indices)
    most = max(counts.values())
    reference = next(index for index in indices if counts[values[index]] == most)
    return reference, [index for index in indices if values[index] != values[reference]]
