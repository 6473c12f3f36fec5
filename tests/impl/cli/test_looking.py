"""What a look finds in real stores, and that it changes nothing there."""

import threading
import time
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from torch.distributed import PrefixStore

import coxless
from coxless.cli.crew_status import source as source_module
from coxless.cli.crew_status.diagnosis import report_on
from coxless.cli.crew_status.look import Look, look_at
from coxless.cli.crew_status.observation import observe
from coxless.cli.crew_status.source import Reading, Source
from coxless.errors import CorruptStoreError, StoreUnreachableError
from coxless.launcher.dead_marks import DeadMarker
from coxless.launcher.events import backoff
from coxless.launcher.rank import Rank
from coxless.protocol import keys
from coxless.protocol.notes import ProcessNote, encode_note, parse_note
from coxless.runtime.run_identity import prefix_of
from coxless.stores.etcd.kind import EtcdStoreKind
from coxless.stores.server import StoreServer, start_server
from coxless_traces.testkit.proxy import Proxy
from tests.conftest import RUN, NewRun
from tests.impl.cli.test_diagnosis import screen
from tests.impl.crews import crew_of, in_threads, inside, stopped
from tests.project.tiers.polling import PATIENCE, until


@pytest.fixture(params=["tcp", "file", "etcd"])
def any_address(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "file":
        return f"file://{tmp_path}/store"
    if request.param == "etcd":
        new_run: NewRun = request.getfixturevalue("new_run")
        return new_run()
    address: str = request.getfixturevalue("address")
    return address


def look(address: str) -> Look:
    with closing(Source(address)) as source:
        return source.ask(look_at)


@pytest.mark.slow
@pytest.mark.parametrize(("restarts", "state", "shown"), [(1, "pending", "restarting"), (0, "never", "never again")])
def test_a_rank_that_restarts_is_told_from_one_that_was_given_up_until_it_is_back(tmp_path, restarts, state, shown):
    def report():
        return report_on(observe(None, look(address), 0.0), address)

    address = f"file://{tmp_path}/store"
    with crew_of(address, 0, 1) as crew:
        crew.advance()
    rank = Rank(0, backoff(restarts), lambda *_, **__: None)
    rank.marker, rank._tokens = DeadMarker(address, print), [f"{prefix_of(crew.run_id)}{crew.member}"]
    rank.failed(1, None)
    rank.marker.close()
    assert [each.restart for each in report().processes] == [state] and shown in screen(report(), width=120)
    with coxless.join(address, rank=0, world_size=1, run_id=crew.run_id) as crew:
        crew.advance()
        assert [each.restart for each in report().processes] == [None]


@pytest.mark.slow
def test_a_look_tells_who_takes_part(any_address: str) -> None:
    def body(rank: int) -> None:
        with crew_of(any_address, rank, 2) as crew:
            for iteration in crew.iterations(until=3):
                crew.vote(iteration.number != 2)
            met.wait(30)
            if rank == 0:
                # A thread writes each heartbeat and then the note. Three iterations can be over before it has run.
                deadline = time.monotonic() + 20
                while len((found := look(any_address)).notes) < 2 and time.monotonic() < deadline:
                    time.sleep(0.01)
                looks.append(found)
            met.wait(30)

    met, looks = threading.Barrier(2), list[Look]()
    in_threads(2, body)
    (found,) = looks
    assert (found.run, found.record and found.record.iteration) == (RUN, 4)
    assert [member.rank for member, _ in found.members] == [0, 1]
    assert {member.rank for member in found.heartbeats} == {0, 1}
    assert {rank: note.world_size for rank, note in found.notes.items()} == {0: 2, 1: 2}
    ended = report_on(observe(None, look(any_address), 0.0), any_address)
    assert (ended.state, ended.summary) == (
        "ended",
        "the crew has ended: every rank has left, and the last iteration was 4",
    )


@pytest.mark.slow
def test_a_look_begins_again_if_a_rank_joins_between_the_register_and_the_notes(address, monkeypatch):
    """Else the rank is not in the list, and its note voids the eviction that would say why."""
    monkeypatch.setattr(source_module, "LOOK_LIMIT", timedelta(seconds=PATIENCE))
    values, joined_at = Reading.values, []

    def advance_until_both_take_part(rank):
        while len(crews[rank].advance().participants) < 2:
            pass

    def first_of_rank_1():
        return parse_note(inside(address).get(keys.process_note(1)).decode()).first

    def join_before_the_notes(reading, wanted):
        if not joined_at and any(key.endswith(keys.process_note(1)) for key in wanted):
            in_threads(2, advance_until_both_take_part)
            joined_at.append(crews[1].iteration.number)
            until(lambda: first_of_rank_1() == joined_at[0])
        return values(reading, wanted)

    crews = [crew_of(address, rank, 2) for rank in range(2)]
    in_threads(2, advance_until_both_take_part)
    until(first_of_rank_1)
    crews[1].leave()
    assert len(crews[0].advance().participants) == 1
    with crews[0], crew_of(address, 1, 2) as crews[1]:
        monkeypatch.setattr(Reading, "values", join_before_the_notes)
        found = look(address)
    assert [found.record.iteration] == joined_at
    assert [member.rank for member, _ in found.members] == [0, 1]


@pytest.mark.slow
def test_a_note_that_stays_ahead_of_the_register_does_not_keep_a_look_from_ending(address):
    """As after a loss of the store, if a rank that lags has restored the register."""
    with crew_of(address, 0, 1) as crew:
        crew.advance()
    inside(address).set(keys.process_note(0), encode_note(ProcessNote(str(crew.member), first=99)))
    assert look(address).notes[0].first == 99


def test_a_look_at_an_empty_store_says_so_and_leaves_it_empty(any_address: str) -> None:
    if any_address.startswith("file"):
        with pytest.raises(StoreUnreachableError, match=r"there is no file .*: has the job begun"):
            look(any_address)
        Path(any_address.removeprefix("file://")).touch()
    for _ in range(2):
        report = report_on(observe(None, look(any_address), 0.0), any_address)
        assert (report.state, report.keys) == ("empty", 0)


@pytest.mark.slow
def test_a_look_sends_no_write_and_lets_nobody_pass(address: str) -> None:
    """A rank waits at the barrier, and another one has not arrived, while somebody looks."""
    with Proxy(address, parse=True) as proxy:
        ranks = [crew_of(address, rank, 2, patience=timedelta(seconds=0.5)) for rank in range(2)]
        in_threads(2, lambda rank: ranks[rank].advance())
        waiting = threading.Thread(target=ranks[0].advance)
        waiting.start()
        source = Source(proxy.addresses[0])
        while not (found := source.ask(look_at)).counted:
            pass
        for _ in range(20):
            found = source.ask(look_at)
        assert waiting.is_alive() and found.record is not None and found.record.iteration == 1
        after = ranks[1].advance()
        waiting.join()
        assert ranks[0].iteration is not None and (after.number, after.committed) == (2, True)
        assert ranks[0].iteration.number == 2
        sent = {request.name.partition(" ")[0] for request, _ in proxy.requests()}
        source.close()
        in_threads(2, lambda rank: ranks[rank].leave())
    assert sent <= {"validate", "ping", "check", "wait", "get", "multi_get", "list_keys"}
    assert {"check", "multi_get"} <= sent


def test_a_look_at_etcd_makes_no_lease_and_writes_nothing(new_run: NewRun) -> None:
    """Every write raises etcd's revision. A rank that connects to an empty run makes its lease, with a key."""
    view = EtcdStoreKind().connect_to_read(new_run(), timedelta(seconds=10))
    assert view.list_keys() == []
    before = view._cluster.revision
    look(new_run())
    assert (view.list_keys(), view._cluster.revision) == ([], before)
    view.close()


def test_a_crew_under_a_prefix_is_found(address: str) -> None:
    with coxless.join(PrefixStore("mine", coxless.connect(address)), rank=0, world_size=1) as crew:
        crew.advance()
        found = look(address)
    assert found.record is not None and found.record.iteration == 1


@pytest.fixture
def own_server() -> Iterator[StoreServer]:
    with start_server() as running:
        yield running


@pytest.mark.slow
def test_a_store_that_hangs_is_an_error_in_time(own_server: StoreServer, monkeypatch: pytest.MonkeyPatch) -> None:
    short: Any = timedelta(seconds=0.3)
    source = Source(own_server.address)
    assert source.ask(look_at).keys == 0
    monkeypatch.setattr(source_module, "LOOK_LIMIT", short)
    monkeypatch.setattr(source_module, "CONNECT_LIMIT", short)
    assert own_server.pid is not None
    stopped(own_server.pid)
    with pytest.raises(StoreUnreachableError, match="accepts connections but does not answer"):
        source.ask(look_at)
    with pytest.raises(StoreUnreachableError, match=r"does not answer as a store within 0.3 s"):
        source.ask(look_at)
    own_server.stop()
    with pytest.raises(StoreUnreachableError, match=r"no store at .*: connection refused"):
        source.ask(look_at)


def test_a_foreign_value_is_named(address: str) -> None:
    coxless.connect(address).set(keys.RUN, RUN)
    inside(address).set(keys.REGISTER, "something else")
    with pytest.raises(CorruptStoreError, match="'something else', which is not a coxless record"):
        look(address)
