"""Exchanges a fixed-size row of numbers between the ranks, so that they can check that they train the same model.

Gloo aborts a process that receives more bytes than it expects, even if the sender has the wrong model. So this check
precedes each collective whose size depends on the model. Afterwards all ranks have every row, bit for bit.
"""

from collections import Counter
from collections.abc import Hashable, Sequence

import torch

from coxless.training.group.epoch_group import EpochGroup

_HALF = 1 << 32


def exchange_rows(
    group: EpochGroup, row: Sequence[float], flags: Sequence[bool] = (), *, device: torch.device | str = "cpu"
) -> tuple[list[list[float]], list[int]]:
    """All-gathers `row` and sums `flags` in one collective, whose tensor is on `device`.

    Returns the ranks' rows in group order, and for each flag the number of ranks that have set it. All ranks must give
    equally many numbers and flags. Integers below 2**53 are exact. Raises `CollectiveError`.
    """
    width = len(row)
    table = torch.zeros(group.size * width + len(flags), dtype=torch.float64)
    table[group.index * width : (group.index + 1) * width] = torch.tensor(row, dtype=torch.float64)
    if flags:
        table[group.size * width :] = torch.tensor(flags, dtype=torch.float64)
    table = table.to(device) if group.size > 1 else table
    if (direct := group.direct_sum(table)) is not None:
        group.start_direct(direct)
        group.finish()
    else:
        group.all_reduce(table)
    numbers = table.tolist()
    rows = [numbers[index * width : (index + 1) * width] for index in range(group.size)]
    return rows, [int(count) for count in numbers[group.size * width :]]


def halves(number: int) -> tuple[int, int]:
    """Splits a 64-bit integer into its high and low 32 bits, each of which a float64 holds exactly."""
    return divmod(number % (_HALF * _HALF), _HALF)


def odd_ones(values: Sequence[Hashable], indices: Sequence[int]) -> tuple[int, list[int]]:
    """Finds the participants that differ from the majority.

    Args:
        values: The value of each participant.
        indices: The participants to compare.

    Returns:
        The index of one participant with the most frequent value, and the indices of those with another. In a tie, the
        earliest of `indices` wins.
    """
    counts = Counter(values[index] for index in indices)
    most = max(counts.values())
    reference = next(index for index in indices if counts[values[index]] == most)
    return reference, [index for index in indices if values[index] != values[reference]]
