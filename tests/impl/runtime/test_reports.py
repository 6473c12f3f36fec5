"""The numbers in what a rank reports: in events, notes, probes and recordings, and to its supervisor."""

import errno
import hashlib
import json
import os
import threading
from contextlib import suppress
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from coxless import IterationTimeoutError, StoreUnreachableError, events
from coxless.metrics.pace import Step
from coxless.protocol import keys
from coxless.protocol.notes import ProcessNote, encode_note, parse_note
from coxless.protocol.values import Member
from coxless.runtime import housekeeping, recording
from coxless.runtime.crew.internals import withdraw
from coxless.runtime.launchers import END_FILE, read_ending
from coxless.runtime.peers import links
from coxless.runtime.peers.stragglers import Straggler
from coxless.stores.connection import Connection
from tests.impl.virtual import Clock, VirtualStore

ME = Member(0, 1, "a")


@pytest.fixture
def told(monkeypatch):
    """Returns the details of all events with a name."""
    seen = []
    monkeypatch.setattr(events, "listeners", [lambda event, details: seen.append((event, details))])
    return lambda name, *fields: [tuple(each[field] for field in fields) for event, each in seen if event == name]


def test_each_failed_update_is_told_by_its_iteration_unless_none_was_expected(site, told):
    def loop(crew):
        for iteration in crew.iterations(until=8):
            crew.vote(iteration.number not in (3, 6, 7))
            if iteration.number == 6:
                crew.expect_no_update()
        counts.append((crew._housekeeper.first, crew._housekeeper.failed))

    counts = []
    site.start(0, loop, world_size=1)
    site.run(1)
    assert told("update_failed", "iteration") == [(3,), (7,)]
    assert counts == [(1, 2)]


@pytest.mark.parametrize(("votes", "progressed"), [((), False), ((False, False), False), ((False, True), True)])
def test_the_supervisor_learns_whether_an_update_has_counted(site, tmp_path, votes, progressed):
    site.start(
        0, lambda crew: [crew.advance(ok) for ok in (True, *votes)], {END_FILE: str(tmp_path / "end")}, world_size=1
    )
    site.run(1)
    assert read_ending(tmp_path / "end") == ("own", "", True, progressed, 600.0)


def test_an_advance_that_gives_up_counts_as_waiting_and_blames_the_others_while_the_rank_stays(site, tmp_path):
    def wait_in_vain(crew):
        for timeout in (timedelta(seconds=1), None):
            with suppress(IterationTimeoutError):
                crew.advance(timeout=timeout)
            ending = read_ending(tmp_path / "end")
            seen.append((round(crew._pace.in_collectives), ending.cause, ending.left))

    seen = []
    site.start(0, wait_in_vain, {END_FILE: str(tmp_path / "end")}, timeout=timedelta(seconds=2))
    site.run(5)
    assert seen == [(1, "own", False), (3, "others", False)]


@pytest.fixture
def beating(monkeypatch):
    """A housekeeper without its thread, with its store and its clock."""
    clock = Clock().installed(monkeypatch, "runtime.housekeeping")
    clock.now = 3.0
    housekeeper = housekeeping.Housekeeper(Connection(store := VirtualStore(clock)), interval=5, stall=20)
    housekeeper._member = ME
    housekeeper.describe(ProcessNote(str(ME)), bool)
    return housekeeper, store, clock


def test_the_first_heartbeat_has_number_1_and_a_note_that_claims_nothing(beating):
    housekeeper, store, clock = beating
    clock.now = 0.5
    housekeeper._beat_if_due()
    assert store.data[keys.heartbeat(ME)] == "1 0 0.000"
    assert store.data[keys.process_note(0)] == encode_note(ProcessNote(str(ME)))


def test_the_note_says_for_how_long_the_loop_has_been_quiet_and_when_that_ends_the_heartbeats(beating):
    housekeeper, store, clock = beating
    housekeeper.alive()
    seen = []
    for clock.now in (3.5, 10.0, 23.0, 28.0):
        housekeeper._beat_if_due()
        note = parse_note(store.data[keys.process_note(0)])
        seen.append((store.data[keys.heartbeat(ME)].split()[0], note.quiet, note.stalled))
    assert seen == [("1", 0, False), ("2", 7, False), ("3", 20, False), ("3", 25, True)]


def test_the_stragglers_of_a_host_share_a_line_and_eight_hosts_are_named(caplog, told):
    hosts = ["a", "a", "a", "b", "b", *"cdefghi"]
    named = [Straggler(Member(rank, 1, "a"), host, 1 / 3, 2 / 3) for rank, host in enumerate(hosts)]
    housekeeping._tell_of_stragglers(ME, named)
    first, second, third = (message.partition(" for it")[2].partition(". Look")[0] for message in caplog.messages[:3])
    assert (first, second, third) == (" (and for ranks 1, 2 there)", " (and for rank 4 there)", "")
    assert told("straggler", "suspect", "step", "seconds") == [
        (rank, 0.666667, 0.333333) for rank in (0, 3, *range(5, 11))
    ]


@pytest.mark.parametrize(
    ("error", "recorded"),
    [
        (SystemExit(0), None),
        (SystemExit(), None),
        (SystemExit(1), "SystemExit: 1"),
        (KeyboardInterrupt(), "KeyboardInterrupt"),
        (ValueError("first\nsecond"), "ValueError: first"),
        (ValueError("x" * 400), "ValueError: ".ljust(300, "x")),
    ],
)
def test_a_recording_has_the_first_line_of_the_error_that_a_rank_leaves_with(tmp_path, error, recorded):
    recorder = recording.Recorder(tmp_path / "a/b", "rank0")
    recorder.left(error)
    recorder.close()
    assert json.loads(recorder.path.read_text()).get("error") == recorded


def test_a_closed_recording_writes_nothing_and_can_be_closed_again(tmp_path, caplog):
    recorder = recording.Recorder(tmp_path, "rank0")
    descriptor = recorder._descriptor
    recorder.close()
    recorder.write("late")
    recorder.close()
    assert (recorder.path.read_text(), caplog.text) == ("", "")
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(descriptor)


@pytest.mark.parametrize("room", [0, 20, 45])
def test_on_a_full_disk_a_recording_ends_with_whole_lines_and_says_so(tmp_path, monkeypatch, room):
    recorder = recording.Recorder(tmp_path, "rank0")
    for _ in range(4):
        recorder.write("vote", padding="x" * 40)
    size, write = recorder.path.stat().st_size + room, os.write
    monkeypatch.setattr(recording, "now", lambda: 10**9)
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", lambda file, line: write(file, line[: size - os.fstat(file).st_size]))
        for _ in range(2):
            recorder.write("vote", padding="x" * 40)
    recorder.close()
    lines = [(line["n"], line["t"]) for line in map(json.loads, recorder.path.read_text().splitlines())]
    assert lines == list(enumerate(["vote"] * (4 if room == 45 else 3) + ["full"]))


def test_a_probe_tells_a_link_that_loses_large_packets_from_a_closed_port(monkeypatch):
    listener = links.Listener("127.0.0.1")
    monkeypatch.setattr(links, "_unacknowledged", lambda probe: 1)
    try:
        failed = links.unreachable({4: listener.address, 5: links.Address("127.0.0.1", 0)}, timeout=0.05)
    finally:
        listener.close()
    assert failed == {4: "it connects, but large packets are lost", 5: "Connection refused"}


def test_a_restored_store_is_told_once_and_an_ordinary_read_of_the_register_never(site, told):
    def loop(crew):
        for iteration in crew.iterations(until=5):
            if iteration.number == 3:
                crew._driver.connection.delete(keys.REGISTER)
            crew.vote(iteration.number != 1)

    site.start(0, loop, world_size=1)
    site.run(1)
    assert told("store_restored", "iteration") == [(3,)]


def test_each_epoch_is_told_with_its_changes_and_the_seconds_that_its_advance_took(site, told):
    def loop(crew):
        for iteration in crew.iterations(until=2 + (crew.rank == 0)):
            site.clock.sleep(2 * (crew.rank == 1 and iteration.number == 2))
            crew.vote(iteration.number != 2)

    for rank in range(2):
        site.start(rank, loop, world_size=2)
    site.run(4)
    epochs = [
        rest for rank, *rest in told("epoch_began", "rank", "iteration", "joined", "left", "seconds") if rank == 0
    ]
    assert [(*rest, round(seconds)) for *rest, seconds in epochs] == [
        (1, [0, 1], [], 0),
        (3, [], [], 2),
        (4, [], [1], 0),
    ]


def test_a_loop_until_0_founds_the_crew_and_has_no_iteration(site):
    seen = []
    site.start(0, lambda crew: seen.append((list(crew.iterations(until=0)), crew.iteration.number)), world_size=1)
    site.run(1)
    assert seen == [([], 1)]


def test_the_active_ranks_are_all_participants_but_those_that_are_gone(site):
    def look(crew):
        crew.advance()
        site.clock.sleep(1 + crew.rank)
        seen.append(crew.get_active_ranks_for_coordination())

    seen = []
    for rank in range(3):
        site.start(rank, look)
    site.run(4)
    assert seen == [[0, 1, 2], [1, 2], [2]]


@pytest.mark.parametrize(("others_take", "waits", "warnings"), [(3, 3, 0), (60, 10, 1)])
def test_the_rank_that_runs_the_store_waits_ten_seconds_for_the_others(site, monkeypatch, others_take, waits, warnings):
    def train(crew):
        crew.advance()
        began = site.clock.now
        site.clock.sleep(0 if crew.rank == 1 else others_take)
        crew.leave()
        took[crew.rank] = round(site.clock.now - began)

    took = {}
    monkeypatch.setattr("coxless.runtime.crew.crew.runs_server", lambda store: True)
    for rank in range(3):
        site.start(rank, train)
    lines = [text for _, text in site.run(12)]
    assert took[1] == waits
    assert lines == ["rank 1 runs the store in its own process and ends it now: ranks 0, 2 have not left"] * warnings


def rounds(housekeeper, count):
    """Run so many rounds of the housekeeper's thread in this one. Returns its pauses, which take no time."""
    pauses = []
    housekeeper._stop = housekeeper._wake = SimpleNamespace(is_set=lambda: len(pauses) == count, wait=pauses.append)
    housekeeper._wake.clear = housekeeper._wake.set = bool
    housekeeper._run()
    return pauses


def test_the_thread_sleeps_until_the_next_heartbeat_and_for_a_second_at_most(beating):
    housekeeper, _, clock = beating
    assert rounds(housekeeper, 1) == [1]
    clock.now = 7.75
    assert rounds(housekeeper, 1) == [0.25]
    housekeeper.alive()
    clock.now = 100
    assert rounds(housekeeper, 1) == [1] and housekeeper.stalled


def test_a_failed_heartbeat_is_logged_once_for_each_reason_and_tried_again_within_an_interval(beating, caplog):
    def reconnect(deadline):
        deadlines.append(deadline)
        raise next(errors)

    housekeeper, deadlines = beating[0], []
    errors = iter([*map(RuntimeError, ("bb\nmore", "bb\nmore", "a", "c")), StoreUnreachableError("away")])
    housekeeper._connection.broken, housekeeper._connection.reconnect = True, reconnect
    assert rounds(housekeeper, 5) == [0.05] * 5
    assert caplog.messages == [f"no heartbeat could be sent: {reason}" for reason in ("bb", "a", "c")]
    assert deadlines == [3 + 5] * 5


@pytest.mark.parametrize(("count", "wakes"), [(31, False), (32, True), (33, True)])
def test_32_deletions_wake_the_thread(beating, count, wakes):
    beating[0].delete(map(keys.count, range(count)))
    assert beating[0]._wake.is_set() == wakes


@pytest.mark.parametrize(
    ("count", "deadline", "looks", "deletes"),
    [(511, None, 0, 0), (512, None, 1, 1), (513, None, 1, 1), (23, 9, 0, 23), (24, 9, 1, 1), (24, 2, 1, 0)],
)
def test_the_store_is_asked_for_512_rare_keys_or_for_24_at_the_end(beating, count, deadline, looks, deletes):
    housekeeper, store, _ = beating
    store.data |= {keys.REGISTER: "c1", keys.full(0): "1"}
    housekeeper.delete(map(keys.full, range(count)))
    housekeeper._delete_pending(deadline)
    assert (store.asked("list_keys", ""), store.asked("delete_key", ":full")) == (looks, deletes)


def test_before_the_first_iteration_rank_0_is_the_one_that_tells_of_a_lost_store(site):
    tells = {}
    for rank in range(2):
        site.start(rank, lambda crew: tells.update({crew.rank: crew._outage.first}))
    site.run(1)
    assert tells == {0: True, 1: False}


def test_the_lowest_rank_of_each_epoch_is_the_one_that_tells_of_a_lost_store(site):
    def loop(crew):
        for iteration in crew.iterations(until=1 if crew.rank == 0 else 4):
            tells[crew.rank, len(iteration.participants)] = crew._outage.first

    tells = {}
    for rank in range(3):
        site.start(rank, loop, min_ranks=2)
    site.run(5)
    assert tells == {(0, 3): True, (1, 3): False, (2, 3): False, (1, 2): True, (2, 2): False}


def test_a_sign_of_life_that_is_later_than_the_heartbeat_s_time_is_no_quiet(beating):
    housekeeper, store, clock = beating
    housekeeper.alive()
    housekeeper._write_note(clock.now - 2)
    assert store.data[keys.process_note(0)] == encode_note(ProcessNote(str(ME)))


def test_a_crew_withdraws_a_text_by_its_name(beating):
    housekeeper, store, _ = beating
    for name in "abc":
        housekeeper.publish(keys.published(name), "text")
    withdraw(SimpleNamespace(_housekeeper=housekeeper), "a", "c")
    housekeeper._publish()
    assert set(store.data) == {keys.published("b")}


@pytest.mark.parametrize(("leaves", "named", "reads"), [(False, [(1, "h")], 4), (True, [], 0)])
def test_the_notes_name_a_straggler_unless_the_rank_is_leaving(beating, told, leaves, named, reads):
    housekeeper, store, clock = beating
    housekeeper.participants = members = [Member(rank, 1, "a") for rank in range(2)]
    store.data[keys.process_note(1)] = encode_note(ProcessNote(str(members[1]), "h", step=10.0))
    if leaves:
        housekeeper._stop.set()
    for clock.now in range(10, 90, 10):
        housekeeper._step = Step(10.0, 5.0)
        for _ in range(2):  # a measurement counts once
            housekeeper._name_stragglers()
    assert told("straggler", "suspect", "host") == named
    assert sum(store.asked("compare_set", keys.process_note(rank)) for rank in range(2)) == reads


def test_the_place_of_a_loop_is_its_innermost_line_outside_the_library_in_200_characters():
    for name, place in (("load", "train.py:2 in load"), ("f" * 300, "train.py:2 in ".ljust(200, "f"))):
        script = {"place_of": housekeeping.place_of, "thread": threading.get_ident()}
        exec(compile(f"def {name}():\n return place_of(thread)", "/job/train.py", "exec"), script)
        assert script[name]() == place


def test_a_recording_on_a_disk_that_is_full_from_the_start_stays_empty(tmp_path, monkeypatch, caplog):
    recorder = recording.Recorder(tmp_path, "rank0")
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
        recorder.write("start")
    recorder.close()
    assert recorder.path.read_bytes() == b""
    assert caplog.messages == [f"nothing more is recorded to {recorder.path}: No space left"]


@pytest.mark.parametrize(("variable", "limit"), [("", 67_108_864), ("1.5k", 1536)])
def test_a_recording_may_have_64_mib_unless_a_variable_says_otherwise(tmp_path, variable, limit):
    recorder = recording.recorder_from_env("rank0", {"COXLESS_TRACE": str(tmp_path), "COXLESS_TRACE_LIMIT": variable})
    assert recorder._left == limit
    recorder.close()


@pytest.mark.parametrize(("limit", "lines"), [(15, 0), (16, 0), (17, 1), (32, 1), (33, 2)])
def test_a_recording_ends_with_the_line_that_would_reach_its_limit(tmp_path, limit, lines):
    recorder = recording.Recorder(tmp_path, "rank0", limit=limit)
    for _ in range(4):
        recorder.write("x")  # 16 bytes
    recorder.close()
    assert [json.loads(line)["t"] for line in recorder.path.read_text().splitlines()] == ["x"] * lines + ["full"]


def test_only_the_vote_on_the_iteration_without_an_update_is_recorded_as_planned(tmp_path):
    recorder = recording.Recorder(tmp_path, "rank0")
    recorder.without_update = 300
    for k in range(299, 302):
        recorder.vote(SimpleNamespace(is_member=True, flag="f", record=SimpleNamespace(iteration=k)))
    recorder.close()
    assert [json.loads(line).get("planned") for line in recorder.path.read_text().splitlines()] == [None, True, None]


def test_a_clock_is_named_after_the_boot_and_the_time_namespace_or_else_after_the_host(monkeypatch):
    monkeypatch.setattr(recording.platform, "node", lambda: "host")
    for read, facts in (([b"boot", b"offsets"], b"bootoffsets"), ([b"boot", OSError], b"boot"), (OSError, b"host")):
        monkeypatch.setattr(recording, "Path", Mock(return_value=Mock(read_bytes=Mock(side_effect=read))))
        assert recording.clock_name() == hashlib.sha256(facts).hexdigest()[:8]
