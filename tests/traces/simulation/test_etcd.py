"""The simulated etcd does what a real one does: the library's client gets the same from both."""

from collections.abc import Callable
from contextlib import closing

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from coxless.stores.etcd.store import EtcdStore
from coxless_traces.simulation.machine.scheduler import Scheduler
from coxless_traces.simulation.machine.standins import simulated
from coxless_traces.simulation.network.etcd import ADDRESS, Etcd
from coxless_traces.simulation.network.links import Network
from tests.conftest import NewRun
from tests.fuzz.reach import reached, reaches
from tests.traces.simulation.apart import apart
from tests.traces.simulation.test_store import CASES, PROMPT, SWAPS, Command, outcomes, replies

pytestmark = pytest.mark.slow


def alone[T](program: Callable[[EtcdStore, Etcd, Scheduler], T]) -> T:
    scheduler, results = Scheduler(1), list[T]()
    server = Etcd(Network(scheduler))
    with simulated(scheduler, server.standins()):
        process = scheduler.process(
            "client", lambda: results.append(program(EtcdStore(ADDRESS), server, scheduler)), {}
        )
        scheduler.run(3600.0)
        scheduler.close()
    assert process.code == 0, process.error
    return results[0]


def simulated_replies(histories: list[list[Command]]) -> list[list[object]]:
    def of(commands: list[Command]) -> list[object]:
        return alone(lambda store, *_: replies(store, commands))

    return list(map(of, histories))


@pytest.mark.long
@reaches(*CASES)
def test_a_client_gets_the_same_replies(new_run: NewRun) -> None:
    histories, real = [], []

    @given(commands=st.lists(PROMPT, min_size=15, max_size=30))
    @example(commands=SWAPS)
    @settings(max_examples=25, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
    def ask(commands: list[Command]) -> None:
        commands = [*commands, ("barrier", ("c", 1)), ("barrier", ("c", 2)), ("wait", (["c"],)), ("list_keys", ())]
        with closing(EtcdStore(new_run())) as store:
            real.append(replies(store, commands))
        histories.append(commands)
        reached(*outcomes(commands, real[-1]))

    ask()
    assert apart(simulated_replies, histories) == real


def counted_through_faults() -> list[tuple[int, bytes]]:
    def count(store: EtcdStore, server: Etcd, scheduler: Scheduler) -> tuple[int, bytes]:
        server.fall_behind(scheduler.now + 5)
        server.lose_leader(scheduler.now + 1)
        return store.add("n", 1), store.get("n")

    return alone(lambda *world: [count(*world) for _ in range(20)])


@pytest.mark.long
def test_a_write_counts_once_without_a_leader_and_a_stale_member_is_passed_over() -> None:
    assert apart(counted_through_faults) == [(number, b"%d" % number) for number in range(1, 21)]
