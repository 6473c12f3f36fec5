"""What a loop body does to the optimizer, the scheduler and `requires_grad` happens once, however often it runs."""

import copy
import pickle
from collections import defaultdict

import pytest
import torch
from torch import nn
from torch.distributed import HashStore

from coxless._internal.trees.packing import digest_of
from coxless.errors import StateLostError
from coxless.training import DataParallel
from coxless.training.state import backup
from coxless.training.state.rollback import StepSnapshot
from coxless.training.state.training_state import TrainingState
from coxless_traces.testkit.gpu import gpu
from tests.impl.training.loops.returning import assert_close, dies, job
from tests.impl.training.ranks import TIMEOUT, Crew, Harbour, break_connection, build, loss_of, rows_at

pytestmark = pytest.mark.usefixtures("loopback")
TOTAL, CHANGED = 8, 6


def set_up():
    model, _ = build(0)
    model[0].requires_grad_(False)
    optimizer = torch.optim.SGD(model[2].parameters(), lr=0.1, momentum=0.9)
    return model, optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.9**step)


def toggles_a_parameter(model, *_):
    model[2].bias.requires_grad_(not model[2].bias.requires_grad)


def adds_a_group(model, optimizer, scheduler):
    optimizer.add_param_group({"params": model[0].requires_grad_(True).parameters(), "lr": 0.05})
    scheduler.base_lrs.append(0.05)
    scheduler.lr_lambdas.append(scheduler.lr_lambdas[0])


def drops_a_parameter(_, optimizer, __):
    del optimizer.state[optimizer.param_groups[0]["params"].pop()]


def halves_the_moments(_, optimizer, __):
    for entry in optimizer.state.values():
        entry["momentum_buffer"].data.mul_(0.5)


def replaces_a_moment(model, optimizer, _):
    entry = optimizer.state[model[2].weight]
    entry["momentum_buffer"] = entry["momentum_buffer"] * -2


def clears_the_state(_, optimizer, __):
    optimizer.state.popitem()


def loads_an_edited_state(_, optimizer, __):
    state = optimizer.state_dict()
    state["state"][0]["momentum_buffer"].neg_()
    state["param_groups"][0]["dampening"] += 0.25
    optimizer.load_state_dict(state)


def halves_the_base_rate(_, __, scheduler):
    scheduler.base_lrs[0] /= 2


CHANGES = [
    *(toggles_a_parameter, drops_a_parameter, halves_the_moments, replaces_a_moment, clears_the_state),
    *(loads_an_edited_state, halves_the_base_rate),
]


def plain(change):
    model, optimizer, scheduler = set_up()
    for position in range(TOTAL):
        model.zero_grad()
        if position == CHANGED:
            change(model, optimizer, scheduler)
        loss_of(model, rows_at(position)).backward()
        optimizer.step()
        scheduler.step()
    return model.state_dict()


@pytest.mark.parametrize("change", [*CHANGES, adds_a_group])
def test_a_repeated_step_makes_its_change_once_and_saves_the_state_from_before(store, change):
    parts, saved = set_up(), []
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *parts)
    trainer.local("saved")
    for step in trainer.steps(TOTAL):
        if step.position == CHANGED:
            saved.append(digest_of(trainer.state_dict()))
            change(*parts)
            saved.append(digest_of(trainer.state_dict()))
        loss_of(parts[0], rows_at(step.position)).backward()
        if step.position == CHANGED and len(saved) == 2:
            break_connection(trainer)
    assert saved == [saved[0]] * 4
    assert_close([parts[0].state_dict()], plain(change))


@pytest.mark.parametrize("change", [toggles_a_parameter, halves_the_moments, adds_a_group])
def test_a_rank_that_joins_a_waiting_step_makes_its_change_once(store, change):
    def script(crew):
        trainer = DataParallel(crew, *(parts := set_up()), timeout=TIMEOUT)
        for step in trainer.steps(TOTAL):
            if step.position == CHANGED:
                change(*parts)
            loss_of(parts[0], step.shard(rows_at(step.position))).backward()
            step.average()
            dies(crew, 1, when=step.position == CHANGED)
            trainer.sum(1)
        return parts[0].state_dict()

    assert_close(job(store, 2, script), plain(change))


def test_an_ordinary_step_copies_no_moment_and_the_body_sees_a_dictionary(store):
    model, optimizer, scheduler = set_up()
    state = optimizer.state
    trainer = DataParallel(Crew(Harbour(store, 1), 0), model, optimizer, scheduler)
    trainer.local("state")
    for step in trainer.steps(TOTAL):
        loss_of(model, rows_at(step.position)).backward()
        if step.position == CHANGED:
            trainer.state_dict()
            assert not torch._C._is_cow_tensor(state[model[2].bias]["momentum_buffer"])
            assert isinstance(optimizer.state, defaultdict) and dict(optimizer.state).keys() == state.keys()
            assert optimizer.state.get(model[0].bias) is None and len(optimizer.state) == 2
            for other in (copy.deepcopy(optimizer), pickle.loads(pickle.dumps(optimizer))):
                assert (type(other.state), len(other.state)) == (defaultdict, 2)
    assert optimizer.state is state


def writes_through_a_kept_reference(store, fails_at, **options):
    model, optimizer, scheduler = set_up()
    trainer = DataParallel(Crew(Harbour(store, 1), 0), model, optimizer, scheduler, **options)
    state, failed = optimizer.state, False
    trainer.local("failed", "state")
    for step in trainer.steps(TOTAL):
        if step.position >= CHANGED:
            state[model[2].bias]["momentum_buffer"].mul_(0.5)
        loss_of(model, rows_at(step.position)).backward()
        if step.position == fails_at and not failed:
            failed = True
            break_connection(trainer)
    return model.state_dict()


def test_a_first_write_that_has_no_copy_resumes_the_checkpoint_or_stops(tmp_path, caplog):
    expected = writes_through_a_kept_reference(HashStore(), None)
    assert_close([writes_through_a_kept_reference(HashStore(), CHANGED + 1)], expected)
    assert "state is lost" not in caplog.text
    assert_close([writes_through_a_kept_reference(HashStore(), CHANGED, checkpoint=tmp_path, every=2)], expected)
    assert "changed the optimizer's state for the first time" in caplog.text
    with pytest.raises(StateLostError):
        writes_through_a_kept_reference(HashStore(), CHANGED)


def on_a_device():
    backup.DEVICE_WEIGHTS = 0
    model = nn.Linear(2, 1).to(gpu())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    optimizer.state[model.weight]["momentum_buffer"] = moment = torch.ones(1, 2).to(gpu())
    snapshot, seen = StepSnapshot(TrainingState(model, optimizer, None)), []
    for step in range(TOTAL):
        snapshot.snapshot(is_first=not step)
        optimizer.state[model.weight]["momentum_buffer"].norm()
        seen.append(snapshot.optimizers._backup.has_host_copies)
        if step in (0, CHANGED):
            before = model.weight.detach().cpu()
            model.weight.data.add_(1)
            if step:
                optimizer.state[model.weight]["momentum_buffer"].data.zero_()
            assert not snapshot.lost()
            snapshot.roll_back()
            assert model.weight.cpu().equal(before)
        snapshot.note_writes()
        snapshot.release()
    return seen, moment.cpu().tolist()


@pytest.mark.processes
def test_large_tensors_on_a_device_go_to_the_host_in_the_first_step_and_for_a_line_that_may_write(crew):
    assert crew(1, on_a_device).results == (([True] + [False] * CHANGED + [True], [[1, 1]]),)
