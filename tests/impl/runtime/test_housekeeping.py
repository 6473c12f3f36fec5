"""The heartbeats, and which keys the background thread deletes."""

import json
import math
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch.distributed as dist

import coxless
from coxless.protocol import keys
from coxless.protocol.notes import ProcessNote, encode_note, parse_note
from coxless.protocol.operations import ConnectionBroken
from coxless.protocol.values import Member
from coxless.runtime.housekeeping import Housekeeper, replaced_of
from coxless.runtime.recording import Recorder
from coxless.stores.connection import Connection
from tests.impl.virtual import Clock, VirtualStore

MANY = 300
"""So many barriers have more rare keys than are deleted without a look."""
ALL = [key for k in range(MANY) for key in keys.barrier(k)]


class Noting:
    """A store that notes what is deleted.

    Something can happen between its look at the keys and its answer.
    """

    def __init__(self, store: Any) -> None:
        self._store = store
        self.deleted: list[str] = []
        self.looks = 0
        self.before_answering: list[Any] = []

    def clone(self) -> Noting:
        return self

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def delete_key(self, key: str) -> bool:
        self.deleted.append(keys.without_ending(key))
        return bool(self._store.delete_key(key))

    def list_keys(self) -> list[str]:
        listed: list[str] = self._store.list_keys()
        self.looks += 1
        for action in self.before_answering:
            action()
        return listed


def housekeeper_of(store: Any, recorder: Recorder | None = None) -> Housekeeper:
    for k in range(MANY):
        store.set(keys.count(k) + keys.ADDED, "2")  # a store that is no TCPStore has no barrier command
    return Housekeeper(Connection(store), interval=60, recorder=recorder)


@pytest.mark.slow
def test_of_barriers_without_trouble_only_the_counts_are_deleted(address: str) -> None:
    store = Noting(coxless.connect(address))
    store.set(keys.REGISTER, "c1")
    store.set(keys.arrived(3), "1.1-a.o,")
    housekeeper = housekeeper_of(store)
    housekeeper.delete(ALL)
    housekeeper._delete_pending()
    assert {*store.deleted} == {*(key for key in ALL if key.endswith(":count")), keys.arrived(3)}
    assert store.list_keys() == [keys.REGISTER]


def test_for_a_few_rare_keys_nobody_looks_before_the_end(address: str) -> None:
    """Listing the keys stops the whole process for a moment."""
    store = Noting(coxless.connect(address))
    store.set(keys.REGISTER, "c1")
    store.set(keys.arrived(3), "1.1-a.o,")
    housekeeper = housekeeper_of(store)
    housekeeper.delete(ALL[:90])
    housekeeper._delete_pending()
    assert store.looks == 0
    assert {*store.deleted} == {keys.count(k) for k in range(30)}
    housekeeper.beat_as(Member(0, 1, "a"))
    housekeeper.leave(patience=5)
    assert store.looks == 1
    assert {*store.deleted} == {*(keys.count(k) for k in range(30)), keys.arrived(3)}


def test_the_key_that_opens_a_barrier_is_deleted_where_its_count_is_gone(address: str) -> None:
    store = Noting(coxless.connect(address))
    store.set(keys.REGISTER, "c1")
    housekeeper = housekeeper_of(store)
    store.delete_key(keys.count(4) + keys.ADDED)
    store.set(keys.count(4) + keys.OPENED, "1")
    housekeeper.delete(ALL)
    housekeeper._delete_pending()
    assert store.list_keys() == [keys.REGISTER]


def test_what_is_queued_while_the_store_is_asked_is_deleted_all_the_same(address: str) -> None:
    """It may have been written after the store had listed its keys."""
    store = Noting(coxless.connect(address))
    store.set(keys.REGISTER, "c1")
    housekeeper = housekeeper_of(store)
    housekeeper.delete(ALL)

    def meanwhile() -> None:
        store.set(keys.full(11), "1")
        housekeeper.delete([keys.full(11)])

    store.before_answering = [meanwhile]
    housekeeper._delete_pending()
    assert store.looks == 1
    housekeeper._delete_pending(deadline=math.inf)  # as at the end
    assert keys.full(11) in store.deleted
    assert store._store.list_keys() == [keys.REGISTER]


def test_a_store_that_names_its_keys_otherwise_has_all_of_them_deleted() -> None:
    store = Noting(dist.HashStore())  # without the register among them, nothing is known of the others
    housekeeper = housekeeper_of(store)
    housekeeper.delete(ALL)
    housekeeper._delete_pending()
    assert {*store.deleted} == {*ALL}
    housekeeper.delete([keys.full(MANY)])
    housekeeper._delete_pending()
    assert store.deleted[-1] == keys.full(MANY), "it is not asked again"
    assert store.looks == 1


def test_what_was_not_there_is_recorded_as_deleted(address: str, tmp_path: Path) -> None:
    store = coxless.connect(address)
    store.set(keys.REGISTER, "c1")
    recorder = Recorder(tmp_path, "rank0")
    housekeeper = housekeeper_of(store, recorder)
    housekeeper.delete(ALL)
    housekeeper._delete_pending()
    lines = [json.loads(line) for line in recorder.path.read_text().splitlines()]
    assert sorted(line["a"][0] for line in lines if line["t"] == "delete") == sorted(ALL)


# --- heartbeats, on a clock and a store of the test's own

ME, AGAIN = Member(0, 1, "a"), Member(0, 2, "a")


class Keeping:
    """A housekeeper. The test makes its rounds one by one."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.clock = Clock().installed(monkeypatch, "runtime.housekeeping")
        self.store = VirtualStore(self.clock)
        self.keeper = Housekeeper(Connection(self.store), interval=5.0, stall=60.0)
        monkeypatch.setattr(self.keeper, "_thread", SimpleNamespace(start=lambda: None, is_alive=lambda: False))
        self.keeper.beat_as(ME)
        self.round()

    def round(self) -> None:
        self.keeper._renew_connection(math.inf)
        self.keeper._publish()
        self.keeper._beat_if_due()
        self.keeper._delete_pending()

    def beat(self, member: Member = ME) -> str | None:
        return self.store.data.get(keys.heartbeat(member))


@pytest.fixture
def keeping(monkeypatch: pytest.MonkeyPatch) -> Keeping:
    return Keeping(monkeypatch)


def test_each_beat_is_another_one_whatever_the_hosts_clock_says_and_none_comes_before_its_time(
    keeping: Keeping,
) -> None:
    first = keeping.beat()
    keeping.clock.now += 4.9
    keeping.round()
    assert keeping.beat() == first
    keeping.clock.now += 0.1
    keeping.round()
    assert keeping.beat() not in (first, None)


def test_heartbeats_are_those_of_the_newest_incarnation_from_the_moment_that_it_is_taken(keeping: Keeping) -> None:
    before = keeping.beat()
    keeping.keeper.beat_as(AGAIN)
    keeping.round()
    assert keeping.beat(AGAIN) is not None
    keeping.clock.now += 60
    keeping.round()
    assert keeping.beat() == before


def test_a_store_that_may_have_lost_its_data_gets_the_heartbeat_and_what_was_published_again_at_once(
    keeping: Keeping,
) -> None:
    keeping.keeper.publish("word", "x")
    keeping.round()
    keeping.store.data.clear()
    keeping.keeper._connection.broken = True
    keeping.round()
    assert keeping.store.data["word"] == "x"
    assert keeping.beat() is not None


def test_counts_are_deleted_at_once_and_what_is_hardly_ever_there_is_looked_for_later(keeping: Keeping) -> None:
    for k in range(20):
        keeping.store.data[keys.count(k) + keys.ADDED] = "2"
        keeping.keeper.delete(keys.barrier(k))
    keeping.round()
    assert [key for key in keeping.store.data if key.startswith(keys.count(1)[:20])] == []
    assert keeping.store.asked("delete_key", ":full") == 0


DOOMED = [keys.count(7) + keys.ADDED, keys.full(7), keys.members("7-a"), keys.count(3) + keys.ADDED]


def delete_all_but_lose_the_connection(keeping: Keeping, *, and_the_data: bool) -> None:
    keeping.store.data[keys.REGISTER] = "c1"
    keeping.keeper.delete([keys.count(7), keys.full(7), keys.members("7-a")])
    keeping.keeper.sweep(5, [ME])
    keeping.keeper._connection.broken = True
    if and_the_data:
        keeping.store.data.clear()
    for key in DOOMED:
        keeping.store.data[key] = "1"
    keeping.round()
    keeping.keeper._delete_pending(deadline=math.inf)


def test_what_was_to_be_deleted_is_not_once_the_store_has_lost_its_data(keeping: Keeping) -> None:
    """The same keys may be in use again."""
    delete_all_but_lose_the_connection(keeping, and_the_data=True)
    assert set(DOOMED) <= set(keeping.store.data)


def test_what_was_to_be_deleted_is_after_the_connection_broke(keeping: Keeping) -> None:
    """Else it would stay for ever in a run without further trouble."""
    delete_all_but_lose_the_connection(keeping, and_the_data=False)
    assert not set(DOOMED) & set(keeping.store.data)


@pytest.mark.parametrize("lost", [1, 3])
def test_a_heartbeat_that_did_not_arrive_proves_no_loss(keeping: Keeping, lost: int) -> None:
    for _ in range(lost):
        keeping.clock.now += 5.0
        keeping.store.breaks = [("set", keys.heartbeat(ME))]
        with pytest.raises(ConnectionBroken):
            keeping.round()
    delete_all_but_lose_the_connection(keeping, and_the_data=False)
    assert not set(DOOMED) & set(keeping.store.data)


def test_a_deletion_that_the_connection_cut_short_is_not_taken_for_done(keeping: Keeping) -> None:
    keeping.store.data["k"] = "1"
    keeping.store.breaks = [("delete_key", "k")]
    keeping.keeper.delete(["k"])
    with pytest.raises(ConnectionBroken):
        keeping.round()
    assert list(keeping.keeper._deletions) == ["k"], "whoever records tells that it may have been deleted"


def test_a_connection_that_breaks_between_two_deletions_leaves_neither_in_doubt_in_the_recording(
    keeping: Keeping, tmp_path: Path
) -> None:
    recorder = keeping.keeper._recorder = Recorder(tmp_path, "rank0")
    for k in (1, 2):
        keeping.keeper.delete([keys.count(k)])
        keeping.keeper._connection.broken = True
        keeping.round()
    lines = [json.loads(line) for line in recorder.path.read_text().splitlines()]
    told = [(line["t"], line["a"]) for line in lines if line["t"] in ("delete", "forgot")]
    assert told == [("delete", [keys.count(1)]), ("delete", [keys.count(2)])]


def test_a_loop_that_hangs_sends_no_heartbeats_until_it_goes_on(keeping: Keeping) -> None:
    keeping.keeper.alive()
    keeping.clock.now += 60
    keeping.round()
    last = keeping.beat()
    keeping.clock.now += 1
    for _ in range(3):
        keeping.clock.now += 5
        keeping.round()
    assert (keeping.beat(), keeping.keeper.stalled) == (last, True)
    for goes_on in (keeping.keeper.in_call, keeping.keeper.alive):
        keeping.keeper._wake.clear()
        goes_on()
        assert keeping.keeper._wake.is_set(), "at once"
    keeping.round()
    assert keeping.beat() != last
    assert not keeping.keeper.stalled


def test_a_heartbeat_finds_out_that_the_store_was_taken_over_or_has_lost_its_run(keeping: Keeping) -> None:
    keeping.keeper.belong_to("mine")
    keeping.keeper.beat_now()
    keeping.round()
    assert keeping.store.data[keys.RUN] == "mine"
    assert keeping.keeper.other_run == ""
    keeping.store.data[keys.RUN] = "another"
    keeping.keeper.beat_now()
    keeping.round()
    assert keeping.keeper.other_run == "another"


def test_whoever_leaves_says_so_last_and_finishes_what_it_had_to_do(keeping: Keeping) -> None:
    keeping.store.data["k"] = "1"
    keeping.keeper.delete(["k"])
    keeping.keeper.publish("word", "x")
    keeping.keeper.leave(patience=5)
    assert keeping.keeper._stop.is_set()
    assert keeping.beat() == "left"
    assert keeping.store.data["word"] == "x"
    assert "k" not in keeping.store.data


def test_a_slow_store_holds_whoever_leaves_no_longer_than_its_patience(
    keeping: Keeping, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keeping.store, "delete_key", lambda key: keeping.clock.sleep(1))
    keeping.keeper.delete(f"k{each}" for each in range(20))
    began = keeping.clock.now
    keeping.keeper.leave(patience=5)
    assert (keeping.beat(), keeping.clock.now - began) == ("left", 5)


@pytest.mark.slow
def test_only_those_who_live_are_waited_for(keeping: Keeping) -> None:
    members = [Member(rank, 1, "b") for rank in (1, 2, 3)]
    for member, word in zip(members, ("left", "dead", "5 5 0.000"), strict=True):
        keeping.store.data[keys.heartbeat(member)] = word
    began = keeping.clock.now
    assert keeping.keeper.await_the_others(members[:2], patience=10) == []
    assert keeping.clock.now == began
    assert keeping.keeper.await_the_others(members, patience=10) == members[2:]
    assert keeping.clock.now - began == pytest.approx(10, abs=0.1)


def test_the_note_is_written_though_the_loop_enters_a_call_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    """An error there ended the thread, and with it the heartbeats of a rank that lives."""
    store = dist.HashStore()
    housekeeper = Housekeeper(Connection(store), interval=60)
    housekeeper._member = Member(0, 1, "ab")
    housekeeper.describe(ProcessNote(member="0.1-ab"), bool)
    signs = iter([97.0])
    monkeypatch.setattr(Housekeeper, "alive_at", property(lambda _: next(signs, math.inf)), raising=False)
    housekeeper._write_note(100.0)
    assert json.loads(store.get(keys.process_note(0)))["quiet"] == 3


def test_a_process_that_was_replaced_leaves_the_note_of_its_successor_and_puts_its_own_beside_it(
    keeping: Keeping,
) -> None:
    own, newer = ProcessNote(str(ME), "h1"), ProcessNote(str(AGAIN), "h2")
    keeping.keeper.describe(own, bool)
    keeping.store.data[keys.process_note(0)] = encode_note(newer)
    keeping.keeper.leave(patience=5)
    assert parse_note(keeping.store.data[keys.process_note(0)]) == newer
    assert parse_note(keeping.store.data[keys.published(replaced_of(0))]) == own
