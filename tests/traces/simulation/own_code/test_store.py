"""The store of `check_code` and a real TCPStore get the same calls, and have to agree on all that a caller sees."""

import math
import random
import sys
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor, wait
from datetime import timedelta
from functools import partial

import numpy
import pytest
from hypothesis import Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test
from torch.distributed import DistNetworkError, DistStoreError, PrefixStore, TCPStore

from coxless_traces.simulation.network import tcp_store
from coxless_traces.simulation.own_code import arguments, store
from coxless_traces.simulation.own_code.job import USUAL, Job
from coxless_traces.simulation.own_code.program import Program
from coxless_traces.simulation.own_code.replay import first_difference
from coxless_traces.simulation.own_code.run import Run
from tests.fuzz.reach import reached, reaches

pytestmark = pytest.mark.slow
SHORT, LONG = 0.002, 20.0
PREFIXES = [(), ("p",), ("pa",), ("p", "q")]

KEYS = ["a", "b", b"a", bytearray(b"b"), "", "é", b"\xff", "p/a", "p", "b/num_members"]
VALUES = ["", "x", "1", b"1", bytearray(b"x"), " +12abc", b"\xff\0", str(2**63 - 1), "9" * 30]
INTEGERS = [1, 2, 0, -1, True, numpy.int64(2), numpy.float32(1.5), 2**63 - 1]
LISTS = [list, tuple, deque, lambda each: (one for one in each), partial(map, lambda one: one)]
LISTS += [lambda each: dict(enumerate(each)).values()]
NO_LISTS = [iter, partial(filter, None), lambda each: dict(enumerate(each)), lambda _: "ab", lambda _: None]
DURATIONS = [float, lambda seconds: timedelta(seconds=seconds), lambda seconds: numpy.float64(seconds + 1e-4)]
PARAMETERS = {
    "set": ("key", "value"),
    "append": ("key", "value"),
    "add": ("key", "amount"),
    "compare_set": ("key", "expected", "desired"),
    "delete_key": ("key",),
    "get": ("key",),
    "check": ("keys",),
    "multi_get": ("keys",),
    "multi_set": ("keys", "values"),
    "wait": ("keys", "timeout"),
    "barrier": ("key", "world_size", "timeout"),
    "num_keys": (),
    "list_keys": (),
    "has_extended_api": (),
}


def spelled(chance, parameter, is_wrong):
    """Returns a function from a timeout (s) to the argument: a generator can be used only once."""
    if parameter == "timeout":
        return chance.choice([math.ceil, lambda _: None, str] if is_wrong else DURATIONS)
    if parameter in ("keys", "values"):
        kind = chance.choice(NO_LISTS if is_wrong else LISTS)
        items = chance.choices(KEYS[:5] if parameter == "keys" else VALUES, k=chance.choice([0, 1, 2, 2, 2]))
        return lambda _: kind(items)
    right, wrong = (VALUES, [1, None, memoryview(b"1"), "\ud800"])
    if parameter == "key":
        right = KEYS[:2] * 4 + KEYS
    elif parameter in ("amount", "world_size"):
        right, wrong = INTEGERS, [1.0, "1", None, 2**63]
    value = chance.choice(wrong if is_wrong else right)
    return lambda _: value


def under(prefixes, client):
    for each in prefixes:
        client = PrefixStore(each, client)
    return client


def outcome(call, client):
    """What a caller sees. A write has no reply, so a call that has one follows."""
    try:
        try:
            result = call(client)
        except DistStoreError as error:
            result = DistStoreError, str(error).partition("\n")[0]
        except (TypeError, IndexError, UnicodeDecodeError) as error:
            result = type(error), ""
        client.num_keys()
    except DistNetworkError:
        return DistNetworkError, ""
    return result


class BothStores(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.server = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        self.real, self.threads = self.server.clone(), ThreadPoolExecutor(1)
        job = Job(Program(self.serve), ranks=1, restarts=0, iterations=1)
        self.run = Run(job, (), store.Client, 1, math.inf, None, USUAL)
        self.run._start(self.run.ranks[0])
        self.run.computer.run(1.0)

    def serve(self, client, rank, size):
        self.simulated = client
        self.run.computer.park()

    def teardown(self):
        try:
            if not sys.exception():
                assert first_difference(self.run.trace(), TCPStore("127.0.0.1", 0, is_master=True)) is None
        finally:
            self.run.computer.close()
            del self.server  # which ends a real call that still waits
            self.threads.shutdown(wait=False)

    def simulate(self, function):
        """Call the function in a simulated thread, and let an hour pass."""
        computer, result = self.run.computer, Future()
        computer.start(self.run.ranks[0].process, lambda: result.set_result(function()), "caller")
        computer.run(computer.now + 3600)
        return result

    def compare(self, prefixes, call):
        def timed(seconds, client):
            client.set_timeout(seconds)
            return call(under(prefixes, client), seconds)

        simulated = self.simulate(lambda: outcome(partial(timed, SHORT), self.simulated)).result(0)
        kind = simulated[0] if isinstance(simulated, tuple) else None
        # A real timeout includes the round trip, which may be long on a busy machine.
        real = outcome(partial(timed, SHORT if kind in (DistStoreError, UnicodeDecodeError) else LONG), self.real)
        assert (simulated, type(simulated)) == (real, type(real))
        if kind is DistNetworkError:
            self.real, self.simulated = self.real.clone(), self.simulate(self.simulated.clone).result(0)
        return kind.__name__ if kind else "result"

    @initialize(number=st.integers())
    def begin(self, number):
        self.call_each_method(number, rounds=5)

    @rule(number=st.integers())
    def call_each_method(self, number, rounds=2):
        chance = random.Random(f"{number} {len(self.run.events)}")  # Hypothesis alone repeats the simplest spelling
        for name in chance.sample([*PARAMETERS] * rounds, len(PARAMETERS) * rounds):
            self.call(chance, name, chance.choice([(), (), *PREFIXES]))

    def call(self, chance, name, prefixes):
        names = PARAMETERS[name]
        if "timeout" in names and not (prefixes and name == "barrier") and chance.random() < 0.3:
            names = names[:-1]  # under a prefix, a barrier would then wait for five minutes
        wrong = chance.choice(names) if names and chance.random() < 0.2 else ""
        makers = {
            each: spelled(chance, each, each == wrong != "timeout" or (each == wrong and name == "wait"))
            for each in names
        }
        positional = chance.randrange(len(names)) if names and chance.random() < 0.15 else len(names)

        def call(client, seconds):
            values = [(each, make(seconds)) for each, make in makers.items()]
            result = getattr(client, name)(*(value for _, value in values[:positional]), **dict(values[positional:]))
            return sorted(result) if name == "list_keys" else result

        kind = self.compare(prefixes, call)
        reached(
            f"{name}: {kind}", positional < len(names) and f"keyword: {kind}", prefixes and f"prefixed {name}: {kind}"
        )

    @rule(prefixes=st.sampled_from(PREFIXES), beyond=st.booleans())
    def send_as_much_as_fits_or_more(self, prefixes, beyond):
        key = "k" * (8191 + beyond - len("".join(f"{each}/" for each in prefixes)))
        calls = {
            "key": lambda client, _: client.multi_set(["a", key], ["1", "2"]),
            "value": lambda client, _: (client.set("large", bytes(8 * 2**20 + beyond)), client.delete_key("large"))[1],
            "keys": lambda client, _: client.check(["a"] * (2**17 + 1 if beyond else 2**10)),
        }
        reached(*(f"large {what}: {self.compare(prefixes, call)}" for what, call in calls.items()))

    @rule(
        prefixes=st.sampled_from(PREFIXES),
        name=st.sampled_from(["get", "wait", "barrier"]),
        spell=st.sampled_from(DURATIONS),
    )
    def wait_with_a_negative_timeout(self, prefixes, name, spell):
        key = f"new {len(self.run.events)}"

        def blocked(client):
            client = under(prefixes, client).clone()
            client.set_timeout(spell(-1.0))
            given = {"get": [key], "wait": [[key], spell(-1.0)], "barrier": [key, 2, spell(-1.0)]}
            return [getattr(client, name)(*given[name]), client.timeout, isinstance(client, PrefixStore)]

        def release(client, _):
            return client.barrier(key, 2, LONG) if name == "barrier" else client.set(key, "1")

        simulated = self.simulate(partial(outcome, blocked, self.simulated))
        real = self.threads.submit(outcome, blocked, self.real)
        wait([real], timeout=0.01)
        assert (simulated.done(), real.done()) == (False, False)
        self.compare(prefixes, release)
        assert simulated.result(0) == real.result(LONG)
        reached(f"blocked {name}")

    @invariant()
    def both_hold_the_same(self):
        held = {key.encode(errors="surrogateescape"): value for key, value in self.run.server.data.items()}
        self.real.set_timeout(LONG)
        assert self.real.num_keys() == len(held) and self.real.check(list(held))
        assert dict(zip(held, self.real.multi_get(list(held)), strict=True)) == held


def compare_the_stores(examples):
    profile = settings(
        max_examples=examples, stateful_step_count=7, deadline=None, database=None, phases=[Phase.generate]
    )
    with store.prefixes_in_python():
        run_state_machine_as_test(seed(1)(BothStores), settings=profile)


@pytest.mark.parametrize("examples", [25, pytest.param(75, marks=pytest.mark.long)])
def test_both_stores_give_the_same_results_errors_and_keys_and_block_alike(examples):
    with reaches(
        *(f"{name}: result" for name in PARAMETERS),
        *(f"{name}: TypeError" for name, parameters in PARAMETERS.items() if parameters),
        *(
            f"{name}: DistStoreError"
            for name in ("get", "multi_get", "multi_set", "wait", "barrier", "prefixed barrier")
        ),
        *(f"blocked {name}" for name in ("get", "wait", "barrier")),
        *(f"large {what}: {kind}" for what in ("key", "value", "keys") for kind in ("result", "DistNetworkError")),
        *("keyword: TypeError", "keyword: result", "prefixed barrier: result", "add: DistNetworkError"),
    ):
        compare_the_stores(examples)


@pytest.mark.parametrize(
    ("owner", "name", "wrong"),
    [
        (store, "LARGEST_VALUE", math.inf),
        (store, "as_timeout", lambda value: abs(arguments.as_timeout(value))),
        (store, "as_list", lambda values, convert: [convert(each) for each in values]),
        (store.Client, "get", lambda self, key, real=store.Client.get: real(self, key)),
        (tcp_store, "_wrapped", int),
    ],
    ids=["no limit", "a negative timeout expires", "any iterable", "a keyword", "no overflow"],
)
def test_the_comparison_fails_for_a_store_that_differs(owner, name, wrong, monkeypatch):
    monkeypatch.setattr(owner, name, wrong)
    with pytest.raises((AssertionError, ExceptionGroup)):
        compare_the_stores(25)
