"""A stream of `datasets` resumes exactly, and reads little again. Any other says what its resume would cost."""

import itertools
import os
import random
import time
from collections import Counter

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from coxless.savepoints.adapters.datasets import Rows
from coxless.savepoints.rank.loading import bookmarks, readers, rereading
from tests.impl.savepoints.rank.loading import scripts as s
from tests.impl.savepoints.rank.loading.streams import augmented, datasets, masking, run, shuffled, source
from tests.impl.savepoints.rank.loading.test_resuming import stateful

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*(fork|worker processes)")]


@pytest.fixture(autouse=True)
def short_streams(monkeypatch):
    monkeypatch.setattr(bookmarks, "CHECKED", 4)
    monkeypatch.setattr(readers, "_REST", 0)


def split(stream, size):
    from datasets.distributed import split_dataset_by_node

    return split_dataset_by_node(stream, 1, size)


def mixed(stream, chance):
    other = shuffled(shards=6, rows=23, first=9000, arrow=chance.random() < 0.5)
    strategy = chance.choice(["first_exhausted", "all_exhausted"])
    return datasets.interleave_datasets(
        [stream, other], chance.choice([None, [0.7, 0.3]]), 3, stopping_strategy=strategy
    )


STAGES = {
    "shuffle": lambda it, chance: it.shuffle(seed=2, buffer_size=chance.choice([1, 2, 9, 40, 100])),
    "map": lambda it, _: it.map(lambda row, index: {"n": row["n"] + 10_000 * index}, with_indices=True),
    "pack": lambda it, _: it.map(lambda rows: {"n": rows["n"][1:]}, batched=True, batch_size=13),
    "filter": lambda it, _: it.filter(lambda row: row["n"] % 5 > 0),
    "batched filter": lambda it, _: it.filter(lambda rows: [n % 7 > 0 for n in rows["n"]], batched=True, batch_size=6),
    "interleave": mixed,
    "concatenate": lambda it, _: datasets.concatenate_datasets([it, source(2, 9, arrow=True)]),
    "skip": lambda it, _: it.skip(11),
    "take": lambda it, _: it.take(250),
    "repeat": lambda it, _: it.repeat(2),
    "format": lambda it, _: it.with_format("numpy"),
}


@pytest.mark.long_after_first
@pytest.mark.parametrize("seeds", [range(10), range(10, 100)])
def test_any_pipeline_goes_on_from_its_position_with_the_rows_that_the_library_gives(seeds):
    reached, wrong = Counter(), []
    for seed in seeds:
        chance = random.Random(seed)
        stream = source(12, 25, arrow=seed % 2)
        for name in (names := chance.sample(["shuffle", *chance.sample(list(STAGES), 3)], 4)):
            stream = STAGES[name](stream, chance)
        stream = split(stream, chance.choice([2, 5])) if seed % 3 == 0 else stream
        stream.set_epoch(chance.randrange(2))
        whole, seen, position = list(stream), [], None
        for _ in range(4):
            rest = iter(rows := Rows(stream, position))
            seen += itertools.islice(rest, chance.randint(1, len(whole) // 4 + 1))
            position = rows.tell()
        reached.update([*names, *["an anchor"] * ("PCG64\\" in position)])
        wrong += [(seed, names)] * ([*seen, *rest] != whole)
    assert not wrong
    assert reached.keys() > STAGES.keys() and reached["an anchor"] > len(seeds) / 3


def prepared(loader, **options):
    from accelerate import PartialState
    from accelerate.data_loader import prepare_data_loader

    return prepare_data_loader(loader, PartialState().device, put_on_device=True, **options)


def noisy(kind=DataLoader, batch=2, **options):
    return kind(shuffled(shards=82, rows=5).map(augmented), batch, collate_fn=masking, **options)


def uneven():
    """The second worker ends early, and the third has no shard."""
    return datasets.concatenate_datasets([source(1, 10).repeat(36), source(1, 50)]).map(augmented)


LOADERS = {
    "random maps": noisy,
    "no loader": lambda: source(200, 1).shuffle(seed=1, buffer_size=2),
    "arrow": lambda: DataLoader(shuffled(shards=82, rows=5, arrow=True).with_format("torch"), 2),
    "one node of two": lambda: DataLoader(split(shuffled(shards=164, rows=5), 2), 2),
    "workers": lambda: noisy(num_workers=2),
    "persistent": lambda: noisy(num_workers=2, persistent_workers=True),
    "uneven": lambda: DataLoader(uneven(), 2, num_workers=3, persistent_workers=True),
    "stateful": lambda: noisy(stateful),
    "stateful workers": lambda: noisy(stateful, num_workers=2),
    "prepared": lambda: prepared(noisy(), dispatch_batches=False),
    "prepared workers": lambda: prepared(noisy(num_workers=2), dispatch_batches=False),
    "sharded": lambda: prepared(noisy(), dispatch_batches=False, num_processes=2, process_index=1, split_batches=True),
    "dispatched": lambda: prepared(noisy(), dispatch_batches=True),
    "dispatched workers": lambda: prepared(noisy(num_workers=2), dispatch_batches=True),
}
GATE = "random maps", "uneven"


@pytest.mark.long
@pytest.mark.parametrize("kind", [pytest.param(it, marks=[pytest.mark.long] * (it not in GATE)) for it in LOADERS])
def test_repeated_late_faults_change_no_batch_and_read_little_again(kind):
    seen, reads = run(LOADERS[kind], {171, 172, 198})
    assert seen == run(LOADERS[kind])[0]
    assert len(reads) == 6 and max(reads) < (100 if kind == "no loader" else 300)


def dispatch(rank, store, workers):
    from accelerate import PartialState

    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", MASTER_ADDR="127.0.0.1")
    os.environ.update(ACCELERATE_USE_CPU="1", GLOO_SOCKET_IFNAME="lo", LOCAL_WORLD_SIZE="2")
    torch.distributed.init_process_group("gloo", f"file://{store}", rank=rank, world_size=2)
    assert PartialState(cpu=True).num_processes == 2
    torch.multiprocessing.set_start_method("fork", force=True)  # spawned workers would count their reads apart
    bookmarks.CHECKED, readers._REST = 4, 0
    exact = uneven().skip(1) if workers else shuffled(shards=82, rows=5).skip(1)  # the last batch is padded
    for stream, is_quick in (exact, True), (exact.map(augmented).map(dict, batched=True, batch_size=50), False):

        def make(stream=stream):
            return prepared(DataLoader(stream, 2, collate_fn=masking, num_workers=workers), dispatch_batches=True)

        seen, reads = run(make, {85, 96}, epochs=1, rank=rank, size=2)
        assert seen == run(make, epochs=1)[0]
        assert rank or (min(reads) > 0 and (max(reads) < 330) == is_quick), reads


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("workers", [0, 2])
def test_ranks_that_get_their_batches_from_the_first_resume_or_fall_back_together(tmp_path, workers):
    torch.multiprocessing.spawn(dispatch, (tmp_path / "store", workers), nprocs=2)


def counting(count):
    """Nothing shows its state before row 500."""

    def curriculum(row):
        if isinstance(count, itertools.count):
            return {"n": row["n"] + 1000 * (next(count) > 500)}
        count[0] += 1
        return {"n": row["n"] + 1000 * bool(count[0] > 500)}

    return shuffled().map(curriculum)


class Own(IterableDataset):
    def __iter__(self):
        return ({"n": number} for number in range(600))


SLOW = {
    "a counter": (lambda: counting([0]), "curriculum.<count>`, which changes"),
    "an array": (lambda: counting(np.zeros(1)), "curriculum.<count>`, which changes"),
    "a tensor": (lambda: counting(torch.zeros(1)), "curriculum.<count>`, which changes"),
    "an iterator": (lambda: counting(itertools.count()), "curriculum.<count>`, an iterator"),
    "early draws": (lambda: source().map(augmented).map(dict, batched=True, batch_size=70), "draws random numbers"),
    "another class": (Own, "its position is not known"),
}


@pytest.mark.parametrize("kind", SLOW)
def test_a_stream_with_more_state_than_its_position_says_so_once_and_is_read_again(kind, monkeypatch):
    stream, reason = SLOW[kind]
    assert (
        run(lambda: DataLoader(stream(), 10), {40}, epochs=1)[0] == run(lambda: DataLoader(stream(), 10), epochs=1)[0]
    )
    monkeypatch.setattr(rereading, "LONG", 0)
    warnings = []
    cursor = s.cursor_of(DataLoader(stream(), 10), warnings=warnings)
    for _ in itertools.islice(cursor.begin(), 10, 20):
        cursor.state_dict()
    assert len(warnings) == 1 and reason in warnings[0] and "coxless_replay = False" in warnings[0]


def test_the_time_of_workers_counts_although_the_script_never_waits(monkeypatch):
    monkeypatch.setattr(rereading, "LONG", 0.1)
    warnings = []
    loader = DataLoader(Own(), num_workers=1, collate_fn=lambda _: time.sleep(0.02), multiprocessing_context="fork")
    cursor = s.cursor_of(loader, warnings=warnings)
    for _ in itertools.islice(cursor.begin(), 8):
        time.sleep(0.04)
        cursor.state_dict()
    assert len(warnings) == 1


def test_the_notice_has_the_time_and_its_growth_and_short_times_get_none():
    cost = rereading.Rereading(30, 120, "of that", has_place=False, in_shards=12)
    assert "about 30 s by now, and 15 min more for each hour" in rereading.notice(cost)
    assert "open shards from their start. That takes about 12 s" in rereading.notice(cost._replace(reason=""))
    assert rereading.notice(cost._replace(seconds=9)) is rereading.notice(cost._replace(reason="", in_shards=9)) is None


@pytest.mark.parametrize(("kind", "next_row"), [("early draws", 400), ("another class", 0)])
def test_without_the_replay_a_resume_is_quick_and_says_what_it_loses(kind, next_row):
    def make():
        stream = SLOW[kind][0]()
        stream.coxless_replay = False
        return DataLoader(stream, 10)

    warnings = []
    seen, (read,) = run(make, {40}, warnings, epochs=1)
    assert int(seen[40][0][0]) == next_row and read < 200
    assert len(warnings) == 1 and "may come twice" in warnings[0]


def test_the_scripts_own_state_dict_of_the_stream_stays_the_librarys():
    plain, tracked = shuffled(), shuffled()
    passes = iter(DataLoader(plain, 5)), s.cursor_of(DataLoader(tracked, 5)).begin()
    for _ in zip(range(30), *passes, strict=False):
        assert tracked.state_dict() == plain.state_dict()


def test_a_pass_that_begins_at_the_scripts_own_state_dict_resumes():
    list(itertools.islice(earlier := shuffled(), 50))

    def make():
        (stream := shuffled()).load_state_dict(earlier.state_dict())
        return DataLoader(stream, 10)

    assert run(make, {40})[0] == run(make)[0]


def test_a_row_that_differs_after_the_bookmark_leads_to_the_whole_pass():
    def make(changed):
        return DataLoader(source().map(lambda row: {"n": row["n"] + (row["n"] == changed)}), 10)

    state, warnings = s.after(43, make(None)), []
    s.cursor_of(make(10 * state["pass"]["place"]["consumed"]), warnings=warnings).begin(state)
    assert len(warnings) == 1 and "other batches" in warnings[0]


def test_an_error_at_the_bookmark_is_named_and_the_whole_pass_leads_to_the_next_batch(monkeypatch, caplog):
    def unseekable(stream, position, *rest):
        if position:
            raise OSError("no range requests")
        return Rows(stream, position, *rest)

    state, expected = s.after(43, DataLoader(source(), 10)), [*DataLoader(source(), 10)][43]
    monkeypatch.setattr(readers.datasets, "Rows", unseekable)
    assert next(s.cursor_of(DataLoader(source(), 10)).begin(state))["n"].tolist() == expected["n"].tolist()
    (message,) = caplog.messages
    assert "read again from the start: OSError('no range requests')" in message


def test_a_stream_that_ends_soon_after_the_bookmark_is_no_error(caplog):
    stream, plan = source(1, 6), readers.Plan(every=4, ahead=0)
    first = readers.Seeker(stream, None, plan, None)
    for _ in range(5):
        first.fetch(first.__next__)
    resumed = readers.Seeker(stream, None, plan, first.report.bookmark)
    assert [*iter(lambda: resumed.fetch(resumed.__next__), None)] == [*stream][4:]
    assert not caplog.messages
