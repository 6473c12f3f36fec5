"""With explicit state, a script that names all its state gets the bits of the unmodified script."""

import io

import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, default_collate
from tqdm import tqdm

from coxless.errors import StateMismatchError
from tests.impl.savepoints.rank.tracked.kit import (
    calm,
    disturbed,
    fail_once,
    loss_of,
    outcome,
    parts,
    samples,
    untracked,
    update,
)

pytestmark = pytest.mark.usefixtures("warned")


def bar(items):
    return tqdm(items, file=io.StringIO())


def noisy(rows):
    x, y = default_collate(rows)
    return x + torch.rand(()), y


def epochs(track, fault, wrap=lambda state, loader: state.enumerate(loader), **options):
    model, optimizer, loader = parts(collate_fn=noisy, **options)
    history, average, last = [], torch.zeros(()), {}
    state = track(model, optimizer, loader, history=history, average=average, last=last, total=0.0)
    for epoch in state.range(2):
        state.total = 0.0
        for number, batch in wrap(state, loader):
            loss = update(model, optimizer, batch)
            state.total += loss * (number + 1)
            average.lerp_(torch.tensor(loss), 0.1)
            last[number] = loss
            fault(epoch, number)
        fault(epoch, "after")
        history.append((loss, state.total, sum(loss_of(model, each).item() for each in loader)))
    return outcome(model, history=history, average=average.item(), last=last, same=state.history is history)


def bar_within(track, fault):
    return epochs(track, fault, lambda state, loader: state.enumerate(bar(loader), 5))


def bar_around(track, fault):
    return epochs(track, fault, lambda state, loader: bar(state.enumerate(loader)))


def inner_range(track, fault):
    return epochs(
        track, fault, lambda state, loader: state.enumerate(state.iterate([samples(n)[:] for n in (4, 5, 6)]))
    )


def workers(track, fault):
    return epochs(track, fault, num_workers=2)


def persistent_workers(track, fault):
    return epochs(track, fault, num_workers=2, persistent_workers=True)


def two_updates_from_one_iterator(track, fault):
    model, optimizer, loader = parts(4)
    state, batches = track(model, optimizer, loader), None
    state.local("batches")
    for step in state.range(3):
        batches = batches or iter(loader)
        for turn in range(2):
            update(model, optimizer, next(batches))
            fault(step, turn)
    return outcome(model)


def endless_generator(track, fault):
    def forever():
        while True:
            yield from loader

    model, optimizer, loader = parts()
    state = track(model, optimizer, loader)
    for step, batch in zip(state.range(8), forever(), strict=False):
        update(model, optimizer, batch)
        fault(step)
    return outcome(model)


def single_pass_after_a_look(track, fault):
    model, optimizer, loader = parts(4)
    state = track(model, optimizer, loader, step=0)
    first = next(iter(loader))[1].tolist()
    for batch in loader:
        update(model, optimizer, batch)
        state.step += 1
        fault(state.step)
    return outcome(model, first=first)


class Reshuffling(IterableDataset):
    def __init__(self):
        self.passes = 0

    def __iter__(self):
        self.passes += 1
        order = torch.randperm(12, generator=torch.Generator().manual_seed(self.passes))
        return map(samples().__getitem__, order)


def stream_that_counts_in_its_worker(track, fault):
    model, optimizer, _ = parts()
    loader = DataLoader(Reshuffling(), 4, num_workers=1, persistent_workers=True)
    state = track(model, optimizer, loader)
    for epoch in state.range(3):
        for number, batch in state.enumerate(loader):
            update(model, optimizer, batch)
            fault(epoch, number)
    return outcome(model)


SHAPES = [epochs, bar_within, bar_around, inner_range, workers, persistent_workers, two_updates_from_one_iterator]
SHAPES += [endless_generator, single_pass_after_a_look, stream_that_counts_in_its_worker]
QUICK = (epochs, two_updates_from_one_iterator)


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "every"),
    [pytest.param(each, 1, marks=() if each in QUICK else pytest.mark.long) for each in SHAPES]
    + [pytest.param(each, 3, marks=pytest.mark.long) for each in SHAPES if "worker" not in each.__name__],
)
def test_a_fault_at_each_place_changes_no_bit(script, every, warned, caplog):
    assert disturbed(script, savepoint_every=every) == script(untracked, calm)
    assert "a fault at" in caplog.text and "differs" not in caplog.text
    assert warned() == []


@pytest.mark.parametrize("mode", ["explicit", pytest.param("inferred", marks=pytest.mark.slow)])
def test_a_while_statement_on_named_numbers_leads_back_to_its_pass(mode, monkeypatch):
    monkeypatch.setenv("COXLESS_STATE", mode)

    def script(track, fault):
        model, optimizer, loader = parts()
        state = track(model, optimizer, loader, step=0, epoch=0)
        while state.step < 4:
            for batch in loader:
                update(model, optimizer, batch)
                state.step += 1
                if state.step == 6:
                    fault()
            state.epoch += 1
        fault("end")
        return outcome(model, epochs=state.epoch)

    assert disturbed(script) == script(untracked, calm)


class CountingEpochs(DataLoader):
    """Counts its epochs itself, as the loaders of Accelerate do."""

    iteration = 0

    def __iter__(self):
        self.sampler.set_epoch(self.iteration)
        yield from super().__iter__()
        self.iteration += 1


class Forwarding:
    def __init__(self, inner):
        self.inner = inner

    def __iter__(self):
        yield from self.inner


class AsStream(Forwarding, IterableDataset):
    pass


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize(
    "wrap",
    [Forwarding, lambda it: Forwarding(Forwarding(it)), AsStream, lambda it: DataLoader(AsStream(it), batch_size=None)],
)
def test_a_loader_within_a_wrapper_keeps_its_epoch(wrap):
    def script(track, fault):
        model, optimizer, _ = parts()
        loader = wrap(CountingEpochs(samples(), 8, sampler=DistributedSampler(samples(), 1, 0)))
        state = track(model, optimizer, loader)
        for epoch in state.range(3):
            for number, batch in state.enumerate(loader):
                update(model, optimizer, batch)
                if (epoch, number) in ((1, 1), (2, 0)):
                    fault(epoch)
        return outcome(model)

    assert disturbed(script) == script(untracked, calm)


def updates_with_a_fault_at(place, *arguments):
    made = []
    with register_optimizer_step_post_hook(lambda *_: made.append(1)):
        result = disturbed(epochs, *arguments, fault=lambda *here: here == place and fail_once(*here))
    assert result == epochs(untracked, calm, *arguments)
    return len(made)


@pytest.mark.parametrize("mode", ["explicit", "inferred"])
def test_a_pass_behind_a_bar_resumes_in_mid_epoch(mode, monkeypatch, capsys):
    monkeypatch.setenv("COXLESS_STATE", mode)

    def script(track, fault):
        model, optimizer, loader = parts()
        for number, batch in bar(track(model, optimizer, loader).enumerate(loader, 1)):
            update(model, optimizer, batch)
            print(number)
            if number == 3:
                fault()

    disturbed(script)
    assert capsys.readouterr().out.split() == ["1", "2", "3", "3"]


@pytest.mark.slow
def test_a_pass_behind_the_builtin_enumerate_is_repeated_whole_and_named(warned):
    assert updates_with_a_fault_at((1, 2), lambda _, loader: enumerate(loader)) == 6 + 3
    assert updates_with_a_fault_at((1, 2), lambda _, loader: enumerate(bar(loader))) == 6 + 3
    assert len(warned()) == 1 and "Use state.enumerate()." in warned()[0]


@pytest.mark.long
@pytest.mark.parametrize("script", SHAPES[6:])
def test_inferred_state_resumes_these_scripts_too(script, monkeypatch):
    monkeypatch.setenv("COXLESS_STATE", "inferred")
    assert disturbed(script) == script(untracked, calm)


def test_the_builtin_enumerate_around_a_range_is_refused():
    with pytest.raises(RuntimeError, match=r"Use state\.enumerate\(\)"):
        disturbed(epochs, lambda state, _: enumerate(state.iterate([samples()[:]])), max_attempts=1)


def test_what_is_local_begins_anew_and_a_replaced_value_leaves_the_given_one_alone():
    def script(track, fault):
        model, optimizer, _ = parts()
        state, unnamed = track(model, optimizer, named=(zero := torch.zeros(()))), 0
        state.local("unnamed")
        for step in state.range(4):
            update(model, optimizer, samples()[:])
            state.named, unnamed = state.named + 1, unnamed + 1
            if step == 3:
                fault()
        return state.named.item(), unnamed, zero.item()

    assert disturbed(script) == (4, 1, 0)


@pytest.mark.slow
@pytest.mark.parametrize(("then", "now"), [("inferred", "explicit"), ("explicit", "inferred")])
def test_the_checkpoint_of_the_other_mode_is_refused_and_kept(then, now, monkeypatch, tmp_path):
    def script(track, fault):
        model, optimizer, _ = parts()
        for step in track(model, optimizer).range(3):
            fault(step)
            update(model, optimizer, samples()[:])
        return outcome(model)

    def launch(mode, fault):
        monkeypatch.setenv("COXLESS_STATE", mode)
        return disturbed(script, fault=fault, checkpoint=tmp_path, max_attempts=1)

    with pytest.raises(OSError, match="a fault"):
        launch(then, lambda step: step == 2 and fail_once())
    with pytest.raises(StateMismatchError, match=f"Launch all machines with --state {then}"):
        launch(now, calm)
    assert launch(then, lambda step: step < 2 and fail_once()) == script(untracked, calm)


def test_a_reset_that_finds_no_value_is_named(monkeypatch, tmp_path, warned):
    disturbed(single_pass_after_a_look, fault=calm, checkpoint=tmp_path)
    monkeypatch.setenv("COXLESS_RESET", "step;state.step")
    disturbed(single_pass_after_a_look, fault=calm, checkpoint=tmp_path)
    assert [each.split()[1] for each in warned() if "changes nothing" in each] == ["step"]
