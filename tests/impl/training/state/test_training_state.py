"""What changes in training, and what is said of it: on one rank, without any process group."""

from typing import Any

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau, StepLR

from coxless.errors import CorruptStoreError
from coxless.training import DataParallel, Step
from coxless.training.group.sealed_store import NamedPrefix, SealedStore
from coxless.training.state.training_state import TrainingState
from coxless.training.state.transfer import digest_of
from tests.impl.training.ranks import Crew, Harbour, Iteration, Member


class Model(nn.Module):  # type: ignore[misc]  # torch's types are not followed
    def __init__(self, inputs: int = 2) -> None:
        super().__init__()
        self.line = nn.Linear(inputs, 1)
        self.register_buffer("seen", torch.zeros(1))
        self.register_buffer("table", torch.zeros(2), persistent=False)


def state(model: nn.Module | None = None, scheduler: Any = None, **options: Any) -> TrainingState:
    torch.manual_seed(0)
    model = model or Model()
    optimizer = torch.optim.SGD([*model.parameters(), nn.Parameter(torch.zeros(1))], **{"lr": 1.0, **options})
    return TrainingState(model, optimizer, None if scheduler is None else scheduler(optimizer))


def test_the_state_of_a_model_on_the_cpu_lists_no_tensors_of_a_device():
    assert "on_device" not in state().state_dict()


def stepping(optimizer: torch.optim.Optimizer) -> StepLR:
    return StepLR(optimizer, 1, 0.5)


def learned(of: TrainingState, total: float, metric: float | None = None) -> float:
    """By how much an update with a gradient of 1 moves the bias."""
    bias = of.model.line.bias
    before = bias.item()
    bias.grad = torch.ones(1)
    of.apply(total, metric)
    return float(before - bias.item())


# --- an update


def test_an_update_is_made_with_the_learning_rate_that_it_began_with() -> None:
    training = state(scheduler=stepping)
    assert [learned(training, total) for total in (3, 3, 0, 3)] == pytest.approx([1, 0.5, 0, 0.25])
    assert training.position == 4


def test_a_metric_of_0_counts_and_none_does_not() -> None:
    training = state(scheduler=lambda optimizer: ReduceLROnPlateau(optimizer, patience=0, factor=0.5, threshold=0))
    assert [learned(training, 1, metric) for metric in (-1.0, None, 0.0, None)] == pytest.approx([1, 1, 1, 0.5])


# --- as numbers


def test_a_state_that_could_not_be_loaded_is_a_mixture_until_one_is(store) -> None:
    training, other = state(scheduler=stepping), state(scheduler=stepping)
    trainer = DataParallel(Crew(Harbour(store, 1), 0), training.model, training.optimizer, training.scheduler)
    learned(other, 1)
    whole = other.state_dict()
    with pytest.raises(KeyError, match="the state has something registered as 'x', and here is nothing of that name"):
        trainer.load_state_dict({**whole, "registered": {"x": {}}})
    with pytest.raises(RuntimeError, match="interrupted half-way: this state is a mixture"):
        trainer.state_dict()
    trainer.load_state_dict(whole)
    assert trainer.position == 1
    assert digest_of(trainer.state_dict()) == digest_of(whole)
    assert learned(training, 1) == pytest.approx(0.5)


@pytest.mark.parametrize("part", ["line.weight", "seen", "table", "optimizer.0.2"])
def test_weights_that_are_compared_are_all_that_training_changes(part: str) -> None:
    training = state()
    before = training.weights_digest()
    tensors = {**dict(training.model.named_parameters()), **dict(training.model.named_buffers())}
    tensors["optimizer.0.2"] = training.optimizer.param_groups[0]["params"][2]
    with torch.no_grad():
        tensors[part] += 1
    assert training.weights_digest() != before


def test_what_an_optimizer_keeps_only_later_on_is_looked_at_then() -> None:
    training = state(momentum=0.9)
    training.check()
    learned(training, 1)
    training.check()
    kept = training.optimizer.state[training.model.line.bias]
    kept["norm"] = 1.0
    training.check()
    kept["history"] = {1, 2}
    with pytest.raises(TypeError, match=r"a set cannot be sent \(at \['optimizer'\]\['state'\]\[1\]\['history'\]\)"):
        training.check()


# --- what is trained


class Registered:
    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None: ...


def with_something_registered() -> TrainingState:
    training = state()
    training.registered["x"] = Registered()
    return training


def test_ranks_that_train_something_else_have_another_fingerprint_before_anything_is_loaded() -> None:
    others = [state(Model(3)), state(Model().double()), state(scheduler=stepping), with_something_registered()]
    adam = state()
    adam.optimizer = torch.optim.Adam(adam.optimizer.param_groups[0]["params"])
    fixed = [each.fingerprints()[0] for each in (state(), *others, adam)]
    assert len(set(fixed)) == len(fixed)
    assert state().fingerprints() == state().fingerprints()


def freeze(training: TrainingState) -> None:
    training.model.line.bias.requires_grad_(False)


def grow(training: TrainingState) -> None:
    training.model.table = torch.zeros(3)


def convert(training: TrainingState) -> None:
    training.model.table = training.model.table.double()


def add_a_group(training: TrainingState) -> None:
    training.optimizer.add_param_group({"params": [nn.Parameter(torch.zeros(1))]})


@pytest.mark.parametrize("change", [freeze, grow, convert, add_a_group])
def test_a_change_on_the_way_changes_the_fingerprint(change: Any) -> None:
    training = state()
    fixed, carried = training.fingerprints()
    change(training)
    now = training.fingerprints()
    assert now[1] != carried
    assert (now[0] != fixed) == (change is add_a_group), "the parameter of the group is a new one"


# --- a step


def test_the_data_is_divided_by_the_place_among_the_participants_and_not_by_rank() -> None:
    """Rank 0 is gone: its samples are the others'."""
    members = tuple(Member(rank, 1, "x") for rank in (1, 2))
    parts = []
    for index in range(2):
        step = Step(0, Iteration(5, "e", members, index, (True, True), committed=True, rejoined=False))
        parts.append(step.shard(torch.arange(5)).tolist())
        assert step.weight == len(parts[-1])
    assert parts == [[0, 1, 2], [3, 4]]


# --- what Gloo keeps in the store


def test_an_address_that_was_damaged_never_gets_to_gloo() -> None:
    inner = NamedPrefix("epoch7", torch.distributed.HashStore())
    sealed = SealedStore(inner)
    for value in (b"an address", "an address"):
        sealed.set("0/1", value)
        assert sealed.get("0/1") == b"an address"
    held = inner.get("0/1")
    for damaged in (held[:-1], held + b"x", held[:-1] + b"S", b"", held[4:]):
        inner.set("0/1", damaged)
        with pytest.raises(CorruptStoreError, match="'epoch7/0/1'"):
            sealed.get("0/1")
