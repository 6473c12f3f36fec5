"""The parts of EtcdStore that can be looked at without an etcd."""

import threading
from contextlib import nullcontext
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest
import torch.distributed as dist

from coxless.stores.etcd import session as etcd_session
from coxless.stores.etcd import store as etcd
from coxless.stores.etcd.address import EtcdAddress
from coxless.stores.etcd.barrier import Expectation
from coxless.stores.etcd.cells import Layout
from coxless.stores.etcd.cluster import Deadline
from coxless.stores.etcd.session import Outcome
from coxless.stores.etcd.store import EtcdStore
from coxless.stores.torch_stores import close_store
from tests.project.tiers.polling import until

LAYOUT = Layout("run")
CELL = LAYOUT.cell("a|b")


def part(key: bytes, value: bytes = b"", *, version: int = 1, changed: int = 1) -> Any:
    return SimpleNamespace(key=key, value=value, version=version, mod_revision=changed)


# --- how a key lies in etcd


def test_a_key_is_what_was_set_and_then_appended() -> None:
    assert CELL.value([]) is None
    assert CELL.value([part(CELL.base)]) == b""
    assert (
        CELL.value([part(CELL.base, b"x"), part(CELL.appended(b"1"), b"y"), part(CELL.appended(b"0"), b"z")]) == b"xyz"
    )
    assert CELL.value([part(CELL.counter, version=12)]) == b"12"


def test_a_key_is_unchanged_only_while_its_newest_part_is() -> None:
    parts = [part(CELL.base, changed=3), part(CELL.appended(b"1"), changed=7), part(CELL.appended(b"2"), changed=5)]
    there, none_newer = CELL.unchanged(parts)
    assert (there.key, there.mod_revision) == (CELL.appended(b"1"), 7)
    assert (none_newer.key, none_newer.range_end, none_newer.mod_revision) == (CELL.base, CELL.end, 8)


def test_a_key_of_several_parts_is_listed_once_by_its_own_name() -> None:
    other = LAYOUT.cell("ü c")
    parts = [part(CELL.base), part(CELL.appended(b"1")), part(other.counter)]
    assert LAYOUT.names(parts) == ["a|b", "ü c"]


# --- the openings of barriers


def expectation(covered_since: int) -> Expectation:
    made = Expectation()
    made.covered_since = covered_since
    return made


def test_only_an_opening_after_the_arrival_counts() -> None:
    opening = expectation(1)
    opening.opened(5)
    assert opening.wait(4, 0)
    assert not opening.wait(5, 0)
    opening.opened(4)
    assert opening.wait(4, 0), "what comes later and is older changes nothing"


def test_nobody_waits_for_an_opening_that_may_be_missed() -> None:
    assert not expectation(0).wait(5, 3600)
    assert not expectation(6).wait(5, 3600)


def test_who_waits_is_told_when_the_watch_breaks() -> None:
    opening, told = expectation(1), []
    waiting = threading.Thread(target=lambda: told.append(opening.wait(5, 60)), daemon=True)
    waiting.start()
    until(lambda: opening._changed._waiters)
    opening.broken()
    waiting.join(10)
    assert told == [False]


# --- time, and processes


def test_a_call_that_does_not_want_to_wait_still_gets_its_answer() -> None:
    at_once, usual = Deadline(timedelta(0)), Deadline(timedelta(seconds=6))
    assert at_once.left_to_wait() == 0
    assert 0.2 < at_once.left() <= 0.5
    assert 1.5 < usual.attempt <= 2.0, "then another member can be asked"
    assert Deadline(timedelta(seconds=-1)).left_to_wait() > 1e6, "for ever, as in TCPStore"


# --- a store whose etcd is the test


class Session:
    """Answers each write as it was told to, and notes the writes."""

    lease = 1
    layout = LAYOUT

    def __init__(self, *outcomes: Outcome) -> None:
        self.outcomes = list(outcomes)
        self.writes: list[tuple[Any, ...]] = []
        self.openings = SimpleNamespace(expected=lambda key, deadline: nullcontext())

    def write(self, *asked: Any) -> Outcome:
        self.writes.append(asked)
        return self.outcomes.pop(0)


@pytest.fixture
def left(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The sessions that were given back."""
    given_back: list[object] = []
    monkeypatch.setattr(etcd, "leave", given_back.append)
    return given_back


def store_of(session: Any, monkeypatch: pytest.MonkeyPatch) -> EtcdStore:
    monkeypatch.setattr(etcd, "join", lambda address, deadline: session)
    return EtcdStore("etcd://h/r")


@pytest.mark.usefixtures("left")
def test_the_last_to_come_to_a_barrier_opens_it(monkeypatch: pytest.MonkeyPatch) -> None:
    opened = SimpleNamespace(response_txn=SimpleNamespace(succeeded=True))
    session = Session(Outcome(True, 5, [opened]))
    store_of(session, monkeypatch).barrier("a", 3)
    _, (arrive,), _, _ = session.writes[0]
    (came,) = arrive.request_txn.compare
    assert (came.key, came.version, came.result) == (LAYOUT.cell("a").counter, 1, came.GREATER), (
        "two others came before"
    )


@pytest.mark.usefixtures("left")
def test_a_wait_for_several_keys_waits_for_each_that_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    store = store_of(Session(), monkeypatch)
    waited: list[bytes] = []

    def comes(session: object, first: bytes, end: bytes, deadline: object, interrupt: object) -> bool:
        waited.append(first)
        return True

    monkeypatch.setattr(store, "_missing", lambda keys, deadline: [key for key in keys if key != "b"])
    monkeypatch.setattr(etcd, "wait_until_there", comes)
    store.wait(["a", "b", "c"])
    assert waited == [LAYOUT.cell("a").base, LAYOUT.cell("c").base]


def test_a_forked_child_does_not_close_what_its_parent_uses(
    monkeypatch: pytest.MonkeyPatch, left: list[object]
) -> None:
    own, the_parents = store_of("session", monkeypatch), store_of("session", monkeypatch)
    assert own.etcd == EtcdAddress(("h:2379",), "r")
    the_parents._pid -= 1
    for store in (own, own, the_parents):
        store.close()
    assert left == ["session"]


@pytest.mark.parametrize(
    "wrap", [lambda store: store, lambda store: dist.PrefixStore("a", dist.PrefixStore("b", store))]
)
def test_a_store_that_is_let_go_closes_its_connections_also_under_prefixes(
    monkeypatch: pytest.MonkeyPatch, left: list[object], wrap: Any
) -> None:
    close_store(wrap(store_of("session", monkeypatch)))
    assert left == ["session"]
    close_store(dist.HashStore())


def test_the_last_store_of_a_process_closes_their_session_and_the_next_one_has_another(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    closed: list[str] = []
    session: Any = SimpleNamespace(users=2, close=lambda: closed.append("closed"), cluster=SimpleNamespace(address="h"))
    monkeypatch.setattr(etcd_session, "_sessions", sessions := {"h": session})
    etcd_session.leave(session)
    assert (closed, list(sessions)) == ([], ["h"])
    etcd_session.leave(session)
    assert (closed, list(sessions)) == (["closed"], [])
    sessions["h"] = "of a later run"
    session.users = 1
    etcd_session.leave(session)
    assert list(sessions) == ["h"], "that is not the one which was given back"
