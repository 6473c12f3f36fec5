"""How long the hosts wait: for one that comes back, and for a rank that hangs."""

import math
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta

import pytest
from torch.distributed import HashStore

import coxless
from coxless import CrewEndedError, hosts
from coxless.hosts import joining
from coxless.runtime.abandoned_ranks import mark_abandoned
from coxless.runtime.crew import driver_of
from coxless.runtime.launchers import JOB_RUN_ID
from coxless.runtime.run_identity import prefix_of
from coxless.stores.connection import Connection
from tests.impl.hosts.test_crew import advance, host_of

LONG = timedelta(minutes=5)


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


@pytest.fixture
def after_a_loss(stack):
    """The job's store, and the ranks of host 0, which have gone on without host 1."""
    store = HashStore()
    crews = [stack.enter_context(crew) for host in range(2) for crew in host_of(store, host, 2)]
    advance(crews)
    for crew in crews[2:]:
        crew.leave()
    assert advance(crews[:2])[0].world_size == 2
    return store, crews[:2]


@pytest.mark.slow
def test_each_rank_waits_until_the_missing_host_is_back(stack, after_a_loss):
    store, crews = after_a_loss
    assert [crew.await_return({2, 3}, timedelta(0)) for crew in crews] == [{2, 3}] * 2
    with ThreadPoolExecutor(4) as pool:
        waits = [pool.submit(crew.await_return, {2, 3}, LONG) for crew in crews]
        back = [pool.submit(stack.enter_context(crew).advance) for crew in host_of(store, 1, 2)]
        assert [each.result() for each in waits] == [frozenset()] * 2
        assert {each.world_size for each in (*advance(crews), *(each.result() for each in back))} == {4}


def test_nobody_waits_for_a_host_that_has_ended_for_good(after_a_loss):
    store, crews = after_a_loss
    mark_abandoned(Connection(store), prefix_of("job"), 1)
    assert [crew.await_return({2, 3}, LONG) for crew in crews] == [{2, 3}] * 2


def test_a_rank_whose_own_host_breaks_stops_waiting_and_gives_up_on_nobody(after_a_loss):
    _, crews = after_a_loss
    crews[1].leave()
    assert crews[0].await_return({2, 3}, LONG) == frozenset()


@pytest.mark.slow
def test_a_host_ends_at_once_when_its_supervisor_gives_up_a_rank(after_a_loss):
    _, (first, second) = after_a_loss
    second.leave()
    mark_abandoned(Connection(first.local.store), prefix_of(first.local.run_id), 1)
    with pytest.raises(CrewEndedError, match=r"lacks its ranks \[1\].*will not all be started again"):
        first.advance()


def test_a_flat_crew_is_refused_under_a_launcher_of_replicas(monkeypatch):
    monkeypatch.setenv("COXLESS_JOB_STORE", "127.0.0.1:1")
    with pytest.raises(ValueError, match="leave out --sharded"):
        coxless.join_from_env()


def test_a_host_names_the_variable_that_it_lacks(monkeypatch):
    monkeypatch.delenv("COXLESS_JOB_STORE", raising=False)
    with pytest.raises(ValueError, match=r"COXLESS_JOB_STORE is not set.*--sharded"):
        hosts.join_from_env()


@pytest.fixture
def launched(monkeypatch):
    """The environment of rank 3 of host 1, and a `join` that returns its arguments."""
    job = {"COXLESS_JOB_STORE": "127.0.0.1:1", JOB_RUN_ID: "job", "GROUP_RANK": "1", "GROUP_WORLD_SIZE": "2"}
    for name, value in (job | {"LOCAL_RANK": "3", "LOCAL_WORLD_SIZE": "16"}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(joining, "join", lambda store, **given: {"store": store, **given})


def test_a_host_takes_its_place_from_the_launchers_variables(launched):
    place = {"host": 1, "hosts": 2, "local_rank": 3, "local_world_size": 16}
    assert hosts.join_from_env(timeout=LONG) == {"store": "127.0.0.1:1", "run_id": "job", "timeout": LONG, **place}


@pytest.mark.parametrize("text", ["-1", "one", "\N{ARABIC-INDIC DIGIT ONE}", "1" * 10])
def test_a_host_names_the_variable_that_is_no_number(launched, monkeypatch, text):
    monkeypatch.setenv("GROUP_RANK", text)
    with pytest.raises(ValueError, match=r"GROUP_RANK.*a whole number"):
        hosts.join_from_env()


@pytest.mark.parametrize(
    ("given", "warned", "evicted"),
    [(timedelta(seconds=10), 5, 10), (timedelta(hours=1), 30, 150), (None, 30, math.inf)],
    ids=["a warning at half time", "within the timeout of advance", "never"],
)
def test_a_hung_rank_or_host_is_warned_of_before_it_is_evicted(stack, given, warned, evicted):
    (crew,) = map(stack.enter_context, host_of(HashStore(), 0, 1, hosts=1, timeout=LONG))
    crew.evict_after(given)
    crew.advance()
    policies = [driver_of(each).peers.evictions.policy for each in (crew.local, crew._membership.crew)]
    assert [(each.warn_after, each.hung_after) for each in policies] == [(warned, evicted)] * 2


def test_a_limit_on_hangs_that_is_turned_off_no_longer_holds_for_the_launcher(stack):
    (crew,) = map(stack.enter_context, host_of(HashStore(), 0, 1, hosts=1, timeout=LONG))
    published = []
    for given in (timedelta(seconds=10), None):
        crew.evict_after(given)
        published.append(crew.local._housekeeper.loop_timeout)
    assert published == [10, 0]
