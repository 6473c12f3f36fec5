"""What only a script with `coxless.track` has. The reference is the unmodified script on plain torch.distributed."""

from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import coxless
from coxless_traces.testkit import CrewFailed, kill_at, reached
from tests.impl.savepoints.rank.tracked.kit import network, outcome, samples, seed, untracked, update
from tests.impl.savepoints.trainers.programs import ddp

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("loopback")]


@pytest.mark.long
def test_kills_in_an_evaluation_and_within_a_save_leave_the_same_scores_and_files(crew, torchrun, tmp_path):
    (calm := tmp_path / "calm").mkdir()
    expected = torchrun(3, partial(ddp.train, False), cwd=calm).results
    assert (expected[0]["best"], expected[0]["epoch"], len(expected[0]["norms"])) == (90, 3, 12)
    places = [("step@1", 1), ("best@1", 0), ("trained@2", 1), ("evaluating@3", 0), ("final@0", 0)]
    kills = (kill_at(f"place.{place}", rank) for place, rank in places)
    assert crew(3, partial(ddp.train, True), *kills, cwd=tmp_path).results == expected


def with_metrics(track):
    """A compiled model, accumulation without communication, and metrics whose state differs between the ranks."""
    import torchmetrics

    dist.init_process_group("gloo")
    seed(dist.get_rank())
    model, data = DistributedDataParallel(network()), samples(32)
    compiled, optimizer = torch.compile(model, backend="eager"), torch.optim.SGD(model.parameters(), 0.02, 0.9)
    loader = DataLoader(data, 4, sampler=DistributedSampler(data))
    errors = {"mse": torchmetrics.MeanSquaredError(), "rmse": torchmetrics.MeanSquaredError(squared=False)}
    errors, outputs = torchmetrics.MetricCollection(errors), torchmetrics.CatMetric()
    state, log = track(compiled, optimizer, loader, errors, outputs), []
    for epoch in state.range(2):
        errors.reset()
        for number, (x, y) in enumerate(loader):
            model.require_backward_grad_sync = number % 2 == 1
            nn.functional.mse_loss(output := compiled(x), y).backward()
            errors.update(output.detach(), y)
            outputs.update(output.detach().sum())
            if number % 2:
                optimizer.step()
                optimizer.zero_grad()
            reached("batch", 10 * epoch + number)
        log.append({name: value.item() for name, value in errors.compute().items()})
    return outcome(model, log=log, outputs=outputs.compute().tolist())


@pytest.mark.long
def test_each_ranks_metrics_outlive_it_and_an_accumulation_is_made_again_as_a_whole(crew, torchrun):
    faults = kill_at("place.batch@2", 1), kill_at("place.batch@13", 0)
    expected = torchrun(2, partial(with_metrics, untracked), preload=["lightning"]).results
    assert crew(2, partial(with_metrics, coxless.track), *faults, preload=["lightning"]).results == expected


def with_a_later_group(track):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    dist.init_process_group("gloo")
    seed()
    model = DistributedDataParallel(network())
    optimizer = ZeroRedundancyOptimizer(model.module[3].parameters(), torch.optim.Adam, lr=0.02)
    for step in track(model, optimizer).range(8):
        if step == 2:
            optimizer.add_param_group({"params": list(model.module[0].parameters()), "lr": 0.05})
        model.zero_grad()
        update(model, optimizer, samples()[dist.get_rank() :: 2])
        reached("step", step)
    return outcome(model)


@pytest.mark.long
def test_a_group_that_a_zero_redundancy_optimizer_has_got_in_training_stays_partitioned(crew, torchrun):
    expected = torchrun(2, partial(with_a_later_group, untracked)).results
    assert crew(2, partial(with_a_later_group, coxless.track), kill_at("place.step@5", 1)).results == expected


def without_dropout(track, most=6):
    """The number of ranks matters only for the rounding. most: a larger batch does not fit into memory."""
    dist.init_process_group("gloo")
    seed()
    model, data = DistributedDataParallel(nn.Linear(4, 1)), samples()
    optimizer = torch.optim.SGD(model.parameters(), 0.002, 0.9)
    loader = DataLoader(data, 6 // dist.get_world_size(), sampler=DistributedSampler(data))
    made = 0
    for epoch in track(model, optimizer, loader).range(4):
        loader.sampler.set_epoch(epoch)
        for x, y in loader:
            reached("step", made)
            if len(x) <= most:
                update(model, optimizer, (x, y))
                made += 1
    return outcome(model)["weights"], made, dist.get_world_size()


@pytest.fixture
def fewer_ranks(crew, tmp_path, monkeypatch):
    """A job fails for good, and goes on from its checkpoint with one rank less."""
    monkeypatch.setenv("COXLESS_CHECKPOINT", str(tmp_path))

    def run(ranks, script):
        with pytest.raises(CrewFailed, match="no restart left"):
            crew(ranks, script, kill_at("place.step@5", 0), restart=False)
        return crew(ranks - 1, script, restart=False)

    return run


@pytest.mark.long
def test_fewer_ranks_make_the_same_updates(fewer_ranks, torchrun):
    weights, *_ = torchrun(3, partial(without_dropout, untracked)).results[0]
    for result in fewer_ranks(3, partial(without_dropout, coxless.track)).results:
        torch.testing.assert_close(result, (weights, 16, 2), rtol=0, atol=1e-5)


@pytest.mark.long
def test_a_rank_that_skips_all_its_larger_batches_does_not_end_well(fewer_ranks):
    with pytest.raises(CrewFailed, match=r"NoProgressError .* the loops have made no update"):
        fewer_ranks(2, partial(without_dropout, coxless.track, 3))


@pytest.mark.long
def test_no_kill_at_a_line_changes_the_result(differential):
    assert len(differential(2, tracked_without_dropout, points=4).tried) == 4


def tracked_without_dropout():
    return without_dropout(coxless.track)
