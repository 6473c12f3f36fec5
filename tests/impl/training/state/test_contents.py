"""What a model holds is looked at in each step, in few calls. No change may be missed."""

import math
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from coxless.training.state.buffers import LARGE, Snapshot
from coxless.training.state.contents import Contents


class Part(nn.Module):  # type: ignore[misc]  # torch's types are not followed
    """A buffer of each kind that has its own way to be compared."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(3)
        self.register_buffer("none", None)
        self.register_buffer("numbers", torch.tensor([0.0, math.nan, 1.0]))
        self.register_buffer("flags", torch.tensor([True, False, True]))
        self.register_buffer("table", torch.zeros(LARGE // 4 + 1))

    def forward(self, x: Tensor) -> Tensor:
        result: Tensor = self.norm(x)
        return result


def model() -> Any:
    """A module that has a part under two names."""
    whole = nn.Module()
    whole.first, whole.inner = Part(), nn.Sequential(nn.Linear(2, 2), Part())
    whole.again = whole.first
    return whole


def looked_up(whole: nn.Module, kind: str) -> dict[str, Any]:
    """The plain way to find out what `Contents` says."""
    return {
        f"{prefix}.{name}" if prefix else name: held
        for prefix, module in whole.named_modules(remove_duplicate=False)
        for name, held in getattr(module, kind).items()
        if held is not None
    }


CHANGES: dict[str, Callable[[Any], object]] = {
    "a module comes": lambda m: setattr(m, "more", Part()),
    "a module comes deep inside": lambda m: m.inner[1].norm.add_module("more", Part()),
    "a module goes": lambda m: delattr(m, "first"),
    "a module is replaced": lambda m: setattr(m.inner, "1", Part()),
    "a module is replaced by None": lambda m: m.register_module("first", None),
    "two modules change places": lambda m: m.__dict__["_modules"].update(first=m.inner, inner=m.first),
    "a buffer comes": lambda m: m.first.register_buffer("more", torch.zeros(1)),
    "a buffer goes": lambda m: delattr(m.first, "flags"),
    "a buffer is replaced": lambda m: setattr(m.first, "flags", torch.zeros(3)),
    "a buffer becomes None": lambda m: setattr(m.first, "flags", None),
    "None becomes a buffer": lambda m: setattr(m.first, "none", torch.zeros(1)),
    "a parameter is replaced": lambda m: setattr(m.inner[0], "weight", nn.Parameter(torch.zeros(2, 2))),
    "two buffers change names": lambda m: m.first.__dict__["_buffers"].update(
        flags=m.first.numbers, numbers=m.first.flags
    ),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_whatever_changes_in_a_model_is_found(change: Callable[[Any], object]) -> None:
    whole = model()
    contents = Contents(whole)

    def compare() -> None:
        for held, kind in ((contents.buffers(), "_buffers"), (contents.parameters(), "_parameters")):
            expected = looked_up(whole, kind)
            assert list(held) == list(expected)
            assert all(held[name] is expected[name] for name in expected)

    compare()
    change(whole)
    compare()


def bits_of(value: float) -> Callable[[Any], object]:
    return lambda part: part.numbers[0].fill_(value)


ALTERED: dict[str, tuple[Callable[[Any], object], set[str]]] = {
    "nothing": (lambda part: None, set()),
    "written to, with what it had": (lambda part: part.numbers.copy_(part.numbers.clone()), set()),
    "another tensor with the same bits": (lambda part: setattr(part, "numbers", part.numbers.clone()), set()),
    "a large one with the same bits": (lambda part: setattr(part, "table", part.table.clone()), set()),
    "0 becomes -0": (bits_of(-0.0), {"numbers"}),
    "0 becomes NaN": (bits_of(math.nan), {"numbers"}),
    "the last flag": (lambda part: part.flags[-1].logical_not_(), {"flags"}),
    "the last number of a large one": (lambda part: part.table[-1].add_(1), {"table"}),
    "a large one was replaced": (lambda part: setattr(part, "table", part.table + 1), {"table"}),
    "a forward pass": (
        lambda part: part(torch.randn(4, 3)),
        {"norm.running_mean", "norm.running_var", "norm.num_batches_tracked"},
    ),
}


@pytest.mark.parametrize(("alter", "changed"), ALTERED.values(), ids=ALTERED)
def test_a_buffer_has_changed_if_any_bit_of_it_has(alter: Callable[[Any], object], changed: set[str]) -> None:
    part = Part()
    before = Snapshot(Contents(part))
    alter(part)
    assert before.changed() == changed
    before.take()
    assert before.changed() == set()


def test_a_buffer_of_another_type_shape_or_name_has_changed() -> None:
    for name, value in (("numbers", torch.zeros(3).double()), ("flags", torch.zeros(4, dtype=torch.bool))):
        part = Part()
        before = Snapshot(Contents(part))
        setattr(part, name, value)
        assert name in before.changed()
    part.register_buffer("late", torch.zeros(1))
    assert "late" in before.changed()


def test_values_that_were_given_away_stay_when_the_next_step_begins() -> None:
    part = Part()
    before = Snapshot(Contents(part))
    state: dict[str, Any] = {"numbers": None}
    before.put_into(state)
    part.numbers.fill_(7)
    before.take()
    assert state["numbers"][2].item() == 1
