"""The loop of a DDP script, on ranks that die and come back. The ranks are threads."""

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import StepLR
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader, TensorDataset

import coxless_deprecated.distributed as dist
from coxless.errors import IncompleteSumError, StateMismatchError
from coxless.training.state import rollback
from coxless_deprecated.distributed import DistributedDataParallel, DistributedSampler, TrainingLoader
from coxless_deprecated.distributed.process_group import ProcessGroup
from tests.impl.training.ranks import (
    SAMPLES,
    TIMEOUT,
    Crew,
    Harbour,
    Killed,
    X,
    Y,
    build_with_sgd,
    same_as,
    together,
)
from tests.releases.distributed.conftest import mine

pytestmark = pytest.mark.usefixtures("loopback", "groups")

EPOCHS, BATCH, ACCUMULATE = 3, 5, 2  # four updates in an epoch
DATA = TensorDataset(X, Y)


@dataclass
class Script:
    """A DDP script. It calls `at` with the name of each place that it comes to."""

    harbour: Harbour
    rank: int
    number: int = 1
    at: Callable[[str, int, Script], object] = lambda place, epoch, script: None
    no_sync: bool = False
    batch_size: int = BATCH
    limit: int | None = None
    scaled: bool = False
    evaluates: bool = False
    saved: dict[str, Any] | None = None
    stop: int = EPOCHS
    counts: dict[int, list[float]] = field(default_factory=dict)
    made: int = 0
    others: tuple[Any, ...] = ()

    def run(self) -> Script:
        self.crew = Crew(self.harbour, self.rank, self.number)
        mine.group = ProcessGroup(self.crew, "gloo", TIMEOUT)  # type: ignore[arg-type]
        net, optimizer = build_with_sgd(seed=10 * self.number + self.rank)
        self.scheduler = StepLR(optimizer, 3, 0.7)
        self.sampler = DistributedSampler(X)
        self.loader = TrainingLoader(DATA, self.batch_size, sampler=self.sampler)
        scaler = torch.amp.GradScaler("cpu", init_scale=8.0, enabled=self.scaled)
        scalers = {"scaler": scaler} if self.scaled else {}
        self.model = model = DistributedDataParallel(net, optimizer, self.scheduler, *self.others, **scalers)
        self.stateful, start = (net, optimizer, self.scheduler), 0
        if self.saved is not None:
            start = self.saved["epochs"]
            for each, state in zip(self.stateful, self.saved["states"], strict=True):
                each.load_state_dict(state)
        for epoch in model.epochs(start, self.stop, self.loader):
            self.sampler.set_epoch(epoch)
            self.at("epoch", epoch, self)
            for number, (x, y) in enumerate(self.loader, start=1):
                last = number % ACCUMULATE == 0
                with nullcontext() if last or not self.no_sync else model.no_sync():
                    scaler.scale(nn.functional.mse_loss(model(x), y) / ACCUMULATE).backward()
                self.at("backward", epoch, self)
                if last:
                    scaler.unscale_(optimizer)
                    nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                    self.made += model.step()
                    self.scheduler.step()
                    optimizer.zero_grad()
                    self.at("updated", epoch, self)
                if number == self.limit:
                    break
            if self.limit is not None:
                continue
            self.at("evaluation", epoch, self)
            if self.evaluates:
                count = model.evaluate(lambda batch: len(batch[0]), DATA, batch_size=7)
            else:
                count = torch.tensor(sum(len(x) for x, _ in DataLoader(DATA, 7, sampler=DistributedSampler(X))))
                dist.all_reduce(count)
            self.counts.setdefault(epoch, []).append(float(count))
        return self

    def die(self) -> None:
        self.harbour.kill(self.crew.member)
        raise Killed


def alone(seed: int) -> nn.Module:
    """One process that makes the same updates."""
    net, optimizer = build_with_sgd(seed)
    scheduler = StepLR(optimizer, 3, 0.7)
    for epoch in range(EPOCHS):
        order = torch.randperm(SAMPLES, generator=torch.Generator().manual_seed(epoch))
        for rows in order.split(BATCH * ACCUMULATE):
            optimizer.zero_grad()
            nn.functional.mse_loss(net(X[rows]), Y[rows]).backward()
            nn.utils.clip_grad_norm_(net.parameters(), 0.5)
            optimizer.step()
            scheduler.step()
    return net


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"no_sync": True}, {"scaled": True}])
def test_a_ddp_script_trains_like_one_process(store: Any, options: Any) -> None:
    harbour = Harbour(store, 2)
    scripts = together([Script(harbour, rank, **options).run for rank in range(2)])
    same_as(alone(seed=10), [script.model.module for script in scripts])
    assert [script.counts for script in scripts] == [{epoch: [SAMPLES] for epoch in range(EPOCHS)}] * 2


class Countdown:
    """Ends a rank when it comes to a place for the n-th time."""

    def __init__(self, place: str, times: int) -> None:
        self.place, self.left = place, times

    def __call__(self, place: str, epoch: int, script: Script) -> None:
        self.left -= place == self.place
        if self.left == 0:
            script.die()


@pytest.mark.slow
@pytest.mark.parametrize("place", ["epoch", "backward", "updated", "evaluation"])
@pytest.mark.parametrize("no_sync", [False, True])
def test_the_loss_of_a_rank_at_any_place_changes_no_update(store: Any, place: str, no_sync: bool) -> None:
    harbour = Harbour(store, 3)
    options = {"no_sync": no_sync, "evaluates": place == "evaluation"}
    scripts = [Script(harbour, rank, **options) for rank in range(2)]
    dying = Script(harbour, 2, at=Countdown(place, 2), **options)
    *ended, killed = together([script.run for script in (*scripts, dying)])
    assert isinstance(killed, Killed)
    same_as(alone(seed=10), [script.model.module for script in ended])
    for script in scripts:
        assert script.made == EPOCHS * SAMPLES // BATCH // ACCUMULATE == script.scheduler.last_epoch
        assert script.counts == {epoch: [SAMPLES] for epoch in range(EPOCHS)}


@pytest.mark.slow
def test_a_sum_that_lacks_the_part_of_a_dead_rank_raises_and_is_never_seen(store: Any) -> None:
    harbour = Harbour(store, 2)
    script = Script(harbour, 0)
    error, _ = together([script.run, Script(harbour, 1, at=Countdown("evaluation", 2)).run])
    assert isinstance(error, IncompleteSumError)
    assert script.counts == {0: [SAMPLES]}


def wait_for_the_next_life(place: str, epoch: int, script: Script) -> None:
    """A rank that is alone would make all updates before the other one is back."""
    harbour = script.harbour
    with harbour.lock:
        if harbour.dead:
            assert harbour.lock.wait_for(lambda: any(m.number == 2 for m in (*harbour.joining, *harbour.members)), 60)


@pytest.mark.slow
@pytest.mark.parametrize("place", ["epoch", "backward", "updated", "evaluation"])
def test_a_rank_that_comes_back_goes_on_in_the_middle_of_the_epoch(store: Any, place: str) -> None:
    harbour = Harbour(store, 2)
    back = Script(harbour, 1, number=2, evaluates=True)

    def dies_and_comes_back() -> Script:
        with pytest.raises(Killed):
            Script(harbour, 1, at=Countdown(place, 2), evaluates=True).run()
        return back.run()

    scripts = together([Script(harbour, 0, at=wait_for_the_next_life, evaluates=True).run, dies_and_comes_back])
    same_as(alone(seed=10), [script.model.module for script in scripts])
    assert 0 < back.made < scripts[0].made
    assert back.scheduler.last_epoch == scripts[0].made == EPOCHS * SAMPLES // BATCH // ACCUMULATE


@pytest.mark.slow
@pytest.mark.parametrize(("dies", "times"), [("epoch", 2), ("updated", 6), ("evaluation", 2)])
@pytest.mark.parametrize(("halves", "scheduled"), [("epoch", False), ("evaluation", False), ("epoch", True)])
@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
def test_a_rate_that_the_script_changes_in_each_epoch_changes_once(
    store: Any, halves: str, scheduled: bool, dies: str, times: int
) -> None:
    def script(rank: int, number: int, then: Callable[[str, int, Script], object]) -> Script:
        def at(place: str, epoch: int, script: Script) -> None:
            if place == halves and scheduled:
                script.scheduler.step()
            elif place == halves:
                script.scheduler.optimizer.param_groups[0]["lr"] /= 2
            then(place, epoch, script)

        return Script(harbour, rank, number, at, evaluates=True)

    def dies_and_comes_back() -> Script:
        with pytest.raises(Killed):
            script(1, 1, Countdown(dies, times)).run()
        return script(1, 2, lambda *_: None).run()

    harbour = Harbour(store, 1)
    expected = script(0, 1, lambda *_: None).run()
    harbour = Harbour(store, 2)
    scripts = together([script(0, 1, wait_for_the_next_life).run, dies_and_comes_back])
    same_as(expected.model.module, [each.model.module for each in scripts])
    assert [each.scheduler.last_epoch for each in scripts] == [expected.scheduler.last_epoch] * 2


@pytest.mark.slow
@pytest.mark.parametrize("no_sync", [False, True])
@pytest.mark.parametrize(("ranks", "batch_size"), [(2, 7), (3, 7), (3, 11)])
def test_uneven_batches_and_shards_are_accumulated_by_their_samples(
    store: Any, ranks: int, batch_size: int, no_sync: bool
) -> None:
    """The last batch is smaller than the one before it, and the ranks get other fractions of it."""
    net, optimizer = build_with_sgd(10)
    scheduler = StepLR(optimizer, 3, 0.7)
    for epoch in range(EPOCHS):
        order = torch.randperm(SAMPLES, generator=torch.Generator().manual_seed(epoch))
        for rows in order.split(batch_size * ACCUMULATE):
            optimizer.zero_grad()
            batches = rows.split(batch_size)
            for rank in range(ranks):
                shards = [batch[rank::ranks] for batch in batches]
                for shard, batch in zip(shards, batches, strict=True):
                    # Under no_sync a rank has one sum of gradients, and so one weight.
                    share = sum(map(len, shards)) / len(rows) if no_sync else len(shard) / len(batch)
                    (nn.functional.mse_loss(net(X[shard]), Y[shard]) * share / ACCUMULATE).backward()
            nn.utils.clip_grad_norm_(net.parameters(), 0.5)
            optimizer.step()
            scheduler.step()
    harbour = Harbour(store, ranks)
    scripts = together([Script(harbour, rank, no_sync=no_sync, batch_size=batch_size).run for rank in range(ranks)])
    same_as(net, [script.model.module for script in scripts])


@pytest.mark.slow
@pytest.mark.parametrize("start", [1, 2])
@pytest.mark.parametrize("loaded", [{0, 1}, {1}])
def test_a_script_that_has_loaded_its_checkpoint_makes_exactly_the_later_epochs(
    store: Any, start: int, loaded: set[int]
) -> None:
    first = Script(Harbour(store, 1), 0, stop=start).run()
    saved = {"epochs": start, "states": [each.state_dict() for each in first.stateful]}
    harbour = Harbour(store, 2, epochs=100)  # other keys in the same store
    scripts = [
        Script(harbour, rank, number=2, saved=copy.deepcopy(saved) if rank in loaded else None) for rank in (0, 1)
    ]
    same_as(alone(seed=10), [script.model.module for script in together([script.run for script in scripts])])
    for script in scripts:
        assert list(script.counts) == list(range(start, EPOCHS))
        assert script.made == (EPOCHS - start) * SAMPLES // BATCH // ACCUMULATE


@pytest.mark.slow
def test_more_ranks_than_samples_in_a_batch(store: Any) -> None:
    harbour = Harbour(store, BATCH + 1)
    scripts = together([Script(harbour, rank).run for rank in range(BATCH + 1)])
    same_as(alone(seed=10), [script.model.module for script in scripts])


def test_batches_that_are_in_no_update_are_told(store: Any, caplog: pytest.LogCaptureFixture) -> None:
    script = Script(Harbour(store, 1), 0, batch_size=8).run()
    assert script.made == EPOCHS * 2
    assert caplog.text.count("the last 1 batches of epoch") == EPOCHS


@pytest.mark.slow
def test_the_last_batch_is_known_on_a_rank_that_comes_back(store: Any) -> None:
    """Scripts that accumulate ask for it: `if number % 2 == 0 or number == len(loader)`."""
    lengths: list[tuple[int, int]] = []

    def look(place: str, epoch: int, script: Script) -> None:
        if place == "backward":
            lengths.append((len(script.loader), script.loader._given or 0))

    harbour = Harbour(store, 2)

    def dies_and_comes_back() -> Script:
        with pytest.raises(Killed):
            Script(harbour, 1, at=Countdown("updated", 2)).run()
        return Script(harbour, 1, number=2, at=look).run()

    together([Script(harbour, 0, at=wait_for_the_next_life).run, dies_and_comes_back])
    whole = SAMPLES // BATCH
    first = lengths[0][0]
    assert first < whole
    assert lengths == [(n, i) for n in (first, *[whole] * (EPOCHS - 1)) for i in range(1, n + 1)]


@pytest.mark.slow
def test_ranks_that_load_other_batches_do_not_train_together(store: Any) -> None:
    harbour = Harbour(store, 2)
    other = Script(harbour, 1, batch_size=10)

    def fails() -> None:
        with pytest.raises(StateMismatchError, match="registered as '8 batches of 5 out of 40 samples in random order"):
            other.run()
        harbour.kill(other.crew.member)

    script, _ = together([Script(harbour, 0).run, fails])
    same_as(alone(seed=10), [script.model.module])


@pytest.mark.slow
def test_a_rank_that_comes_back_to_another_epoch_does_not_go_on_with_the_old_loop(store: Any) -> None:
    def gets_a_later_state(place: str, epoch: int, script: Script) -> None:
        if place == "updated":
            trainer = script.model._epochs.trainer
            trainer.load_state_dict(trainer.state_dict() | {"position": 2 * (SAMPLES // BATCH + 1)})

    with pytest.raises(RuntimeError, match="the others have gone on without this rank, and left epoch 0"):
        Script(Harbour(store, 1), 0, at=gets_a_later_state).run()


def own_step(place: str, epoch: int, script: Script) -> None:
    if place == "backward":
        script.scheduler.optimizer.step()


def step_at(wanted: str) -> Callable[[str, int, Script], None]:
    def at(place: str, epoch: int, script: Script) -> None:
        if place == wanted:
            script.model.step()

    return at


def reduced_late(place: str, epoch: int, script: Script) -> None:
    if place == "updated":
        dist.all_reduce(torch.zeros(1))


def mean_of_integers(place: str, epoch: int, script: Script) -> None:
    if place == "backward":
        dist.all_reduce(torch.zeros(1, dtype=torch.int64), dist.ReduceOp.AVG)


def loaded_twice(place: str, epoch: int, script: Script) -> None:
    if place == "evaluation":
        next(iter(script.loader))


@pytest.mark.parametrize(
    ("mistake", "told"),
    [
        (own_step, "called step"),
        (step_at("epoch"), "there is no batch for an update"),
        (step_at("updated"), "there is no batch for an update"),
        (step_at("evaluation"), "there is no batch for an update"),
        (reduced_late, "the ranks exchange nothing at this place"),
        (mean_of_integers, "take torch.float64"),
        (loaded_twice, "take a DataLoader of torch"),
    ],
)
def test_a_mistake_is_told_at_once(store: Any, mistake: Any, told: str) -> None:
    with pytest.raises((RuntimeError, TypeError), match=told):
        Script(Harbour(store, 1), 0, at=mistake).run()


def test_a_loop_over_batches_that_is_left_early_is_refused(store: Any) -> None:
    with pytest.raises(RuntimeError, match="was left before the last one"):
        Script(Harbour(store, 1), 0, limit=4).run()


def test_a_scheduler_that_was_not_given_is_told(store: Any) -> None:
    mine.group = ProcessGroup(Crew(Harbour(store, 1), 0), "gloo", TIMEOUT)  # type: ignore[arg-type]
    net, optimizer = build_with_sgd(0)
    StepLR(optimizer, 3)
    with pytest.raises(ValueError, match="give it to DistributedDataParallel, after the optimizer"):
        next(
            DistributedDataParallel(net, optimizer).epochs(0, 1, TrainingLoader(DATA, 5, sampler=DistributedSampler(X)))
        )


def test_without_a_training_the_functions_say_what_is_missing() -> None:
    loader = TrainingLoader(DATA, BATCH, sampler=DistributedSampler(X))
    with pytest.raises(RuntimeError, match="this loader needs a training"):
        next(iter(loader))
    with pytest.raises(RuntimeError, match="the training has not begun"):
        DistributedDataParallel(*build_with_sgd(0)).step()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("averages", "dies", "times", "small"),
    [
        ("evaluation", "evaluation", 2, False),
        ("epoch", "updated", 5, False),
        ("epoch", "epoch", 2, False),
        ("backward", "backward", 1, True),
    ],
)
@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
def test_a_large_average_counts_each_model_once(
    store: Any, monkeypatch: pytest.MonkeyPatch, caplog: Any, averages: str, dies: str, times: int, small: bool
) -> None:
    """small: it has about the size of the model."""
    monkeypatch.setattr(rollback, "SMALL", 0)

    def script(rank: int, number: int, then: Callable[[str, int, Script], object]) -> Script:
        def at(place: str, epoch: int, script: Script) -> None:
            if place == averages and (place != "backward" or script.loader.number % 3 == 0):
                script.others[0].update_parameters(script.model.module)
            then(place, epoch, script)

        average = AveragedModel(build_with_sgd(0)[0])
        average.register_buffer("body", torch.zeros(1 if small else 10_000))
        return Script(harbour, rank, number, at, others=(average,))

    def dies_and_comes_back() -> Script:
        with pytest.raises(Killed):
            script(1, 1, Countdown(dies, times)).run()
        return script(1, 2, lambda *_: None).run()

    def survives(place: str, epoch: int, script: Script) -> None:
        """The sum of an evaluation raises if it fails before the dead rank is joining again."""
        if place == dies == "evaluation" and epoch == times - 1:
            with harbour.lock:
                assert harbour.lock.wait_for(lambda: harbour.dead, 60)
        wait_for_the_next_life(place, epoch, script)

    harbour = Harbour(store, 1)
    (expected,) = script(0, 1, lambda *_: None).run().others
    harbour = Harbour(store, 2)
    scripts = together([script(0, 1, survives).run, dies_and_comes_back])
    for each in scripts:
        torch.testing.assert_close(each.others[0].state_dict(), expected.state_dict())
    if averages == "backward":  # the survivor has its batches again
        assert "enumerate(loader) gives the number 2 to batch 0" in caplog.text
