"""What scripts for torch's DistributedDataParallel do besides the plain loop. It works as there, or it is refused."""

from __future__ import annotations

import copy
import re
import tracemalloc
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, RandomSampler

import coxless_deprecated.distributed as dist
from coxless.errors import StateMismatchError
from coxless_deprecated.distributed import DistributedDataParallel, DistributedSampler, TrainingLoader
from coxless_deprecated.distributed.process_group import ProcessGroup
from tests.impl.training.ranks import SAMPLES, TIMEOUT, Crew, Harbour, X, Y, build_with_sgd, same_as, together
from tests.releases.distributed.conftest import mine
from tests.releases.distributed.test_epochs import BATCH, DATA

pytestmark = pytest.mark.usefixtures("loopback", "groups")

Script = Callable[[int, DistributedDataParallel], Any]


def run(store: Any, script: Script, size: int = 1) -> list[Any]:
    """What the script returns on each rank, or the StateMismatchError that ends it."""
    harbour = Harbour(store, size)

    def rank(number: int) -> Any:
        crew = Crew(harbour, number)
        mine.group = ProcessGroup(crew, "gloo", TIMEOUT)  # type: ignore[arg-type]
        try:
            return script(number, DistributedDataParallel(*build_with_sgd(0)))
        except StateMismatchError as error:
            harbour.kill(crew.member)
            return error

    return [rank(0)] if size == 1 else together([partial(rank, number) for number in range(size)])


def loader_of(dataset: Any = DATA, seed: int = 0, **options: Any) -> TrainingLoader:
    return TrainingLoader(dataset, BATCH, sampler=DistributedSampler(dataset, seed=seed), **options)


def learn(model: DistributedDataParallel, x: Tensor = X, y: Tensor = Y) -> None:
    nn.functional.mse_loss(model(x), y).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 0.5)
    model.step()


def alone(skipped: int | None = None) -> nn.Module:
    """One process that trains for one epoch."""
    net, optimizer = build_with_sgd(0)
    for number, rows in enumerate(torch.randperm(SAMPLES, generator=torch.Generator().manual_seed(0)).split(BATCH)):
        if number != skipped:
            optimizer.zero_grad()
            nn.functional.mse_loss(net(X[rows]), Y[rows]).backward()
            nn.utils.clip_grad_norm_(net.parameters(), 0.5)
            optimizer.step()
    return net


class Staged:
    """Each sample is the stage of a curriculum, and a random number."""

    stage = -1

    def __len__(self) -> int:
        return BATCH

    def __getitem__(self, number: int) -> tuple[int, Tensor]:
        return self.stage, torch.rand(())


@pytest.mark.slow
@pytest.mark.parametrize(("persistent", "expected"), [(False, [0, 1]), (True, [0, 0])])
def test_a_change_of_the_dataset_reaches_the_workers_as_in_torch(store: Any, persistent: bool, expected: Any) -> None:
    dataset = Staged()
    options = {"num_workers": 1, "persistent_workers": persistent}

    def script(rank: int, model: DistributedDataParallel) -> list[int]:
        loader, seen = loader_of(dataset, **options), []
        for dataset.stage in model.epochs(0, 2, loader):
            for stages, _ in loader:
                seen.append(int(stages[0]))
                learn(model)
        loader._ahead.stop()  # left to the garbage collector, it takes five seconds
        return seen

    assert run(store, script) == [expected]
    plain = DataLoader(dataset, BATCH, **options)
    assert [int(stages[0]) for dataset.stage in range(2) for stages, _ in plain] == expected


def first_batch(loader: TrainingLoader, rank: int, model: DistributedDataParallel) -> Any:
    for _ in model.epochs(0, 1, loader):
        return next(iter(loader))


def test_another_seed_gives_another_augmentation(store: Any) -> None:
    first, again, other = (run(store, partial(first_batch, loader_of(Staged(), seed)))[0][1] for seed in (0, 0, 1))
    assert torch.equal(first, again)
    assert not (first == other).any()


def test_a_batch_costs_no_more_in_a_large_dataset(store: Any) -> None:
    samples = 200_000

    def script(rank: int, model: DistributedDataParallel) -> int:
        loader = loader_of(range(samples))
        next(epochs := model.epochs(0, 1, loader))
        batches = iter(loader)
        next(batches)
        tracemalloc.start()
        try:
            next(batches)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
            epochs.close()

    assert run(store, script)[0] < samples, "a copy of the order has 8 bytes for each sample"


def test_a_look_at_the_first_batch_is_refused_since_nobody_would_learn_from_it(store: Any) -> None:
    def script(rank: int, model: DistributedDataParallel) -> None:
        loader = loader_of()
        for _ in model.epochs(0, 1, loader):
            next(iter(loader))
            next(iter(loader))

    with pytest.raises(RuntimeError, match=r"would be lost.*loader\.dataset\[0\]"):
        run(store, script)


def skipping(who: set[int], skipped: int, rank: int, model: DistributedDataParallel) -> nn.Module:
    loader = loader_of()
    for _ in model.epochs(0, 1, loader):
        for number, batch in enumerate(loader):
            if rank not in who or number != skipped:
                learn(model, *batch)
    return model.module


SKIPPED = pytest.mark.parametrize("skipped", [0, 3, SAMPLES // BATCH - 1])


@pytest.mark.slow
@SKIPPED
def test_all_ranks_may_skip_a_batch(store: Any, skipped: int) -> None:
    same_as(alone(skipped), run(store, partial(skipping, {0, 1}, skipped), 2))


@pytest.mark.slow
@SKIPPED
def test_a_rank_that_skips_a_batch_alone_is_told_and_changes_no_update(store: Any, skipped: int) -> None:
    error, *others = run(store, partial(skipping, {0}, skipped), 3)
    assert isinstance(error, StateMismatchError)
    assert f"There: batch {skipped} after set_epoch(0)" in str(error)
    same_as(alone(), others)


def test_a_rank_whose_sampler_is_in_another_epoch_is_told(store: Any) -> None:
    """So it is on a rank that comes back, if the script counts the epochs for `set_epoch` itself."""

    def script(rank: int, model: DistributedDataParallel) -> nn.Module:
        sampler = DistributedSampler(X)
        loader = TrainingLoader(DATA, BATCH, sampler=sampler)
        for _ in model.epochs(0, 1, loader):
            sampler.set_epoch(rank)
            for batch in loader:
                learn(model, *batch)
        return model.module

    net, error = run(store, script, 2)
    assert re.search(r"Here: batch 0 after set_epoch\(1\).* There: batch 0 after set_epoch\(0\)", str(error))
    same_as(alone(), [net])


def no_memory(gradient: Tensor) -> None:
    raise MemoryError


def test_gradients_are_still_averaged_after_a_backward_pass_that_raised(store: Any) -> None:
    def script(rank: int, model: DistributedDataParallel) -> nn.Module:
        loader = loader_of()
        for _ in model.epochs(0, 1, loader):
            for number, (x, y) in enumerate(loader):
                if number == 2:
                    watched = x.clone().requires_grad_().clone()
                    watched.register_hook(no_memory)
                    with pytest.raises(MemoryError):
                        model(watched).sum().backward()
                    model.zero_grad()
                learn(model, x, y)
        return model.module

    same_as(alone(), run(store, script, 2))


def test_the_best_model_may_be_kept_as_a_copy(store: Any) -> None:
    def script(rank: int, model: DistributedDataParallel) -> nn.Module:
        loader = loader_of()
        for _ in model.epochs(0, 1, loader):
            for batch in loader:
                learn(model, *batch)
            best = copy.deepcopy(model)
        with pytest.raises(RuntimeError, match="this is a copy"):
            next(best.epochs(0, 1, loader))
        return best.module

    same_as(alone(), run(store, script))


def test_all_reduce_takes_the_operations_of_torch_that_are_sums(store: Any) -> None:
    def script(rank: int, model: DistributedDataParallel) -> list[float]:
        loader, (total, mean) = loader_of(), torch.full((2,), rank + 1.0)
        for _ in model.epochs(0, 1, loader):
            for batch in loader:
                learn(model, *batch)
            dist.all_reduce(total, op=dist.ReduceOp.SUM)
            dist.all_reduce(mean, dist.ReduceOp.AVG)
        return [float(total), float(mean)]

    assert run(store, script, 2) == [[3.0, 1.5]] * 2
    with pytest.raises(ValueError, match="MAX"):
        dist.all_reduce(torch.zeros(1), dist.ReduceOp.MAX)


def test_all_reduce_sums_integers_exactly_and_after_the_epochs(store: Any) -> None:
    def script(rank: int, model: DistributedDataParallel) -> Tensor:
        skipping(set(), 0, rank, model)
        dist.all_reduce(count := torch.tensor([2**60 + rank, 1]))
        return count

    assert [count.tolist() for count in run(store, script, 2)] == [[2**61 + 1, 2]] * 2


def test_micro_batches_learn_what_the_whole_batch_does(store: Any) -> None:
    def script(rank: int, model: DistributedDataParallel) -> nn.Module:
        loader = loader_of()
        for _ in model.epochs(0, 1, loader):
            for batch in loader:
                for x, y in model.micro_batches(batch, 2):
                    assert len(x) <= 2
                    nn.functional.mse_loss(model(x), y).backward()
                nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                model.step()
        return model.module

    same_as(alone(), run(store, script, 2))


def test_a_sampler_gives_its_own_order_or_is_refused(store: Any) -> None:
    class Backwards(DistributedSampler):
        def order(self) -> list[int]:
            return list(reversed(range(SAMPLES)))

    class OwnIter(DistributedSampler):
        def __iter__(self) -> Any:
            return reversed(range(SAMPLES))

    loader = TrainingLoader(range(SAMPLES), BATCH, sampler=Backwards(X))
    assert run(store, partial(first_batch, loader))[0].tolist() == [39, 38, 37, 36, 35]
    with pytest.raises(TypeError, match=r"OwnIter has an __iter__ of its own.*override order\(\)"):
        TrainingLoader(DATA, BATCH, sampler=OwnIter(X))


def test_the_loader_has_the_dataset_and_the_sampler_as_that_of_torch() -> None:
    sampler = DistributedSampler(X)
    loader = TrainingLoader(DATA, BATCH, sampler=sampler, shuffle=False)
    assert (loader.dataset, loader.sampler) == (DATA, sampler)
    with pytest.raises(TypeError, match=r"RandomSampler.*coxless\.distributed\.DistributedSampler"):
        TrainingLoader(DATA, BATCH, sampler=RandomSampler(DATA))
    with pytest.raises(TypeError, match="shuffle cannot be given"):
        loader_of(shuffle=True)
    with pytest.raises(ValueError, match="batch_size is 0"):
        TrainingLoader(DATA, 0, sampler=sampler)


def test_a_list_of_optimizers_is_refused_with_the_way_out():
    model = torch.nn.Linear(1, 1)
    with pytest.raises(TypeError, match=r"optimizer is a list.*coxless\.training\.DataParallel"):
        DistributedDataParallel(model, [torch.optim.SGD(model.parameters())])


def test_a_function_of_torch_that_is_not_there_names_the_way_out():
    with pytest.raises(AttributeError, match=r"no attribute 'barrier'.*model\.once\(\)"):
        dist.barrier()


def test_a_second_loop_over_epochs_is_refused_with_the_way_out(store):
    def script(rank, model):
        skipping(set(), 0, rank, model)
        model.epochs(1, 2, loader_of())

    with pytest.raises(RuntimeError, match=r"a second time.*if epoch == N"):
        run(store, script)


@pytest.mark.parametrize(("started", "warnings"), [(1, 0), (2, 1)])
def test_a_world_size_from_before_the_training_that_no_longer_holds_is_told_once(store, caplog, started, warnings):
    def script(rank, model):
        mine.group.crew.rank, mine.group.crew.world = 0, SimpleNamespace(world_size=started)
        assert dist.get_world_size() == started
        skipping(set(), 0, rank, model)

    run(store, script)
    assert caplog.text.count("1 ranks train now, and the script has asked") == warnings
