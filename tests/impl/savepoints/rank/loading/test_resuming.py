"""A cursor gives what the unmodified loader gives, wherever it is resumed."""

import gc
import itertools
import multiprocessing
from functools import partial

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, RandomSampler, WeightedRandomSampler, random_split

from coxless.errors import StateMismatchError
from coxless.savepoints.rank.loading.anatomy import is_loader
from tests.impl.savepoints.rank.loading import scripts as s

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")


def stateful(*arguments, **options):
    return pytest.importorskip("torchdata.stateful_dataloader", reason="torchdata is not installed").StatefulDataLoader(
        *arguments, **options
    )


def prepared(loader, **options):
    module = pytest.importorskip("accelerate.data_loader", reason="accelerate is not installed")
    module.PartialState(cpu=True)
    return module.prepare_data_loader(loader, num_processes=2, process_index=1, **options)


ALONE = {
    "shuffle": lambda **o: DataLoader(s.Augmented(), 2, shuffle=True, **o),
    "distributed": lambda **o: DataLoader(s.Augmented(), 2, sampler=DistributedSampler(range(11), 2, 1), **o),
    "subclass": lambda **o: DataLoader(s.Plain(), 2, sampler=s.Balanced(range(11), 2, 0), **o),
    "own generator": lambda **o: DataLoader(s.Augmented(), 2, shuffle=True, generator=s.own(), drop_last=True, **o),
    "weighted": lambda **o: DataLoader(s.Plain(), 2, sampler=WeightedRandomSampler(range(1, 12), 7), **o),
    "with replacement": lambda **o: DataLoader(s.Plain(), 20, sampler=RandomSampler(range(11), True, 99, s.own()), **o),
    "batch sampler": lambda **o: DataLoader(s.Augmented(), batch_sampler=s.batches_of(s.Lazy()), **o),
    "no batches": lambda **o: DataLoader(s.Augmented(), None, sampler=s.Counting(), **o),
    "stream": lambda **o: DataLoader(s.Stream(), 2, **o),
    "shuffle buffer": lambda **o: DataLoader(s.Buffered(), 2, **o),
    "own __iter__": lambda **o: s.Doubling(s.Augmented(3), 2, shuffle=True, **o),
    "torchdata": lambda **o: stateful(s.Augmented(), 2, shuffle=True, **o),
    "torchdata's stream": lambda **o: stateful(s.StreamWithState(), 2, **o),
}
BARE = {
    "sampler": lambda: RandomSampler(range(5)),
    "distributed sampler": lambda: DistributedSampler(range(11), 2, 1),
    "bare stream": s.Stream,
}
ACCELERATE = {
    "shuffle": lambda **o: prepared(DataLoader(s.Augmented(19), 2, shuffle=True, **o)),
    "seedable": lambda **o: prepared(DataLoader(s.Augmented(19), 2, shuffle=True, **o), use_seedable_sampler=True),
    "stream": lambda **o: prepared(DataLoader(s.Stream(), 1, **o), dispatch_batches=False),
}


def check(make, *, every=1, stop=None, warnings=None):
    usual = s.unmodified(make, stop)
    rows, savepoints = s.tracked(make, stop=stop, warnings=warnings)
    assert rows == usual
    for savepoint in savepoints[every // 2 :: every]:
        rows, later = s.tracked(make, savepoint, stop, warnings)
        assert rows == usual, f"after {len(savepoint[1])} batches, in epoch {savepoint[0]}"
    _, later = s.tracked(make, savepoints[len(savepoints) // 2], stop, warnings)
    assert s.tracked(make, later[1], stop, warnings)[0] == usual, "resumed twice"


@pytest.mark.slow
@pytest.mark.long_after_first
@pytest.mark.parametrize("kind", [*ALONE, *BARE])
def test_batches_and_draws_are_the_loaders_own_after_a_resume_at_any_place(kind):
    check((ALONE | BARE)[kind])


@pytest.mark.long
@pytest.mark.parametrize("kind", ACCELERATE)
def test_so_are_those_of_accelerate_which_loads_one_batch_ahead(kind):
    check(ACCELERATE[kind])


WITH_WORKERS = {kind: ALONE[kind] for kind in ("shuffle", "batch sampler", "no batches")} | {
    "accelerate": ACCELERATE["shuffle"],
    "torchdata": ALONE["torchdata"],
}


@pytest.mark.long_after_first
@pytest.mark.processes
@pytest.mark.parametrize("kind", WITH_WORKERS)
def test_persistent_workers_augment_alike_after_a_resume(kind):
    check(partial(WITH_WORKERS[kind], num_workers=2, persistent_workers=True), every=5)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("kind", ["shuffle", "batch sampler", "stream", "torchdata's stream"])
def test_workers_augment_alike_after_a_resume(kind):
    check(partial(ALONE[kind], num_workers=2), every=5)


@pytest.mark.long
@pytest.mark.processes
def test_persistent_workers_augment_alike_after_a_pass_that_was_broken_off():
    check(partial(ALONE["shuffle"], num_workers=2, persistent_workers=True, prefetch_factor=1), stop=2, every=2)


@pytest.mark.long
@pytest.mark.processes
def test_an_open_pass_that_is_collected_with_its_loader_does_not_wait_for_the_workers():
    def leave_in_a_cycle():
        batches = s.cursor_of(DataLoader(s.Remembering(), 2, num_workers=2, persistent_workers=True)).begin()
        next(batches)
        gc.collect()  # so that the pass is finalized before the iterator which it holds
        cycle = [batches]
        cycle.append(cycle)
        return list(batches.source._workers)

    workers = leave_in_a_cycle()
    gc.collect()
    for each in workers:
        each.join(30)
    assert not any(each.is_alive() for each in workers)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("stop", [None, 2])
def test_persistent_workers_get_back_what_their_stream_keeps_between_passes(stop):
    check(lambda: DataLoader(s.Remembering(), 2, num_workers=2, persistent_workers=True), every=7, stop=stop)


def test_a_resume_loads_only_the_last_batch_again():
    state, samples = s.after(40, DataLoader(s.Plain(100), 2)), s.Plain(100)
    assert next(s.cursor_of(DataLoader(samples, 2)).begin(state)).tolist() == [80, 81]
    assert samples.loaded == [78, 79, 80, 81]


def resumed_late(make, saves=(100, 200)):
    """A loader that is resumed at the last of these savepoints, and the rest of its pass."""
    cursor = s.cursor_of(make())
    batches = cursor.begin()
    for number in range(1, saves[-1] + 1):
        next(batches)
        state = s.sent(cursor.state_dict()) if number in saves else None
    cursor.close()
    return (loader := make()), s.cursor_of(loader).begin(state)


@pytest.mark.parametrize(("saves", "first"), [((100, 199), 0), ((100, 200), 100)])
def test_the_state_of_a_stream_is_used_only_if_enough_batches_can_check_it(saves, first, monkeypatch):
    monkeypatch.setattr(s.Long, "read", read := itertools.count())
    _, rest = resumed_late(lambda: stateful(s.Long(), None), saves)
    assert list(rest) == list(range(saves[-1], 220))
    assert next(read) == saves[-1] + 220 - first


def test_a_stream_that_cannot_load_its_state_is_named_and_read_from_the_start(caplog):
    class Unseekable(s.Long):
        read = itertools.count()

        def load_state_dict(self, state):
            raise OSError("no range requests")

    _, rest = resumed_late(lambda: stateful(Unseekable(), None))
    assert list(rest) == list(range(200, 220))
    assert "read again from the start: OSError('no range requests')" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "workers"), [("plain", 0), ("shuffled", 0), ("twice", 1)])
def test_the_state_of_a_stream_of_hugging_face_loses_nothing_and_cuts_no_later_pass(kind, workers):
    datasets = pytest.importorskip("datasets", reason="datasets is not installed")

    def make():
        stream = datasets.Dataset.from_dict({"n": range(220)}).to_iterable_dataset(num_shards=2)
        stream = {"plain": stream, "shuffled": stream.shuffle(seed=1, buffer_size=9), "twice": s.Twice(stream)}[kind]
        return stateful(stream, None, num_workers=workers)

    whole, (loader, rest) = list(make()), resumed_late(make)
    assert (list(rest), list(loader)) == (whole[200:], whole)


def test_one_value_that_differs_in_an_earlier_batch_of_a_stream_is_reported():
    class Changing(torch.utils.data.IterableDataset):
        values = iter([0.0, 1.0])

        def __iter__(self):
            batches = torch.zeros(3, 9999)
            batches[0, 77] = next(self.values)
            return iter(batches)

    warnings = []
    s.cursor_of(Changing(), warnings=warnings).begin(s.after(2, Changing()))
    assert len(warnings) == 1 and "some samples may come twice" in warnings[0]


def test_the_scripts_own_checkpoint_of_a_stateful_loader_still_works():
    loader, other = (stateful(s.Plain(), 2, shuffle=True, generator=s.own(seed)) for seed in (1, 2))
    rest = s.cursor_of(loader).begin()
    next(rest)
    other.load_state_dict(loader.state_dict())
    assert [batch.tolist() for batch in other] == [batch.tolist() for batch in rest]


def test_a_savepoint_wins_over_the_place_that_the_script_has_loaded():
    old, loader = stateful(s.Plain(), 2), stateful(s.Plain(), 2)
    next(iter(old))
    loader.load_state_dict(old.state_dict())
    assert next(s.cursor_of(loader).begin(s.after(3, stateful(s.Plain(), 2)))).tolist() == [6, 7]


@pytest.mark.processes
@pytest.mark.parametrize("persistent", [False, True])
def test_no_worker_outlives_the_cursor(persistent):
    before = set(multiprocessing.active_children())
    cursor = s.cursor_of(DataLoader(s.Plain(), 1, num_workers=2, persistent_workers=persistent))
    rest = cursor.begin()
    next(rest)
    assert len(set(multiprocessing.active_children()) - before) == 2
    cursor.close()
    assert set(multiprocessing.active_children()) <= before
    assert list(rest) == []


@pytest.mark.processes
def test_the_workers_of_a_pass_end_at_a_break():
    before = set(multiprocessing.active_children())
    cursor = s.cursor_of(DataLoader(s.Plain(), 1, num_workers=1))
    for _ in cursor.begin():
        break
    assert set(multiprocessing.active_children()) <= before


@pytest.mark.processes
def test_persistent_workers_from_before_the_cursor_are_reported_at_a_savepoint_and_at_a_resume():
    loader, warnings = DataLoader(s.Plain(4), num_workers=1, persistent_workers=True), []
    next(iter(loader))
    state, cursor = s.after(2, loader, warnings=(early := [])), s.cursor_of(loader, warnings=warnings)
    assert [batch.item() for batch in cursor.begin(state)] == [2, 3]
    cursor.close()
    assert len(warnings) == 1 and early == warnings and "no pass over it before track()" in warnings[0]


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.parametrize("replaced", [False, True])
def test_a_resume_warns_of_a_tensor_of_spawned_persistent_workers_only_if_its_data_was_replaced(replaced):
    def make():
        dataset = torch.utils.data.TensorDataset(torch.arange(2.0))
        return DataLoader(dataset, num_workers=1, persistent_workers=True, multiprocessing_context="spawn")

    first, warnings = s.cursor_of(loader := make()), []
    list(first.begin())
    if replaced:
        loader.dataset.tensors[0].data = torch.full((2,), 7.0)
    batches = first.begin()
    assert next(batches)[0].item() == 0
    second = s.cursor_of(make(), warnings=warnings)
    list(second.begin(first.state_dict()))
    first.close()
    second.close()
    assert any("did not see before the fault" in each for each in warnings) == replaced


def test_a_pass_resumes_in_which_another_has_run():
    loader = DataLoader(s.Plain(), 2, shuffle=True)
    cursor = s.cursor_of(loader)
    outer = cursor.begin()
    next(outer)
    list(cursor.begin())
    cursor.back_to(outer)
    rest = s.cursor_of(loader).begin(cursor.state_dict())
    assert [batch.tolist() for batch in rest] == [batch.tolist() for batch in outer]


def test_a_sampler_that_cannot_be_repeated_is_reported():
    class Unseeded:
        orders = iter([range(10), range(9, -1, -1)])

        def __iter__(self):
            return iter(next(self.orders))

    warnings, state = [], s.after(2, DataLoader(s.Plain(), 2, sampler=Unseeded()))
    assert len(list(s.cursor_of(DataLoader(s.Plain(), 2, sampler=Unseeded()), warnings=warnings).begin(state))) == 3
    assert len(warnings) == 1 and "some samples may come twice" in warnings[0]


@pytest.mark.parametrize("kind", [list, np.array])
def test_an_order_that_a_sampler_shuffles_in_place_resumes(kind):
    class InPlace:
        def __init__(self):
            self.order, self.weights = kind(range(10)), torch.ones(10)

        def __iter__(self):
            np.random.shuffle(self.order)
            return iter(self.order)

    s.seed(0)
    cursor, warnings = s.cursor_of(DataLoader(s.Plain(), 2, sampler=InPlace())), []
    list(cursor.begin())
    next(second := cursor.begin())
    rest = s.cursor_of(DataLoader(s.Plain(), 2, sampler=InPlace()), warnings=warnings).begin(cursor.state_dict())
    assert ([batch.tolist() for batch in rest], warnings) == ([batch.tolist() for batch in second], [])


def test_another_split_than_before_the_fault_is_an_error():
    first, second = (DataLoader(random_split(torch.arange(40), [30, 10], s.own(seed))[0]) for seed in (1, 2))
    with pytest.raises(StateMismatchError, match="random_split"):
        s.cursor_of(second).load_state_dict(s.after(1, first))


def test_batches_out_of_order_are_put_in_order_and_that_is_said():
    loader, warnings = DataLoader(s.Plain(), num_workers=2, in_order=False), []
    s.cursor_of(loader, warnings=warnings)
    assert loader.in_order and "in_order=False" in warnings[0]


@pytest.mark.parametrize("wrong", [iter([1]), 3, iter(DataLoader([1]))])
def test_what_cannot_be_run_again_is_refused(wrong):
    assert not is_loader(wrong)
    with pytest.raises(TypeError, match="give the DataLoader"):
        s.cursor_of(wrong)
