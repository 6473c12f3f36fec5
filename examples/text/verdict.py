"""Checks the text demo's claims: that the job survived the kills, resumed, and learned as it does without faults."""

from collections.abc import Iterator
from functools import cache
from itertools import takewhile

import torch
from examples.checks import Check
from examples.text.history import History
from examples.text.train import read
from torch.nn.functional import cross_entropy

NEAR = 0.05  # fewer ranks add the same numbers in another order, and some hundred updates amplify that


def checks(updates: int, every: int, first: History, second: History, usual: History | None) -> Iterator[Check]:
    """Yield the demo's pass/fail checks: that the job survived the kills, resumed, and learned as without faults.

    Args:
        updates: the number of optimizer updates that the job was to make.
        every: the number of updates from one checkpoint to the next.
        first: the first launch of the job, which ended when all its processes were killed.
        second: the second launch, which resumed from the checkpoint.
        usual: the same job without faults, or None if that was not run.
    """
    yield from others_go_on(first)
    again = first.updates.keys() & second.updates.keys()
    yield Check(
        f"everything is killed after {first.reached} updates: at most {every} are made again",
        any(kill.rank is None for kill in first.kills) and len(again) <= every,
        f"{len(again)}, from update {min(second.updates, default=0)} on",
    )
    yield from others_go_on(second)
    made = first.updates.keys() | second.updates.keys()
    yield Check(
        "the job makes all updates",
        second.code == 0 and made == set(range(updates)),
        f"{len(made)} of {updates}; exit code {second.code}",
    )
    wrong = first.contradictions + second.contradictions
    yield Check("all ranks have made the same updates", not wrong, "; ".join(wrong[:3]) or "no contradiction")
    yield same_bits("after the restart", first, second)
    weights = {end.weights for end in second.ends.values()}
    yield Check(
        "the ranks end with equal weights",
        len(weights) == 1,
        f"ranks {', '.join(map(str, second.ends))}: {' and '.join(each[:12] for each in weights)}",
    )
    simple = by_frequency()
    yield Check(
        "the model has learned more than how often each character occurs",
        second.held_out < simple,
        f"loss {second.held_out:.3f} on held-out text, and {simple:.3f} for that",
    )
    if usual is not None:
        yield same_bits("without faults", first, usual)
        yield Check(
            "the loss is that of the job without faults",
            abs(second.held_out - usual.held_out) < NEAR,
            f"{second.held_out:.3f} and {usual.held_out:.3f}",
        )


def others_go_on(start: History) -> Iterator[Check]:
    """Yield a check for each rank killed in one launch of the job (`start`): the other ranks trained on without it."""
    for kill in start.kills:
        if kill.rank is not None:
            later = [update for position, update in start.updates.items() if position >= kill.updates]
            without = sum(kill.rank not in update.ranks for update in later)
            claim = f"rank {kill.rank} is killed after {kill.updates} updates: the others go on"
            yield Check(claim, without > 0, f"{without} updates without it")


def same_bits(when: str, one: History, other: History) -> Check:
    """Check that two launches have bit-identical losses until their ranks differ. `when` is part of the label."""
    both = sorted(one.updates.keys() & other.updates.keys())
    same = list(takewhile(lambda position: one.updates[position].ranks == other.updates[position].ranks, both))
    return Check(
        f"where the same ranks make the same updates {when}, the loss has the same bits",
        all(one.updates[position] == other.updates[position] for position in same),
        f"{len(same)} of {len(both)} updates",
    )


@cache
def by_frequency() -> float:
    """Return the held-out loss of a baseline that only knows how often each character occurs."""
    text = read()
    counts = torch.bincount(text.windows.flatten(), minlength=len(text.characters)) + 1.0
    seen = text.held_out[:, 1:].flatten()
    return float(cross_entropy(counts.log().expand(len(seen), -1), seen))
