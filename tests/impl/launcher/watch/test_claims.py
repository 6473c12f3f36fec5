"""Of two launchers that claim one rank, one stops and names the other. One that replaces a lost launcher gets in."""

import os
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any
from unittest.mock import Mock

import pytest
from torch.distributed import HashStore

import coxless
from coxless.errors import CoxlessError, SupersededError
from coxless.launcher.rank import Rank
from coxless.launcher.supervisor import Kind, backoff
from coxless.launcher.watch.claims import Availability, Claim, Signs, claim_key, parse_claim, verdict
from coxless.launcher.watch.watcher import Watcher
from coxless.protocol import keys
from coxless.protocol.notes import ProcessNote
from coxless.runtime.run_identity import prefix_of
from coxless.stores.connect import connect
from coxless.stores.server import StoreServer
from tests.conftest import NewRun
from tests.impl.launcher.watch.launchers import LOOP, PRELUDE, Launcher, Launchers

CLAIM, NOTE = Claim("other", "h1", 17), ProcessNote("1.1-a")
HOST = socket.gethostname()

CASES = {
    "nobody has run it": (Signs(), Availability.FREE),
    "its launcher answers": (Signs(CLAIM, answered=True), Availability.BUSY),
    "its launcher may still answer": (Signs(CLAIM, unanswered=4), Availability.UNKNOWN),
    "its launcher is silent, between two processes": (Signs(CLAIM, unanswered=5), Availability.FREE),
    "its launcher has died on this machine": (Signs(CLAIM, dead=True, note=NOTE), Availability.FREE),
    "it is in quarantine, or evicted": (Signs(CLAIM, answered=True, note=NOTE, evicted=True), Availability.FREE),
    "its launcher is frozen, and it trains": (Signs(CLAIM, note=NOTE, beats=2, unanswered=5), Availability.BUSY),
    "another kind of launcher runs it": (Signs(note=NOTE, beats=2), Availability.BUSY),
    "a heartbeat may still come": (Signs(note=NOTE, beats=1, silent=8), Availability.UNKNOWN),
    "its last heartbeat came late": (Signs(note=NOTE, beats=1, silent=9), Availability.FREE),
    "it hangs with its launcher": (
        Signs(CLAIM, note=NOTE._replace(quiet=600), beats=2, unanswered=5),
        Availability.FREE,
    ),
    "the store names an absurd interval": (Signs(CLAIM._replace(interval=1e99), unanswered=120), Availability.FREE),
}


@pytest.mark.parametrize("case", CASES)
def test_whether_a_rank_is_free(case: str) -> None:
    signs, expected = CASES[case]
    assert verdict(signs) is expected


@pytest.mark.parametrize("text", [None, "", "[]", "17", "{}", str(CLAIM).replace("17", '"17"'), "[" * 10**5])
def test_anything_else_is_no_claim(text: str | None) -> None:
    assert (parse_claim(text), parse_claim(str(CLAIM))) == (None, CLAIM)


def test_a_replaced_process_learns_where_the_newer_one_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "1")  # the launcher's word
    store = HashStore()
    options: dict[str, Any] = {"rank": 0, "world_size": 1, "run_id": "x", "heartbeat_interval": timedelta(seconds=20)}
    with coxless.join(store, **options) as old, coxless.join(store, **options) as new:
        old.advance()
        store.wait([prefix_of("x") + keys.process_note(0)])
        new.advance()
        while str(new.member) not in store.get(prefix_of("x") + keys.process_note(0)).decode():
            threading.Event().wait(0.01)
        with pytest.raises(SupersededError, match=f"The newer one is process {os.getpid()} on host {HOST}"):
            old.advance()


@pytest.mark.processes
@pytest.mark.long_after_first
@pytest.mark.parametrize("ranges", [((0, 1), (1, 2)), ((0, 1, 2),) * 3, ((2,), (0, 1, 2))])
def test_of_launchers_that_start_at_once_one_gets_all_its_ranks(server: StoreServer, ranges: Any) -> None:
    run, together = os.urandom(4).hex(), threading.Barrier(len(ranges))
    watchers = [Watcher(server.address, run, [Rank(n, backoff(), Mock()) for n in each], 3, 60) for each in ranges]

    def start(watcher: Watcher) -> str:
        together.wait()
        try:
            watcher.start(lambda: False)
        except CoxlessError as error:
            return str(error)
        return ""

    with ThreadPoolExecutor(len(ranges)) as pool:
        refusals = list(pool.map(start, watchers))
    for watcher in watchers:
        watcher.close(stopped=True, write=True, patience=60)
    assert refusals.count("") == 1
    assert all(f"on host {HOST}" in refusal for refusal in refusals if refusal)
    assert not [key for key in connect(server.address).list_keys() if key.startswith(prefix_of(run))]


@pytest.mark.long_after_first
@pytest.mark.processes
@pytest.mark.parametrize("run_id", [None, "named"])
def test_a_newcomer_starts_no_rank_and_harms_none(launchers: Launchers, new_run: NewRun, run_id: str | None) -> None:
    where = {"store": new_run(), "world_size": 3, "run_id": run_id, "environment": {"COXLESS_JOIN_TIMEOUT": "1"}}
    first = launchers.start(LOOP, ranks=2, **where)
    launchers.until(lambda: "1: with 0 1" in first.lines)
    second = Launcher(LOOP, ranks=2, first_rank=1, **where)
    with pytest.raises(CoxlessError, match=rf"rank 1 is running already, under the launcher on host {HOST} \(process"):
        second.start()
    assert second.events == []
    launchers.start(LOOP, ranks=1, first_rank=2, **where)
    launchers.until(lambda: "1: with 0 1 2" in first.lines)
    assert {event.kind for event in first.events} == {Kind.STARTED}


@pytest.mark.long
@pytest.mark.processes
def test_the_claim_of_a_lost_host_is_taken_over(launchers: Launchers, new_run: NewRun) -> None:
    store = connect(address := new_run())
    store.set(prefix_of("x") + claim_key(0), str(CLAIM._replace(interval=0.1)))
    launchers.start("", ranks=1, store=address, run_id="x")
    assert launchers.finish() == [0]
    assert not store.check([prefix_of("x") + claim_key(0)])


@pytest.mark.processes
@pytest.mark.long
def test_a_newcomer_waits_for_a_launcher_that_is_stopping(launchers: Launchers, new_run: NewRun) -> None:
    """As after a requeue, while the old ranks save their state."""
    where = {"ranks": 1, "store": new_run(), "run_id": "x"}
    saves = "import signal; signal.signal(15, lambda *_: (time.sleep(3), open('saved', 'w'), sys.exit()))\n"
    old = launchers.start(saves + LOOP, grace=timedelta(seconds=100), **where)
    launchers.until(lambda: "0: with 0" in old.lines)
    old.over = True
    with ThreadPoolExecutor(1) as pool:
        stopped = pool.submit(old.stop)
        launchers.until(lambda: old.of(Kind.STOPPING))
        new = launchers.start("print(os.path.exists('saved'))", **where)
        stopped.result()
    launchers.until(lambda: new.over)
    assert new.lines == ["0: True"]


@pytest.mark.processes
@pytest.mark.long
def test_a_launcher_that_was_replaced_meanwhile_ends_and_names_the_other(launchers: Launchers, new_run: NewRun) -> None:
    store = connect(address := new_run())
    old = launchers.start("time.sleep(3600)", ranks=1, store=address, run_id="x")
    store.set(prefix_of("x") + claim_key(0), str(CLAIM))
    assert launchers.finish() == [1]
    assert [event.kind for event in old.events] == [Kind.STARTED, Kind.REPLACED, Kind.EXITED, Kind.GAVE_UP]
    assert str(old.events[-1]) == "rank 0 will not be restarted: it runs under the launcher on host h1 (process 17)"
    assert store.get(prefix_of("x") + claim_key(0)).decode() == str(CLAIM)
    assert not store.check([prefix_of("x") + keys.abandoned(0)])


@pytest.mark.processes
@pytest.mark.long
def test_a_superseded_rank_is_not_restarted_nor_its_successor_replaced(launchers: Launchers, new_run: NewRun) -> None:
    where = {"ranks": 1, "store": new_run(), "run_id": "x"}
    old = launchers.start(LOOP, **where)
    launchers.until(lambda: "0: with 0" in old.lines)
    variables = {"RANK": "0", "WORLD_SIZE": "1", "TORCHELASTIC_RESTART_COUNT": "1", "COXLESS_RUN_ID": "x"}
    variables |= {"COXLESS_STORE": old.store_address}  # only a launcher's restart replaces a rank that is alive
    command = [sys.executable, "-c", PRELUDE + LOOP]
    with subprocess.Popen(command, env=os.environ | variables, stdout=subprocess.DEVNULL) as by_hand:
        try:
            assert launchers.finish() == [1]
            with pytest.raises(CoxlessError, match=rf"running already, on host {HOST} \(process {by_hand.pid}\)"):
                launchers.start(LOOP, **where)
        finally:
            by_hand.kill()
    assert not old.of(Kind.RESTARTED)
    assert old.of(Kind.GAVE_UP)[0].detail.startswith("SupersededError")
