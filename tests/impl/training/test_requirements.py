"""What cannot be trained is told at once, by one sentence that says what to do.

(One rank, which makes the same mistakes as many.)
"""

from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer, ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import StepLR

from coxless.training import DataParallel
from tests.impl.training.joining import learn
from tests.impl.training.ranks import Crew, Harbour, build

pytestmark = pytest.mark.usefixtures("loopback")


def trainer_of(store: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> DataParallel:
    return DataParallel(Crew(Harbour(store, 1), 0), model, optimizer)


def test_a_loop_that_still_has_the_step_of_the_optimizer_is_refused(store: Any) -> None:
    """Each rank updated itself by its own gradients, until all came to DivergedError."""
    trainer = trainer_of(store, *build(0))
    before = [parameter.clone() for parameter in trainer.model.parameters()]

    def run(*, ported: bool) -> None:
        for step in trainer.steps(3):
            learn(trainer, step, 0)
            if not ported:
                trainer.optimizer.step()

    with pytest.raises(RuntimeError, match=r"the loop body called step\(\) of the optimizer: leave that out"):
        run(ported=False)
    assert all(map(torch.equal, before, trainer.model.parameters(), strict=True))
    run(ported=True)
    assert trainer.position == 3
    trainer.optimizer.step()  # after the loop the user may do as he likes


def test_a_loop_that_still_has_the_step_of_the_scheduler_is_refused(store: Any) -> None:
    """The learning rate went down twice as fast."""
    model, optimizer = build(0)
    scheduler = StepLR(optimizer, 1)
    trainer = DataParallel(Crew(Harbour(store, 1), 0), model, optimizer, scheduler)

    def run() -> None:
        for step in trainer.steps(3):
            learn(trainer, step, 0)
            scheduler.step()

    with (
        pytest.warns(UserWarning, match=r"before `optimizer\.step"),
        pytest.raises(RuntimeError, match=r"the loop body called step\(\) of the scheduler: leave that out"),
    ):
        run()
    assert trainer.position == 0


@pytest.mark.parametrize("early", [True, False])
@pytest.mark.parametrize("to_none", [True, False])
def test_a_loop_that_drops_its_gradients_at_the_end_is_refused(store: Any, *, to_none: bool, early: bool) -> None:
    """It trained nothing, without a word. early: the gradients are averaged before."""
    trainer = trainer_of(store, *build(0))

    def run(*, ported: bool) -> None:
        for step in trainer.steps(3):
            learn(trainer, step, 0)
            if early:
                step.average()
            if not ported:
                trainer.optimizer.zero_grad(set_to_none=to_none)

    with pytest.raises(RuntimeError, match=r"dropped its gradients after the backward pass: leave out zero_grad\(\)"):
        run(ported=False)
    run(ported=True)
    assert trainer.position == 3


def test_a_loop_may_drop_the_gradients_of_a_batch_on_purpose(store: Any) -> None:
    trainer = trainer_of(store, *build(0))
    for step in trainer.steps(3):
        learn(trainer, step, 0)
        if step.position < 2:
            trainer.optimizer.zero_grad()
            step.weight = 0
    assert trainer.position == 3


def test_a_loop_that_still_has_the_update_of_the_scaler_is_refused(store: Any) -> None:
    """The gradients were unscaled twice, and were smaller by a factor of 65536."""
    model, optimizer = build(0)
    scaler = torch.amp.GradScaler("cpu")
    trainer = DataParallel(Crew(Harbour(store, 1), 0), model, optimizer, scaler=scaler)

    def run() -> None:
        for step in trainer.steps(3):
            scaler.scale(model(torch.ones(2, 6)).sum()).backward()
            step.average()
            scaler.unscale_(optimizer)
            scaler.update()

    with pytest.raises(RuntimeError, match=r"the loop body called update\(\) of the GradScaler: leave that out"):
        run()
    assert trainer.position == 0


def test_a_scheduler_that_does_not_travel_is_refused(store: Any) -> None:
    """Whoever joined trained with another learning rate, until all ranks ended with DivergedError."""
    model, optimizer = build(0)
    scheduler = StepLR(optimizer, 1)
    trainer = trainer_of(store, model, optimizer)
    with pytest.raises(
        ValueError, match="the optimizer has a scheduler of its learning rate, which DataParallel does not know"
    ):
        next(trainer.steps(3))
    trainer.register("scheduler", scheduler)
    next(trainer.steps(3))


def test_an_optimizer_that_needs_a_closure_is_refused(store: Any) -> None:
    """It failed with the first update, on all ranks."""
    model, _ = build(0)
    with pytest.raises(TypeError, match="LBFGS computes the loss several times in one update"):
        trainer_of(store, model, torch.optim.LBFGS(model.parameters()))


@pytest.mark.parametrize(
    ("timeout", "error", "told"),
    [(600, TypeError, "a datetime.timedelta, not 600"), (timedelta(0), ValueError, "longer than zero, not 0:00:00")],
)
def test_a_timeout_that_is_no_positive_timedelta_is_refused(store, timeout, error, told):
    with pytest.raises(error, match=f"timeout must be {told}"):
        DataParallel(Crew(Harbour(store, 1), 0), *build(0), timeout=timeout)


def test_a_model_without_all_its_shapes_is_refused(store: Any) -> None:
    model = nn.Sequential(nn.Linear(6, 4), nn.LazyLinear(2))
    with pytest.raises(ValueError, match=r"parameter '1.weight' has no shape yet: run one batch through the model"):
        trainer_of(store, model, torch.optim.SGD(model.parameters(), lr=0.1))


def test_a_model_without_numbers_is_refused(store: Any) -> None:
    model = nn.Linear(6, 2, device="meta")
    with pytest.raises(ValueError, match="parameter 'weight' is on the device 'meta' and has no numbers"):
        trainer_of(store, model, torch.optim.SGD(model.parameters(), lr=0.1))


@pytest.fixture
def lone_process_group() -> Iterator[None]:
    """What torch's own wrappers need."""
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


@pytest.mark.usefixtures("lone_process_group")
def test_a_model_that_torch_has_wrapped_is_refused(store: Any) -> None:
    model = DistributedDataParallel(nn.Linear(6, 2))
    with pytest.raises(
        TypeError, match=r"a DistributedDataParallel cannot be trained by DataParallel.*model without it"
    ):
        trainer_of(store, model, torch.optim.SGD(model.parameters(), lr=0.1))


class OwnZero(ZeroRedundancyOptimizer):
    """A subclass under another name."""


class Lookahead(torch.optim.SGD):
    """A wrapper of another optimizer."""

    def __init__(self, inner: torch.optim.Optimizer) -> None:
        super().__init__(inner.param_groups)
        self.inner = inner


@pytest.mark.usefixtures("lone_process_group")
@pytest.mark.parametrize(
    ("make", "told"),
    [
        (lambda weights: ZeroRedundancyOptimizer(weights, torch.optim.Adam), "ZeroRedundancyOptimizer"),
        (lambda weights: OwnZero(weights, torch.optim.Adam, overlap_with_ddp=True), "ZeroRedundancyOptimizer"),
        (lambda weights: [Lookahead(OwnZero(weights, torch.optim.Adam))], "ZeroRedundancyOptimizer"),
        (lambda weights: PostLocalSGDOptimizer(torch.optim.SGD(weights), PeriodicModelAverager(2)), "PostLocalSGD.*"),
    ],
)
def test_an_optimizer_that_needs_a_process_group_is_refused(store: Any, make: Any, told: str) -> None:
    """An error of torch told the user to call `consolidate_state_dict`."""
    model, _ = build(0)
    with pytest.raises(TypeError, match=f"a {told} cannot be used with DataParallel: .*optimizer that it wraps"):
        trainer_of(store, model, make(model.parameters()))


def test_a_batch_norm_that_would_silently_not_be_synchronised_is_refused(store: Any) -> None:
    model = nn.SyncBatchNorm.convert_sync_batchnorm(nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4)))
    with pytest.raises(TypeError, match="a SyncBatchNorm cannot be trained by DataParallel: it needs a process group"):
        trainer_of(store, model, torch.optim.SGD(model.parameters(), lr=0.1))


def test_a_sparse_gradient_is_refused(store: Any) -> None:
    model = nn.Embedding(5, 2, sparse=True)
    trainer = trainer_of(store, model, torch.optim.SGD(model.parameters(), lr=0.1))

    def run() -> None:
        for _ in trainer.steps(1):
            model(torch.tensor([1])).sum().backward()

    with pytest.raises(TypeError, match=r"the gradient of a parameter of shape \(5, 2\) is sparse.*sparse=False"):
        run()


def test_a_new_scale_in_the_loop_body_is_refused_before_any_unscaling_too(store: Any) -> None:
    scaler = torch.amp.GradScaler("cpu")
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build(0), scaler=scaler)
    steps = trainer.steps(1)
    next(steps)
    scaler.scale(trainer.model(torch.ones(2, 6)).sum()).backward()
    scaler.update(new_scale=2.0)
    with pytest.raises(RuntimeError, match=r"the loop body called update\(\) of the GradScaler"):
        next(steps)
