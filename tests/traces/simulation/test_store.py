"""The simulated TCPStore does what the real one does: the same commands get the same replies from both."""

from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from typing import Any

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from torch.distributed import DistNetworkError, DistStoreError

from coxless.stores.connect import connect
from coxless.stores.server import StoreServer
from coxless_traces.simulation.machine.scheduler import Scheduler
from coxless_traces.simulation.network.links import Network
from coxless_traces.simulation.network.tcp_store import Server, SimulatedStore
from tests.fuzz.reach import reached, reaches

Command = tuple[str, tuple[Any, ...]]
SHORT, LONG = timedelta(milliseconds=1), timedelta(seconds=30)

KEYS = st.sampled_from(["a", "b"])
VALUES = st.sampled_from(["", "x", "12", "-3", "12abc"])
PROMPT = st.one_of(
    st.tuples(st.just("set"), st.tuples(KEYS, VALUES)),
    st.tuples(st.just("append"), st.tuples(KEYS, VALUES)),
    st.tuples(st.just("compare_set"), st.tuples(KEYS, VALUES, VALUES)),
    st.tuples(st.just("check"), st.tuples(st.lists(KEYS, min_size=1, max_size=2))),
    st.tuples(st.just("delete_key"), st.tuples(KEYS)),
    st.tuples(st.just("add"), st.tuples(st.just("n"), st.integers(-2, 2))),
)
"""The commands that never wait."""
COMMANDS = st.one_of(
    PROMPT,
    st.tuples(st.just("wait"), st.tuples(st.lists(KEYS, min_size=1, max_size=2), st.just(SHORT))),
    st.tuples(st.just("barrier"), st.tuples(st.just("c"), st.integers(1, 3), st.just(SHORT))),
)
SWAPS = [("compare_set", ("a", old, new)) for old, new in (("x", "12"), ("", "x"), ("", "12"), ("x", ""), ("", "-3"))]
"""Each case of compare_set, and an empty value. A random one seldom wins."""
CASES = [
    *(f"{name} of {what} value" for name in ("set", "append", "add", "compare_set") for what in ("a", "no")),
    *(f"compare_set of {what} value: lost" for what in ("a", "no")),
    *(f"{name}: {reply}" for name in ("check", "delete_key") for reply in (True, False)),
]


def replies(store: Any, commands: Sequence[Command]) -> list[object]:
    """What a client is told, and in the end what each key holds."""
    told: list[object] = []
    looks = [("compare_set", (key, "?", "?")) for key in "abcn"]
    for name, arguments in [*commands, *looks]:
        try:
            told.append(getattr(store, name)(*arguments))
        except DistStoreError:
            told.append("timeout")
    return told


def outcomes(commands: Sequence[Command], told: Sequence[object]) -> Iterator[str]:
    """Which case of each command a history has met."""
    there: set[str] = set()
    for (name, arguments), reply in zip(commands, told, strict=False):
        if name in ("check", "delete_key", "wait", "barrier"):
            yield f"{name}: {reply}"
        elif name in ("set", "append", "add", "compare_set"):
            key, *values = arguments
            case = f"{name} of {'a' if key in there else 'no'} value"
            if name == "compare_set":
                if values[0] == values[1] and (key in there or values[0]):
                    continue  # the reply does not tell whether it has won
                if reply != values[1].encode():
                    yield f"{case}: lost"
                    continue
            yield case
            there.add(key)
        if name == "delete_key":
            there.discard(arguments[0])


def alone[T](program: Callable[[Scheduler, Server, Network], T]) -> T:
    """Run a program as the main thread of a simulated process."""
    scheduler = Scheduler(1)
    server, network = Server(), Network(scheduler)
    results: list[T] = []
    process = scheduler.process("client", lambda: results.append(program(scheduler, server, network)), {})
    scheduler.run(3600.0)
    assert process.code == 0, process.error
    return results[0]


@pytest.mark.slow
@reaches(*CASES, "wait: None", "wait: timeout", "barrier: None", "barrier: timeout")
@given(commands=st.lists(COMMANDS, min_size=12, max_size=24))
@example(commands=SWAPS)
@settings(max_examples=40, deadline=None, derandomize=True, suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_a_client_gets_the_same_replies(server: StoreServer, commands: list[Command]) -> None:
    real = connect(server.address)
    for key in "abcn":
        real.delete_key(key)
    simulated = alone(lambda _, server, network: replies(SimulatedStore(server, network), commands))
    # The timeout of a real wait includes its round trip, which takes more than a millisecond on a busy machine.
    patient = [
        (name, (*arguments[:-1], LONG) if arguments[-1] is SHORT and reply != "timeout" else arguments)
        for (name, arguments), reply in zip(commands, simulated, strict=False)
    ]
    assert simulated == replies(real, patient)
    reached(*outcomes(commands, simulated))


@pytest.mark.parametrize(
    ("command", "wakes"),
    [
        (("set", ("k", "1")), True),
        (("append", ("k", "1")), True),
        (("add", ("k", 1)), True),
        (("compare_set", ("k", "", "1")), True),
        (
            ("compare_set", ("k", "old", "new")),
            True,
        ),  # it creates nothing, and the waiter is told that the key is there
        (("delete_key", ("k",)), False),
        (("check", (["k"],)), False),
    ],
    ids=lambda value: value[0] if isinstance(value, tuple) else None,
)
def test_what_wakes_a_waiter(command: Command, wakes: bool) -> None:
    name, arguments = command

    def woken(waiter: Any) -> bool:
        try:
            waiter.wait(["k"], timedelta(seconds=60))
        except DistStoreError:
            return False
        return True

    def simulated(scheduler: Scheduler, server: Server, network: Network) -> bool:
        waiter, other = SimulatedStore(server, network), SimulatedStore(server, network)
        assert scheduler.current is not None
        scheduler.start(
            scheduler.current.process, lambda: scheduler.block(1.0) or getattr(other, name)(*arguments), "other"
        )
        return woken(waiter)

    assert alone(simulated) == wakes


def test_a_dead_server_is_noticed_by_commands_that_have_a_reply() -> None:
    def program(_: Scheduler, server: Server, network: Network) -> None:
        store = SimulatedStore(server, network)
        server.kill()
        with pytest.raises(DistNetworkError):
            store.check(["k"])
        with pytest.raises(ConnectionRefusedError):
            SimulatedStore(server, network)
        server.restart()
        assert not SimulatedStore(server, network).check(["k"])

    alone(program)


def test_a_stopped_server_answers_when_it_continues() -> None:
    def program(scheduler: Scheduler, server: Server, network: Network) -> float:
        store = SimulatedStore(server, network)
        server.stop()
        scheduler.call_at(100.0, server.resume)
        assert store.add("n", 1) == 1
        return scheduler.now

    assert alone(program) > 100.0
