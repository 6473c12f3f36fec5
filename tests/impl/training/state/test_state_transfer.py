"""The state of the training on its way to a rank that joins: whole or not at all, and at the expense of nobody else."""

import gc
import weakref
from collections import deque
from functools import partial
from typing import Any

import pytest
import torch
from torch import nn

from coxless.errors import DamagedStateError
from coxless.training import (
    CollectiveError,
    DataParallel,
    EpochGroup,
    StateLostError,
    StateTransferError,
    Step,
    broadcast_state,
)
from coxless.training.state import transfer
from tests.impl.training.joining import TOTAL, Trained, learn, refused, same, train, train_all, with_a_joiner
from tests.impl.training.ranks import Crew, Harbour, Killed, X, break_connection, build, together, with_groups

pytestmark = pytest.mark.usefixtures("loopback")


class Elsewhere(torch.Tensor):  # type: ignore[misc]  # torch's types are not followed
    """A tensor that says that it lies on another device, as one on a GPU does."""

    @property
    def device(self) -> torch.device:
        return torch.device("cuda", 0)


def test_a_source_with_tensors_on_two_devices_cuts_them_as_its_receivers_do(store: Any) -> None:
    """Adam with its model on a GPU: `step` lies on the CPU."""

    def there(*shape: int) -> Any:
        return torch.randn(*shape).as_subclass(Elsewhere)

    tree = [{"step": torch.tensor(7.0), "exp_avg": there(40), "exp_avg_sq": there(3, 5)} for _ in range(3)]
    received = with_groups(store, 3, lambda group: broadcast_state(group, tree if group.index == 1 else None, 1))
    for state in received:
        for got, sent in zip(state, tree, strict=True):
            for name in sent:
                assert torch.equal(got[name], sent[name].as_subclass(torch.Tensor))


def test_what_the_source_has_on_the_cpu_arrives_there_whatever_the_receivers_device(store: Any) -> None:
    tree = {"step": torch.tensor(7.0)}
    _, got = with_groups(store, 2, lambda group: broadcast_state(group, tree, 0, home=torch.device("meta")))
    assert (got["step"].device.type, got["step"].item()) == ("cpu", 7.0)


def test_a_tensor_larger_than_a_piece_arrives(store: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer, "CHUNK_BYTES", 7)
    tree = {"a": torch.arange(20), "b": torch.tensor([True, False, True]), "c": torch.randn(3, 3).to(torch.complex64)}
    for state in with_groups(store, 2, lambda group: broadcast_state(group, tree if group.index == 0 else None, 0)):
        assert all(torch.equal(state[name], tree[name]) for name in tree)


def test_memory_that_never_arrived_is_not_the_state(store: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    start = EpochGroup.start_all_to_all

    def spoil(group: EpochGroup, output: torch.Tensor, *others: Any) -> None:
        start(group, output, *others)
        group.finish()
        output[:1] ^= group.size == 3

    monkeypatch.setattr(EpochGroup, "start_all_to_all", spoil)
    first, second, third = with_a_joiner(store, build)
    told = refused(third, StateTransferError, first, second)
    assert (
        "rank 2 cannot take over the state of rank 0: DamagedStateError: the state did not arrive as it was sent"
        in told
    )
    assert first.failed == second.failed == ["rank 2 could not take over the state"]


def test_a_broadcast_state_that_arrives_damaged_is_refused(store, monkeypatch):
    broadcast = EpochGroup.start_broadcast

    def spoil(group, tensor, source):
        broadcast(group, tensor, source)
        group.finish()
        if group.index != source and tensor.nbytes == 12:
            tensor[0] ^= 1

    monkeypatch.setattr(EpochGroup, "start_broadcast", spoil)
    _, error = with_groups(store, 2, lambda group: broadcast_state(group, [torch.ones(3)], 0))
    assert isinstance(error, DamagedStateError)


class Odd(torch.optim.SGD):  # type: ignore[misc]  # torch's types are not followed
    """Keeps, from its nth step on, something in its state that cannot be sent."""

    nth = 1

    def step(self, closure: Any = None) -> None:
        super().step(closure)
        self.steps = getattr(self, "steps", 0) + 1
        if self.steps == self.nth:
            self.state[self.param_groups[0]["params"][0]]["history"] = deque([1, 2])


def odd(nth: int) -> Any:
    optimizer = type("Odd", (Odd,), {"nth": nth})

    def make(rank: int) -> tuple[nn.Module, torch.optim.Optimizer]:
        model, _ = build(rank)
        return model, optimizer(model.parameters(), lr=0.01)

    return make


def test_what_cannot_be_sent_is_told_with_the_first_update(store: Any) -> None:
    for error in train_all(store, 2, odd(1)):
        assert isinstance(error, TypeError)
        assert "a deque cannot be sent (at ['optimizer']['state'][0]['history'])" in str(error)


def test_what_cannot_be_sent_is_told_where_it_is_registered(store: Any) -> None:
    class Register:
        def state_dict(self) -> dict[str, Any]:
            return {"seen": deque([1])}

        def load_state_dict(self, state: dict[str, Any]) -> None:
            raise AssertionError

    crew = Crew(Harbour(store, 1), 0)
    trainer = DataParallel(crew, *build(0))
    with pytest.raises(TypeError, match=r"a deque cannot be sent \(at \['registered'\]\['register'\]\['seen'\]\)"):
        trainer.register("register", Register())
    assert trainer.state_dict()["registered"] == {}, "and is not in the way"
    with pytest.raises(TypeError, match="a int has no state_dict: it cannot be registered"):
        trainer.register("number", 5)  # type: ignore[arg-type]


def test_a_rank_that_cannot_be_served_is_refused_and_takes_nobody_along(
    store: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """Each holder in turn was the source, and died of it, until nobody held the state and all work was lost."""
    first, second, third = with_a_joiner(store, odd(2))
    told = refused(third, StateTransferError, first, second)
    assert told.startswith(
        "rank 2 cannot join: the state of rank 0: the state cannot be sent: TypeError: a deque cannot be sent"
    )
    assert "from position 2 on the state cannot be sent, so no rank can join: a deque" in caplog.text


def test_a_state_dict_that_raises_on_the_way_costs_no_rank_that_holds_the_state(store: Any) -> None:
    class Fragile(Counter):
        def state_dict(self) -> dict[str, Any]:
            return {"value": {0: 0}[self.value]}

    fragile: list[Fragile] = []

    def prepare(trainer: DataParallel) -> None:
        fragile.append(Fragile())
        trainer.register("fragile", fragile[-1])

    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        learn(trainer, step, rank)
        if step.position == 3:
            for each in fragile:
                each.value = 7

    first, second, third = with_a_joiner(store, build, body, prepare=prepare)
    told = refused(third, StateTransferError, first, second)
    assert told == "rank 2 cannot join: the state of rank 0: the state cannot be sent: KeyError: 7"


class Counter:
    """Something of the user's own, which travels under a name."""

    def __init__(self, value: int = 0, *, broken: bool = False) -> None:
        self.value, self.broken = value, broken

    def state_dict(self) -> dict[str, Any]:
        return {"value": self.value}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if self.broken:
            raise KeyError("an older version of this has no value")
        self.value = state["value"]


def counting(counters: dict[int, Counter], **third: Any) -> Any:
    """Registers a counter on the trainer of each rank, and one that is special on the third."""

    def prepare(trainer: DataParallel) -> None:
        rank = trainer.crew.iteration.participants[trainer.crew.iteration.index].rank
        counters[rank] = Counter(**third) if rank == 2 else Counter()
        trainer.register("counter", counters[rank])

    return prepare


def test_what_is_registered_travels(store: Any) -> None:
    counters: dict[int, Counter] = {}

    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        learn(trainer, step, rank)
        counters[rank].value = step.position * 10

    first, second, third = with_a_joiner(store, build, body, prepare=counting(counters))
    assert isinstance(third, Trained)
    assert same(first, second, third)
    assert {counter.value for counter in counters.values()} == {(TOTAL - 1) * 10}
    assert first.trainer.state_dict()["registered"] == {"counter": {"value": 90}}


class Generator:
    """Random numbers that are to be the same whatever fails."""

    def __init__(self) -> None:
        self.generator = torch.Generator().manual_seed(1)
        self.drawn: list[float] = []

    def state_dict(self) -> dict[str, Any]:
        return {"generator": self.generator.get_state(), "drawn": self.drawn}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.generator.set_state(state["generator"])
        self.drawn = list(state["drawn"])


def test_what_is_registered_is_put_back_when_a_step_fails(store: Any) -> None:
    """A loop body that is repeated changed it twice."""

    def run(fails: bool) -> tuple[DataParallel, Generator, list[Any]]:
        trainer, random = DataParallel(Crew(Harbour(store, 1), 0), *build(0)), Generator()
        trainer.register("random", random)
        left, written = [1, 3] if fails else [], []
        trainer.local("left")
        for step in trainer.steps(5):
            random.drawn.append(torch.rand(1, generator=random.generator).item())
            learn(trainer, step, 0)
            written.append((step.position, len(trainer.state_dict()["registered"]["random"]["drawn"])))
            if step.position in left:
                left.remove(step.position)
                break_connection(trainer)
        return trainer, random, written

    (_, smooth, _), (trainer, random, written) = run(False), run(True)
    assert random.drawn == smooth.drawn
    assert written == [(position, position) for position in (0, 1, 1, 2, 3, 3, 4)], (
        "a checkpoint has it as before the step"
    )
    assert len(trainer.state_dict()["registered"]["random"]["drawn"]) == 5


def test_a_teacher_that_follows_the_model_does_so_once_for_each_position(store: Any) -> None:
    """It has no gradient, and the loop body moves it: twice, where a step had failed."""

    def run(fails: bool) -> tuple[nn.Module, list[torch.Tensor]]:
        model, _ = build(0)
        model.teacher = nn.Linear(6, 8).requires_grad_(False)
        model.teacher.load_state_dict(model[0].state_dict())
        trainer = DataParallel(Crew(Harbour(store, 1), 0), model, torch.optim.SGD(model.parameters(), lr=0.1))
        left, written = [2] if fails else [], []
        trainer.local("left")
        for step in trainer.steps(4):
            with torch.no_grad():
                model.teacher.weight.lerp_(model[0].weight, 0.5)
            rows = step.shard(torch.arange(9))
            model[0](X[rows]).square().mean().backward()
            written.append(trainer.state_dict()["model"]["teacher.weight"].clone())
            if step.position in left:
                left.remove(step.position)
                break_connection(trainer)
        return model.teacher, written

    (smooth, written), (teacher, again) = run(False), run(True)
    assert torch.equal(smooth.weight, teacher.weight)
    assert torch.equal(again[2], again[3]), "a checkpoint has it as before the step"
    assert all(map(torch.equal, written, [*again[:2], *again[3:]], strict=True))


def test_a_rank_does_not_train_on_with_what_was_too_large_to_be_put_back(
    store: Any, caplog: pytest.LogCaptureFixture
) -> None:
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build(0))
    large = nn.Linear(600, 600).share_memory()  # so it has no copy-on-write clone, as on a GPU
    trainer.register("average", large)
    fails = [0, 1]
    trainer.local("fails")

    def train() -> None:
        for step in trainer.steps(3):
            learn(trainer, step, 0)
            if step.position == 1:
                with torch.no_grad():
                    large.bias += 1
            if step.position in fails:
                fails.remove(step.position)
                break_connection(trainer)

    with pytest.raises(StateLostError, match="could not be rolled back"):
        train()
    assert trainer.position == 1
    assert sum("changed what is registered as 'average'" in told for told in caplog.messages) == 1


@pytest.mark.slow
def test_a_rank_that_cannot_load_the_state_is_refused_and_takes_nobody_along(store: Any) -> None:
    first, second, third = with_a_joiner(store, build, prepare=counting({}, broken=True))
    told = refused(third, StateTransferError, first, second)
    assert told == "rank 2 cannot take over the state of rank 0: KeyError: 'an older version of this has no value'"


def test_what_was_loaded_is_compared_with_what_was_sent(store: Any) -> None:
    class Forgetful(Counter):
        def load_state_dict(self, state: dict[str, Any]) -> None:
            self.value = 0

    def prepare(trainer: DataParallel) -> None:
        trainer.register("counter", Forgetful(5))

    first, second = train_all(store, 2, build, prepare=prepare)
    assert isinstance(first, Trained)
    assert first.trainer.position == TOTAL
    assert type(second) is StateTransferError
    assert "what was loaded is not what was sent, in registered: does its load_state_dict change it?" in str(second)


def test_a_parameter_group_that_was_added_on_the_way_comes_with_the_state(store: Any) -> None:
    def make(rank: int) -> tuple[nn.Module, torch.optim.Optimizer]:
        model, _ = build(rank)
        return model, torch.optim.Adam(model[0].parameters(), lr=0.01)

    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        if step.position == 2 and len(trainer.optimizer.param_groups) == 1:
            trainer.optimizer.add_param_group({"params": list(trainer.model[2].parameters()), "lr": 0.5})
        learn(trainer, step, rank)

    first, second, third = with_a_joiner(store, make, body)
    assert isinstance(third, Trained)
    assert same(first, second, third)
    assert [group["lr"] for group in third.trainer.optimizer.param_groups] == [0.01, 0.5]


def test_a_group_that_was_added_to_one_of_several_optimizers_comes_with_the_state(store: Any) -> None:
    def make(rank: int) -> tuple[nn.Module, Any]:
        model, _ = build(rank)
        return model, [torch.optim.SGD(model[0].parameters(), lr=0.1), torch.optim.Adam([model[2].weight], lr=0.01)]

    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        if step.position == 2 and len(trainer.optimizer.param_groups) == 2:
            trainer.optimizer.each[0].add_param_group({"params": [trainer.model[2].bias], "lr": 0.5})
        learn(trainer, step, rank)

    first, second, third = with_a_joiner(store, make, body)
    assert isinstance(third, Trained)
    assert same(first, second, third)
    assert [group["lr"] for group in third.trainer.optimizer.param_groups] == [0.1, 0.5, 0.01]


def test_a_parameter_of_the_optimizer_alone_comes_with_the_state(store: Any) -> None:
    def make(rank: int) -> tuple[nn.Module, torch.optim.Optimizer]:
        model, _ = build(rank)
        return model, torch.optim.Adam([*model.parameters(), nn.Parameter(torch.full((1,), float(rank)))], lr=0.01)

    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        learn(trainer, step, rank)
        (scale,) = trainer.state_dict()["parameters"].values()
        loose = trainer.optimizer.param_groups[0]["params"][-1]
        assert scale.data_ptr() == loose.data_ptr()
        (loose * 2).sum().backward()

    ranks = with_a_joiner(store, make, body)
    assert len({rank.trainer.optimizer.param_groups[0]["params"][-1].item() for rank in ranks}) == 1
    assert same(*ranks)


def lost(store: Any, **options: Any) -> list[Any]:
    """Both ranks that hold the state die after three updates; then two others come."""
    harbour = Harbour(store, 2)

    def die(name: str, iteration: Any, crew: Crew) -> None:
        if name == "averaged" and iteration.number == 4:
            raise Killed

    together([lambda: train(harbour, 0, build, at=die), lambda: train(harbour, 1, build, at=die)])
    return together([partial(train, harbour, rank, build, number=2, **options) for rank in (0, 1)])


def test_when_every_rank_that_held_the_state_is_gone_nobody_trains_on_from_nothing(store: Any) -> None:
    for error in lost(store):
        assert type(error) is StateLostError
        assert "every rank that held the state is gone. The training had come to position 1 or further." in str(error)
        assert "give a checkpoint to load_state_dict" in str(error)


def test_starting_over_has_to_be_asked_for(store: Any) -> None:
    first, second = lost(store, start_over=True)
    assert first.positions == second.positions == list(range(1, TOTAL + 1))
    assert same(first, second)


def test_a_founding_that_failed_lost_nothing(store: Any) -> None:
    """Nobody held a state yet: it is no loss that nobody holds one in the second iteration."""
    harbour = Harbour(store, 3)

    def die(name: str, iteration: Any, crew: Crew) -> None:
        if name == "opened":
            raise Killed

    ranks = together(
        [*(lambda r=r: train(harbour, r, build) for r in (0, 1)), lambda: train(harbour, 2, build, at=die)]
    )
    assert [rank.trainer.position for rank in ranks[:2]] == [TOTAL, TOTAL]


def test_a_group_that_cannot_send_its_state_says_so_in_broadcast_state(store: Any) -> None:
    def body(group: EpochGroup) -> None:
        broadcast_state(group, {"bad": {1, 2}} if group.index == 0 else None, 0)

    first, second = with_groups(store, 2, body)
    assert isinstance(first, TypeError)
    assert type(second) is StateTransferError
    assert (
        str(second)
        == "the state cannot be sent: a set cannot be sent (at ['bad']); state is made of dictionaries, lists, "
        "numbers, strings and tensors"
    )
    assert not isinstance(second, CollectiveError)


def test_a_state_is_freed_without_the_garbage_collector() -> None:
    """A rank that has joined would else train with a second copy of the state in its memory."""
    gc.disable()
    try:
        shape, tensors = transfer.pack({"weights": [torch.ones(3)]})
        memory = weakref.ref(tensors[0].untyped_storage())
        transfer.digest_of(transfer.unpack(shape, tensors))
        assert memory() is not None
        del tensors
        assert memory() is None
    finally:
        gc.enable()
