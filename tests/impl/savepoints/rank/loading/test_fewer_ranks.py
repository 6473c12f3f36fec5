"""With another number of ranks, each update has the samples that it has with all of them."""

from functools import partial

import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

import coxless
from coxless.savepoints.rank.loading.resplit import Resplit, layout_of
from coxless_traces.testkit import CrewFailed, kill_at
from tests.impl.savepoints.rank.loading import rank_with_fewer
from tests.impl.savepoints.rank.loading import scripts as s

SAMPLES = 58
FULL = 3


class Repeated(DistributedSampler):
    """Computes its lengths in its own way, as the sampler of repeated augmentation does."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.chosen = 2 * SAMPLES // self.num_replicas
        self.generator = s.own()

    def __iter__(self):
        order = torch.randperm(SAMPLES, generator=self.generator).repeat_interleave(2)
        return iter(order[self.rank :: self.num_replicas][: self.chosen].tolist())

    def __len__(self):
        return self.chosen


def loader_of(rank, size, batch=lambda size: 4, kind=DistributedSampler, **options):
    return DataLoader(s.Plain(SAMPLES), batch(size), sampler=kind(range(SAMPLES), size, rank), **options)


def undisturbed(make):
    loaders, updates = [make(rank, FULL) for rank in range(FULL)], []
    for epoch in range(s.EPOCHS):
        for loader in loaders:
            s.set_epoch(loader, epoch)
        updates += [torch.cat(batches).tolist() for batches in zip(*loaders, strict=True)]
    return updates


def changing(make, sizes, warnings):
    """sizes: from which update on there are how many ranks. Returns each update's batches, and each len(loader)."""
    updates, lengths, states, epoch = [], set(), None, 0
    while True:
        size = sizes.pop(len(updates))
        loaders = [make(rank, size) for rank in range(size)]
        cursors = [s.cursor_of(loader, rank, size, FULL, warnings) for rank, loader in enumerate(loaders)]
        resumes = [states and states[rank if rank < len(states) else 0] for rank in range(size)]
        for cursor, state in zip(cursors, resumes, strict=True):
            if state:
                cursor.load_state_dict(state)
        lengths |= set(map(len, loaders))
        while len(updates) not in sizes:
            for loader in loaders:
                s.set_epoch(loader, epoch)
            passes = [cursor.begin(state) for cursor, state in zip(cursors, resumes, strict=True)]
            for batches in zip(*passes, strict=True):
                updates.append([batch.tolist() for batch in batches])
                if len(updates) in sizes:
                    states = [s.sent(cursor.state_dict()) for cursor in cursors]
                    break
            else:
                epoch, resumes = epoch + 1, [None] * size
                if epoch == s.EPOCHS:
                    return updates, lengths


def joined(updates):
    return [[sample for batch in batches for sample in batch] for batches in updates]


KINDS = {
    "a fixed batch": {},
    "a batch that follows the ranks": {"batch": lambda size: 12 // size},
    "drop_last": {"drop_last": True},
    "a subclass": {"kind": s.Balanced},
    "a subclass with lengths and a generator": {"kind": Repeated, "drop_last": True},
}


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [{0: 3, 2: 2, 8: 3}, {0: 3, 5: 1, 6: 2, 10: 3}, {0: 3, 1: 2}], ids=str)
@pytest.mark.parametrize("kind", KINDS)
def test_each_update_keeps_its_samples_and_the_loader_its_length(kind, sizes):
    def make(rank, size):
        return loader_of(rank, size, **KINDS[kind])

    warnings = []
    updates, lengths = changing(make, dict(sizes), warnings)
    assert joined(updates) == undisturbed(make)
    assert lengths == {len(make(0, FULL))}
    assert all(len(set(map(len, batches))) == 1 for batches in updates)
    assert warnings and all("keeps its global batch of 12 samples" in warning for warning in warnings)


def test_a_batch_that_does_not_divide_keeps_its_samples_and_the_uneven_weights_are_said():
    def make(rank, size):
        return loader_of(rank, size, lambda size: 5)

    warnings = []
    updates, _ = changing(make, {0: 3, 1: 2}, warnings)
    assert joined(updates) == undisturbed(make)
    assert list(map(len, updates[1])) == [7, 8]
    assert "15 samples does not divide among 2 ranks" in warnings[1]


def test_a_job_that_began_with_fewer_ranks_ends_its_pass_and_then_takes_the_scripts_batches():
    warnings = []
    updates, _ = changing(loader_of, {0: 2, 3: 3}, warnings)
    assert {sample for update in joined(updates[:8]) for sample in update} == set(range(SAMPLES))
    assert sum(map(len, joined(updates[:8]))) == SAMPLES + 1 and "some of them come twice" in " ".join(warnings)
    assert joined(updates[8:]) == undisturbed(loader_of)[5:]


def test_a_job_that_is_started_again_with_other_ranks_keeps_its_global_batch():
    state, loader = s.cursor_of(loader_of(0, FULL), 0, FULL).state_dict(), loader_of(0, 2)
    cursor = s.cursor_of(loader, 0, 2, warnings=[])
    cursor.load_state_dict(state)
    assert [batch.tolist() for batch in cursor.begin()] == [update[:6] for update in undisturbed(loader_of)[:5]]


def test_a_sampler_whose_order_follows_from_the_ranks_at_its_making_is_reported():
    class Early(DistributedSampler):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            self.order = torch.randperm(SAMPLES, generator=s.own(self.num_replicas)).tolist()[:54]

        def __iter__(self):
            return iter(self.order[self.rank :: self.num_replicas])

    warnings = []
    changing(lambda rank, size: loader_of(rank, size, kind=Early), {0: 3, 2: 2}, warnings)
    assert "orders the samples in another way with 2 ranks" in warnings[1]


def deaf(rank, size):
    class Deaf(DistributedSampler):
        """Stands for one that asks torch.distributed, and not its attributes."""

        def __iter__(self):
            return iter(range(rank, SAMPLES - SAMPLES % 6, size))

        def __len__(self):
            return (SAMPLES - SAMPLES % 6) // size

    return loader_of(rank, size, lambda size: 3, Deaf)


def test_a_sampler_that_ignores_its_attributes_goes_on_at_the_same_fraction_and_that_is_said():
    warnings = []
    updates, _ = changing(deaf, {0: 3, 2: 2}, warnings)
    assert sorted(sample for update in joined(updates[:8]) for sample in update) == list(range(54))
    assert len(warnings) == 1 and "cannot keep its global batch" in warnings[0]


def test_a_rank_that_is_back_does_not_shuffle_as_the_one_whose_state_it_got():
    def make(rank, size):
        return DataLoader(s.Plain(SAMPLES), 10, shuffle=True, generator=s.own(rank))

    updates, _ = changing(make, {0: 3, 1: 2, 2: 3}, [])
    assert all(batches[0] != batches[2] for batches in updates[2:])


class Global(DistributedSampler):
    """Shuffles with the generator of the process, which all ranks have seeded alike."""

    def __iter__(self):
        return iter(torch.randperm(len(self.dataset))[self.rank :: self.num_replicas].tolist())


def test_a_sampler_that_shuffles_with_the_global_generator_keeps_its_global_batches():
    def chain(rank, size):
        sampler = Global(range(48), size, rank)
        return [BatchSampler(sampler, 4, drop_last=False), sampler]

    def updates(batch_samplers):
        of_ranks = []
        for each in batch_samplers:
            torch.manual_seed(0)
            of_ranks.append(list(each))
        return joined(zip(*of_ranks, strict=True))

    full, fewer = layout_of(chain(0, FULL), FULL), layout_of(chain(0, 2), 2)
    resplit = [Resplit(chain(rank, 2), full, fewer, rank, pytest.fail) for rank in range(2)]
    assert updates(resplit) == updates(chain(rank, FULL)[0] for rank in range(FULL))


def test_a_closed_cursor_leaves_the_scripts_sampler_in_the_loader():
    loader = loader_of(0, 2)
    own, cursor = loader.batch_sampler, s.cursor_of(loader, 0, 2, FULL, [])
    cursor.load_state_dict(s.cursor_of(loader_of(0, FULL), 0, FULL).state_dict())
    assert loader.batch_sampler is not own
    cursor.close()
    assert loader.batch_sampler is own


@pytest.mark.slow
def test_a_loader_of_accelerate_keeps_its_global_batch():
    module = pytest.importorskip("accelerate.data_loader", reason="accelerate is not installed")
    module.PartialState(cpu=True)

    def make(rank, size):
        loader = DataLoader(s.Plain(SAMPLES), 4, shuffle=True)
        options = {"use_seedable_sampler": True, "data_seed": 1}
        return module.prepare_data_loader(loader, num_processes=size, process_index=rank, **options)

    assert joined(changing(make, {0: 3, 2: 2, 8: 3}, [])[0]) == undisturbed(make)


@pytest.mark.processes
@pytest.mark.long
def test_a_job_that_loses_ranks_for_good_ends_with_the_weights_of_all_ranks(crew, torchrun, tmp_path, monkeypatch):
    _, usual = torchrun(3, rank_with_fewer.train).results[0]
    monkeypatch.setenv("COXLESS_CHECKPOINT", str(tmp_path))
    script = partial(rank_with_fewer.train, coxless.track)
    for ranks, batch in ((3, 2), (2, 13)):
        with pytest.raises(CrewFailed, match="no restart left"):
            crew(ranks, script, kill_at(f"place.batch@{batch}", rank=0), restart=False)
    [(size, weights)] = crew(1, script).results
    assert size == 1
    torch.testing.assert_close(weights, usual, rtol=0, atol=1e-12)
