"""Which store operations a recording contains, and when each took effect."""

import json
from pathlib import Path
from typing import Any

from coxless.protocol import keys
from coxless_traces.recordings.files import read_folder
from coxless_traces.recordings.ranks import FOREVER
from coxless_traces.recordings.supervisors import supervisors_of
from coxless_traces.store_check.operations import Cut, History, history_of

Line = dict[str, Any]
START: Line = {"t": "start", "rank": 0, "world_size": 1, "min_ranks": 1, "nonce": "ab", "b": 1}
FAST: Line = {"t": "fast", "k": 4, "size": 2, "x": "old", "d": "new", "r": "new"}


def asked(kind: str, begin: int, *given: Any, reply: Any = None, broken: bool = False) -> Line:
    told = {} if broken else {"r": reply}
    return {
        "t": "broken" if broken else "op",
        "s": "step",
        "o": kind,
        "a": list(given),
        **told,
        "b": begin,
        "e": begin + 5,
    }


def read(folder: Path, *lines: Line, supervisors: tuple[tuple[Line, ...], ...] = ()) -> History:
    files = {"rank0.7.1.jsonl": (START, *lines)}
    files |= {f"supervisor.{number}.1.jsonl": events for number, events in enumerate(supervisors)}
    for name, some in files.items():
        (folder / name).write_text("".join(json.dumps({"n": n, **line}) + "\n" for n, line in enumerate(some)))
    run, _ = read_folder(folder)
    history = history_of(run, supervisors_of(run))
    assert history is not None
    return history


def event(what: str, moment: int) -> Line:
    return {"t": "event", "what": what, "rank": None, "pid": 7, "b": moment}


def times(history: History) -> list[tuple[str, int, int, bool]]:
    return sorted((one.what, one.begin, one.end, one.sure) for one in history.operations)


def test_what_has_no_reply_was_done_when_the_next_reply_was_there(tmp_path: Path) -> None:
    history = read(
        tmp_path,
        asked("Append", 10, "key", "a,"),
        asked("Read", 20, "key", reply="a,"),
        asked("Append", 30, "key", "b,"),
    )
    assert times(history) == [("append", 10, 25, True), ("append", 30, FOREVER, False), ("read", 20, 25, True)]


def test_what_has_no_reply_may_not_have_been_done_when_the_connection_broke_after_it(tmp_path: Path) -> None:
    lines = (
        asked("Append", 10, "key", "a,"),
        asked("Read", 20, "key", broken=True),
        asked("Read", 30, "key", reply=None),
    )
    assert times(read(tmp_path, *lines)) == [
        ("append", 10, FOREVER, False), ("read", 20, FOREVER, False), ("read", 30, 35, True)
    ]  # fmt: skip


def test_a_look_at_a_heartbeat_may_have_asked_the_store_nothing(tmp_path: Path) -> None:
    lines = asked("Append", 10, "key", "a,"), asked("ReadHeartbeat", 20, "0.1-ab", reply=False)
    assert times(read(tmp_path, *lines)) == [("append", 10, FOREVER, False)]


def test_a_fast_line_is_a_barrier_and_a_proposal_and_a_wake_that_was_not_spared(tmp_path: Path) -> None:
    moments = {"b": 10, "e": 15}
    history = read(tmp_path, {**FAST, **moments})
    assert sorted(one.key for one in history.operations) == sorted((keys.count(4), keys.full(4), keys.REGISTER))
    assert history.processes[0].stands_at == 5
    assert len(read(tmp_path, {**FAST, **moments, "wake": "spared"}).operations) == 2
    assert len(read(tmp_path, {**FAST, **moments, "r": "other"}).operations) == 2


def test_of_what_was_forgotten_the_first_may_have_been_deleted(tmp_path: Path) -> None:
    history = read(
        tmp_path, {"t": "forgot", "a": ["one", "two"], "b": 3, "e": 4}, {"t": "delete", "a": ["three"], "b": 5, "e": 6}
    )
    assert [(one.key, one.end, one.sure) for one in history.operations] == [("one", FOREVER, False), ("three", 6, True)]


def test_the_store_was_lost_after_its_last_reply(tmp_path: Path) -> None:
    lines = (
        asked("Read", 50, "key", reply=None),
        asked("Wait", 80, "key", reply=False),
        asked("Read", 120, "key", reply=None),
    )
    events = event("store_started", 0), event("store_died", 100), event("store_restarted", 110)
    assert read(tmp_path, *lines).losses is None
    assert read(tmp_path, *lines, supervisors=(events,)).losses == (Cut(50, 100, sure=True, loss=True),)


def test_two_stores_are_more_than_one_run_has(tmp_path: Path) -> None:
    assert read(tmp_path, supervisors=((event("store_started", 0),),)).losses == ()
    assert read(tmp_path, supervisors=((event("store_started", 0),), (event("store_started", 9),))).losses is None


def test_when_a_file_is_full_what_others_see_is_not_judged_any_more(tmp_path: Path) -> None:
    lines = asked("Read", 10, "key", reply="a"), asked("Read", 18, "key", reply="b"), {"t": "full", "b": 20}
    history = read(tmp_path, *lines)
    assert times(history) == [("read", 10, 15, True), ("read", 18, FOREVER, False)]
    assert not history.whole


def test_a_reply_that_arrives_after_the_death_was_seen_is_of_the_store_that_died(tmp_path):
    supervisor = (event("store_started", 1), event("store_died", 22), event("store_restarted", 28))
    lines = (asked("Read", 20, "key", reply="a"), asked("Read", 30, "key"))
    history = read(tmp_path, *lines, supervisors=(supervisor,))
    assert times(history) == [("read", 20, 21, True), ("read", 30, 35, True)]
