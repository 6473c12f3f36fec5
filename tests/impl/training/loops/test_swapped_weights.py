"""Only committed state is sent or saved, whatever the script has done to the model meanwhile."""

import copy
from contextlib import contextmanager, nullcontext, suppress

import pytest
import torch
from torch import nn
from torch.distributed import HashStore

from coxless.training import DataParallel
from coxless.training.driver import journal
from coxless.training.state import backup, flat_groups, object_snapshots
from coxless.training.state.backup import ParameterBackup
from coxless_traces.testkit.gpu import gpu
from tests.impl.training.loops.returning import assert_close, dies, job, loop
from tests.impl.training.ranks import TIMEOUT, Crew, Harbour, X, build, loss_of, rows_at
from tests.impl.training.restart.test_restart import written

pytestmark = pytest.mark.usefixtures("loopback")
TOTAL = 5


@pytest.fixture(autouse=True)
def all_is_large(monkeypatch):
    monkeypatch.setattr(object_snapshots, "SMALL", 0)
    monkeypatch.setattr(journal, "COPIED_BYTES", 0)


@contextmanager
def by_load(model, average):
    own = copy.deepcopy(model.state_dict())
    model.load_state_dict(average.state_dict())
    yield
    model.load_state_dict(own)


@contextmanager
def by_pointer(model, average):
    own = [each.data for each in model.parameters()]
    for each, value in zip(model.parameters(), average.parameters(), strict=True):
        each.data = value.data
    yield
    for each, value in zip(model.parameters(), own, strict=True):
        each.data = value


@contextmanager
def by_data(model, average):
    own = [each.data.clone() for each in model.parameters()]
    for each, value in zip(model.parameters(), average.parameters(), strict=True):
        each.data.copy_(value.data)
    yield
    for each, value in zip(model.parameters(), own, strict=True):
        each.data.copy_(value)


def twice(exchange):
    @contextmanager
    def swap(model, average):
        pairs = list(zip(model.parameters(), average.parameters(), strict=True))
        for pair in pairs:
            exchange(*pair)
        yield
        for pair in pairs:
            exchange(*pair)

    return swap


def pointers(one, other):
    one.data, other.data = other.data, one.data


def values(one, other):
    held = one.data.clone()
    one.data.copy_(other.data)
    other.data.copy_(held)


SWAPS = {
    "load": by_load,
    "data": by_data,
    "pointer": by_pointer,
    "exchange": twice(values),
    "exchange of pointers": twice(pointers),
}
each_swap = pytest.mark.parametrize("swap", SWAPS.values(), ids=SWAPS)


@torch.no_grad()
def follow(average, model):
    for value, each in zip(average.parameters(), model.parameters(), strict=True):
        value.lerp_(each, 0.3)


def plain(total=TOTAL):
    model, optimizer = build(0)
    average = copy.deepcopy(model)
    for position in range(total):
        optimizer.zero_grad()
        loss_of(model, rows_at(position)).backward()
        optimizer.step()
        follow(average, model)
    return model.state_dict(), average.state_dict()


def trainer_of(crew, **options):
    model, optimizer = build(0)
    average = copy.deepcopy(model)

    def observe(event, *_):
        if event == "applied":
            follow(average, model)

    trainer = DataParallel(crew, model, optimizer, timeout=TIMEOUT, observer=observe, **options)
    trainer.register("average", average)
    return trainer, model, average


def validate(trainer, call, die):
    def score(batch):
        die()
        return trainer.model(batch).sum()

    if call == "evaluate":
        trainer.evaluate(score, X, batch_size=10)
    else:
        die()
        trainer.once(list) if call == "once" else trainer.sum(1)


@pytest.mark.slow
@each_swap
@pytest.mark.parametrize(
    ("call", "unwinds"), [("evaluate", False), ("once", False), ("sum", False), ("evaluate", True)]
)
def test_a_death_while_an_average_is_swapped_in_changes_neither_weights_nor_average(store, swap, call, unwinds):
    def script(crew):
        trainer, model, average = trainer_of(crew)
        for step in trainer.steps(TOTAL):
            with step if unwinds else nullcontext():
                loss_of(model, step.shard(rows_at(step.position))).backward()
                step.average()
                if step.position == 3:
                    with swap(model, average):
                        validate(trainer, call, lambda: dies(crew, 1))
        return model.state_dict(), average.state_dict()

    assert_close(job(store, 2, script), plain())


@pytest.mark.slow
@each_swap
@pytest.mark.parametrize("place", ["before", "evaluate", "once", "after"])
@pytest.mark.parametrize("copied", [0, 1 << 20], ids=["large", "small"])
def test_a_swap_between_two_loops_is_undone_on_a_rank_that_comes_back(store, monkeypatch, swap, place, copied):
    monkeypatch.setattr(journal, "COPIED_BYTES", copied)

    def script(crew):
        trainer, model, average = trainer_of(crew)
        for total in (3, TOTAL):
            for step in trainer.steps(total):
                loss_of(model, step.shard(rows_at(step.position))).backward()
            with swap(model, average):
                dies(crew, 1, when=place == "before")
                for call in ("evaluate", "once"):
                    validate(trainer, call, lambda call=call: dies(crew, 1, when=place == call))
            dies(crew, 1, when=place == "after")
        return model.state_dict(), average.state_dict()

    assert_close(job(store, 2, script), plain())


@each_swap
@pytest.mark.parametrize("in_body", [True, False])
def test_an_error_in_the_validation_saves_the_committed_weights(store, tmp_path, monkeypatch, swap, in_body):
    def fail():
        with swap(model, average):
            trainer.once(lambda: 1 / 0)

    monkeypatch.setenv("COXLESS_RESCUE", str(tmp_path))
    trainer, model, average = trainer_of(Crew(Harbour(store, 1), 0))
    loop(trainer, 3, lambda step: loss_of(model, rows_at(step.position)).backward())
    with pytest.raises(ZeroDivisionError) as error:
        loop(trainer, 4, lambda _: fail()) if in_body else fail()
    trainer._driver.close(error.value)
    written()
    (path,) = tmp_path.rglob("position-000000003.pt")
    assert_close([torch.load(path)["model"]], plain(3)[0])


def test_what_a_schedule_free_optimizer_notes_is_rolled_back_with_the_weights(store):
    model, optimizer = build(0)
    group, before = optimizer.param_groups[0], copy.deepcopy(model.state_dict())
    group["train_mode"] = True
    trainer = DataParallel(Crew(Harbour(store, 1), 0), model, optimizer)
    with suppress(MemoryError):
        for _ in trainer.steps(1):
            group["train_mode"] = False
            model[0].weight.data.mul_(2)
            sent = copy.deepcopy(trainer.state_dict())
            raise MemoryError
    assert group["train_mode"] and sent["optimizer"]["param_groups"][0]["train_mode"]
    assert_close([model.state_dict(), sent["model"]], before)


def test_a_body_that_only_reads_the_weights_moves_and_copies_none(store, monkeypatch):
    monkeypatch.setattr(flat_groups, "_SMALL_ON_CPU", 0)  # as if they were large
    trainer, model, average = trainer_of(Crew(Harbour(store, 1), 0))
    addresses = [each.data_ptr() for each in (*model.parameters(), *average.parameters())]
    for step in trainer.steps(3):
        loss_of(model, rows_at(step.position)).backward()
        assert all(map(torch._C._is_cow_tensor, model.parameters()))
    assert [torch._C._data_address(each) for each in (*model.parameters(), *average.parameters())] == addresses


def test_a_weight_that_numpy_views_stays_where_it_is(store):
    trainer, model, _ = trainer_of(Crew(Harbour(store, 1), 0))
    view = model[0].weight.detach().numpy()
    for step in trainer.steps(2):
        model[0].weight.data.clamp_(-0.1, 0.1)
        loss_of(model, rows_at(step.position)).backward()
    assert view.ctypes.data == model[0].weight.data_ptr()


def test_a_large_frozen_body_into_which_an_adapter_is_merged_is_not_sent(store, monkeypatch):
    monkeypatch.setattr(object_snapshots, "FROZEN_BODY", 0)

    def script(crew):
        model, optimizer = build(0)
        model.body = nn.Parameter(torch.zeros(4), requires_grad=False)
        trainer = DataParallel(crew, model, optimizer, timeout=TIMEOUT)
        for step in trainer.steps(TOTAL):
            if step.position == 3:
                model.body.data += 1
                validate(trainer, "evaluate", lambda: dies(crew, 1))
                model.body.data -= 1
            loss_of(model, step.shard(rows_at(step.position))).backward()
        return model.state_dict()

    assert_close(job(store, 2, script), plain()[0] | {"body": torch.zeros(4)})


def test_a_large_frozen_body_that_an_error_has_left_merged_is_not_saved(store, tmp_path, monkeypatch, caplog):
    def body(step):
        if step.position == 3:
            model.body.data += 1
            raise MemoryError
        loss_of(model, rows_at(step.position)).backward()

    monkeypatch.setattr(object_snapshots, "FROZEN_BODY", 0)
    model, optimizer = build(0)
    model.body = nn.Parameter(torch.zeros(4), requires_grad=False)
    trainer = DataParallel(Crew(Harbour(store, 1), 0), model, optimizer, checkpoint=tmp_path, every=2)
    with pytest.raises(MemoryError) as error:
        loop(trainer, TOTAL, body)
    trainer._driver.close(error.value)
    written()
    assert {torch.load(path)["model"]["body"].sum().item() for path in tmp_path.glob("position-*.pt")} == {0}
    assert "changed frozen parameters for the first time" in caplog.text


def on_a_device():
    backup.DEVICE_WEIGHTS = 0
    model = nn.Linear(2, 1).to(gpu())
    trainer = DataParallel(Crew(Harbour(HashStore(), 1), 0), model, torch.optim.SGD(model.parameters(), lr=0.1))
    snapshot, seen = trainer._driver.snapshot, []
    for step in trainer.steps(8):
        before = model.weight.detach().clone()
        if step.position in (5, 6):
            model.weight.data.add_(1)
            is_complete = snapshot.is_complete()
            seen.append((is_complete, is_complete and trainer.state_dict()["model"]["weight"].equal(before)))
            model.weight.data.copy_(before)
        model(torch.ones(2).to(gpu())).backward()
    return seen


@pytest.mark.processes
def test_large_weights_on_a_device_are_copied_once_a_step_has_changed_them(crew):
    assert crew(1, on_a_device).results == ([(False, False), (True, True)],)


def reordered_on_a_device():
    seen = []
    for shape in [(4, 4), (64, 64), (1024, 8)]:
        values = torch.randn(shape, generator=torch.Generator().manual_seed(0))
        for changed in (values, values.flip(0), values.roll(1, 1), values.t().reshape(shape)):
            weight = nn.Parameter(values.to(gpu()))
            (kept := ParameterBackup()).take([weight], most_on_device=0)
            weight.data.copy_(changed)
            seen.append(kept.is_complete())
    return seen


@pytest.mark.processes
def test_weights_on_a_device_that_were_only_reordered_count_as_changed(crew):
    assert crew(1, reordered_on_a_device).results == ([True, False, False, False] * 3,)


@pytest.mark.parametrize("view", [torch.t, torch.flatten, lambda each: each[:1]], ids=["t", "flatten", "slice"])
def test_a_parameter_that_was_replaced_by_a_view_of_itself_is_rolled_back(view):
    weight = nn.Parameter(torch.arange(4.0).reshape(2, 2).clone())
    (kept := ParameterBackup()).take([weight], most_on_device=0)
    weight.data = view(weight.data)
    kept.restore()
    assert weight.tolist() == [[0, 1], [2, 3]] and weight.is_contiguous()
