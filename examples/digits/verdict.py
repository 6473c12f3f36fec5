"""Checks the digits demo's claims: that the ranks agreed, survived the kills, and trained the right weights."""

import math
from collections.abc import Iterator
from pathlib import Path

from coxless.training import batch_at, shard

import torch
from examples.checks import Check
from examples.digits.history import Fault, History
from examples.digits.train import BATCH, build, data
from torch import nn

ROUNDING = 1e-3  # sums in another order differ a little, and some hundred steps of Adam amplify it


def checks(history: History, folder: Path, *, accuracy: float) -> Iterator[Check]:
    """Yield the demo's pass/fail checks: the ranks survived the kills, agreed, and reached the test `accuracy`."""
    faults = {fault.kill: fault for fault in history.faults()}
    for kill in history.plan.kills:
        yield _killed(kill.in_words(), faults.get(kill))
    yield Check(
        "all agree on every iteration",
        not history.contradictions,
        "; ".join(history.contradictions[:3]) or "no contradiction",
    )
    numbers = sorted(history.decisions)
    yield Check(
        "no iteration is skipped", numbers == list(range(1, len(numbers) + 1)), f"1 to {numbers[-1] if numbers else 0}"
    )
    steps = history.plan.steps
    count = len(history.committed)
    yield Check(
        "every update is committed exactly once",
        count == steps,
        f"{count} of {steps}, {history.last_update - count} tried again",
    )

    ends = {life.rank: life.finished for life in history.survivors}
    shown = ", ".join(f"rank {rank} at {end['iteration']}" for rank, end in ends.items() if end)
    same = len({end["iteration"] for end in ends.values() if end}) == 1
    yield Check(
        f"{history.plan.final_size} ranks end on the same iteration",
        same and len(ends) == history.plan.final_size,
        shown or "none",
    )
    weights = {end["weights"] for end in ends.values() if end}
    yield Check(
        "their weights are bit-identical", len(weights) == 1, " and ".join(name[:12] for name in weights) or "none"
    )
    reached = min((end["accuracy"] for end in ends.values() if end), default=0.0)
    away = max(
        (difference(replay(history), torch.load(path, weights_only=True)) for path in folder.glob("rank*.pt")),
        default=math.inf,
    )
    yield Check(
        "one process that makes the same updates gets the same weights, up to rounding",
        away < ROUNDING,
        f"at most {away:.1e} apart",
    )
    yield Check(f"at least {accuracy:.0%} of the test images are read", reached >= accuracy, f"{reached:.1%}")


def _killed(name: str, fault: Fault | None) -> Check:
    if fault is None:
        return Check(name, False, "it did not happen")
    if fault.recovered is None:
        return Check(f"{name}: the others go on", False, "no update was committed after it")
    match fault.kill.back:
        case "early":
            return Check(
                f"{name}: back before the others went on",
                fault.back is not None and fault.back_at == fault.gone_at,
                _back(fault),
            )
        case "late":
            return Check(
                f"{name}: back after they had gone on",
                fault.back is not None and fault.back_at != fault.gone_at,
                _back(fault),
            )
    return Check(
        f"{name}: the others go on without it", fault.back is None, "not back" if fault.back is None else _back(fault)
    )


def _back(fault: Fault) -> str:
    return (
        "not back" if fault.back is None else f"back in iteration {fault.back_at}, after {fault.back - fault.at:.1f} s"
    )


def replay(history: History) -> nn.Module:
    """Repeat the run's committed updates in one process, with the same shards of each batch, and return the model."""
    torch.set_num_threads(1)
    x, y, _, _ = data()
    model, optimizer = build()
    for position, decision in enumerate(history.committed):
        optimizer.zero_grad()
        batch = batch_at(position, samples=len(x), batch_size=BATCH)
        size = len(decision.participants)
        for index in range(size):
            rows = shard(batch, index, size)
            (nn.functional.cross_entropy(model(x[rows]), y[rows]) * len(rows) / len(batch)).backward()
        optimizer.step()
    return model


def difference(model: nn.Module, other: dict[str, torch.Tensor]) -> float:
    """Return the largest absolute difference between the model's weights and those in `other`."""
    return max(float((tensor - other[name]).abs().max()) for name, tensor in model.state_dict().items())
