"""A replay runs the `Crew` that users call, and finds bugs that are planted below the protocol's generators."""

import logging
import threading
import time
from functools import cache

import pytest
from torch.distributed import FileStore, HashStore, PrefixStore, TCPStore

from coxless.runtime import driver, housekeeping
from coxless_model import CounterexampleError, Scenario
from coxless_traces import Library
from tests.conformance.protocol.library_mutants import Edit, Mutant, apply

pytestmark = pytest.mark.slow

CREW, KEEPER = "runtime.crew.crew:Crew", "runtime.housekeeping:Housekeeper"
DETECTOR, FAST = "runtime.failure_detector:FailureDetector.observe", "runtime.fast_path:fast_path"
BUGS = {
    "no heartbeat": (f"{KEEPER}._beat_if_due", "self._connection.set(keys.heartbeat(self._member), beat)", "pass"),
    "a late heartbeat": (f"{KEEPER}._beat_if_due", "now + self._interval", "now + 2 * self._interval"),
    "an early suspicion": (DETECTOR, "seen.silent >= self.timeout", "seen.silent >= self.timeout / 2"),
    "no suspicion": (DETECTOR, "seen.silent >= self.timeout", "False"),
    "a long gap counts": (DETECTOR, "min(now - seen.at, self._longest_gap)", "now - seen.at"),
    "a wrong field": ("runtime.iteration:iteration_from", "not follows", "previous is None"),
    "a wrong field on the fast path": (FAST, "(True,) * size", "iteration.holders"),
    "no deletion": (f"{KEEPER}._run", "self._delete_pending()", "pass"),
    "no sweep": (f"{CREW}._begin_epoch", "self._housekeeper.sweep(iteration.number - 1, participants)", "pass"),
    "the fast path after a failed step": (f"{CREW}.advance", "fast is not None and ok", "fast is not None"),
    "no fast path": (f"{CREW}.advance", "fast is not None and ok", "False"),
    "a broken connection is used again": (
        "runtime.driver:Driver._reconnect",
        "self.connection.reconnect(deadline)",
        "self.connection.broken = False",
    ),
    "a vote is lost": (f"{CREW}.vote", "self._vote = checked_vote(ok, holds)", "checked_vote(ok, holds)"),
}


@cache
def troubled() -> Scenario:
    job = Scenario(3).advance(3).fail_step(1).advance().suspect(2).advance(2).fail_step(0).advance()
    return job.crash(1).advance().restart(1).fail_step(2).advance(2).fail_step(0).advance().lose_store().advance(2)


@pytest.fixture
def library():
    with Library("memory") as opened:
        yield opened


def test_the_crew_follows_a_troubled_run_in_silence_and_leaves_the_library_as_it_was(library, caplog):
    caplog.set_level(logging.DEBUG)
    assert library.replay(troubled()) == len(troubled().states) - 1
    assert caplog.records == []
    assert (driver.time, housekeeping.threading) == (time, threading)


@pytest.mark.parametrize("bug", BUGS)
def test_a_bug_in_the_runtime_is_a_counterexample(library, bug, monkeypatch, tmp_path):
    apply(Mutant(bug, (Edit(*BUGS[bug]),)), monkeypatch)
    with pytest.raises(CounterexampleError, match=r"the library (differs from the model|raises an error)"):
        library.replay(troubled(), output=tmp_path)


def test_the_variables_of_a_job_do_not_reach_a_replay(library, monkeypatch, tmp_path):
    monkeypatch.setenv("COXLESS_MIN_RANKS", "3")
    monkeypatch.setenv("COXLESS_HEARTBEAT_TIMEOUT", "60")
    for name in ("COXLESS_TRACE", "COXLESS_EVENTS", "COXLESS_END_FILE", "COXLESS_MEMBER_FILE"):
        monkeypatch.setenv(name, str(tmp_path / name))
    assert library.replay(Scenario(3).advance().crash(0).advance()) > 0
    assert list(tmp_path.iterdir()) == []


@pytest.mark.long
def test_a_crew_so_large_that_only_some_ranks_monitor_follows_too(library):
    assert library.replay(Scenario(34).advance().crash(5).advance(first=2)) > 0


STORES = {
    "HashStore": lambda folder: HashStore(),
    "FileStore": lambda folder: FileStore(str(folder / "store"), -1),
    "TCPStore": lambda folder: TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False),
    "PrefixStore": lambda folder: PrefixStore("mine", HashStore()),
}


@pytest.mark.parametrize("kind", STORES)
def test_a_store_of_the_users_carries_a_replay_and_is_empty_afterwards(kind, tmp_path):
    store, scenario = STORES[kind](tmp_path), Scenario(2).advance(2).crash(1).advance().lose_store().advance()
    with Library(store) as library:
        assert library.replay(scenario, output=tmp_path) == len(scenario.states) - 1
        assert store.get("global_iteration_counter").split()[2] == b"4"
    assert [key for key in store.list_keys() if store.check([key])] == []


def test_a_factory_makes_a_store_for_each_with():
    made = []
    library = Library(lambda: made.append(HashStore()) or made[-1])
    for times in (1, 2):
        with library:
            library.replay(Scenario(2).advance())
            assert len(made) == times and made[-1].check(["global_iteration_counter"])


def test_a_store_with_data_is_refused_and_keeps_it_and_a_prefix_protects_it():
    store = HashStore()
    store.set("precious", "data")
    with pytest.raises(ValueError, match="holds keys already, such as 'precious'"), Library(store):
        pass
    with Library(PrefixStore("replay", store)) as library:
        library.replay(Scenario(2).advance().lose_store().advance())
    assert store.list_keys() == ["precious"]


def test_what_is_no_store_is_refused():
    with pytest.raises(TypeError, match="not 29400"):
        Library(29400)
    with (
        pytest.raises(TypeError, match=r"the factory has to return a torch\.distributed\.Store, not {}"),
        Library(dict),
    ):
        pass
    with pytest.raises(ValueError, match="the store 'HashStore' has no address"):
        Library(HashStore(), address="127.0.0.1:1")
