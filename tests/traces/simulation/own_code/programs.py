"""Code as users write it."""

import os
import pickle
import queue
import random
import select
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta
from multiprocessing.pool import ThreadPool
from time import sleep

import numpy
import torch
from torch.distributed import DistStoreError, PrefixStore, Store, TCPStore

from tests.traces.simulation.own_code import counter

STEPS = 0


def meet(store, name, rank, size, *timeout):
    store.set(f"{name}/{rank}", "1")
    store.wait([f"{name}/{each}" for each in range(size)], *timeout)


# --- sound


def restartable(store, rank, size):
    """It ends, and polls without a sleep."""
    number = store.add("number", 0)
    while number < 4:
        store.set(f"{number}/{rank}", "1")
        while not store.check([f"{number}/{each}" for each in range(size)]):
            pass
        number = int(store.compare_set("number", str(number), str(number + 1)))
        yield number


def gives_up_after_five_seconds(store, rank, size):
    for number in range(100):
        meet(store, number, rank, size, timedelta(seconds=5))
        yield number


def counts_its_sleeps(store, rank, size):
    """It polls for longer than the first patience of a search."""
    for number in range(100):
        store.set(f"{number}/{rank}", "1")
        for _ in range(1500 if number == 1 else 0):
            store.check(["never"])
            sleep(0.01)
        meet(store, number, rank, size, timedelta(hours=1))
        yield number


def polls_in_its_step(store, rank, size):
    """Its step takes 0.7 s, well within the timeout."""
    for number in range(4):
        meet(store, number, rank, size, timedelta(seconds=2))
        yield number
        for _ in range(60 * rank):
            store.check(["stop"])
            sleep(0.01)


def times_its_sleeps(store, rank, size):
    """Rank 1 polls while rank 0 works for 30 s."""
    for number in range(3):
        meet(store, number, rank, size)
        if rank == 0:
            sleep(30)
            store.set(f"done {number}", "1")
        while not store.check([f"done {number}"]):
            before = time.monotonic()
            sleep(0.5)
            assert abs(time.monotonic() - before - 0.5) < 1e-5
        yield number


def catches_everything(store, rank, size):
    def beat(own):
        while True:
            try:
                sleep(1)
                own.set("beat", "1")
            except BaseException:  # noqa: BLE001, S110
                pass

    threading.Thread(target=beat, args=(store.clone(),)).start()
    try:
        yield from restartable(store, rank, size)
    finally:
        store.add(f"ends of {rank}", 1)


class Heartbeat(threading.Thread):
    def __init__(self, store):
        super().__init__(daemon=True)
        self.store, self.stop = store, threading.Event()

    def run(self):
        while not self.stop.wait(0.5):
            self.store.set("beat", pickle.dumps(datetime.now()))


def uses_the_standard_library(store, rank, size):
    global STEPS
    counter.RANKS.append(rank)
    assert counter.RANKS == [rank] == [int(os.environ["RANK"])]
    heartbeat = Heartbeat(store.clone())
    heartbeat.start()
    own, answers, began = threading.local(), queue.Queue(), datetime.now()
    own.mark = 1
    threading.Timer(3, lambda: answers.put(hasattr(own, "mark"))).start()
    assert answers.get(timeout=100) is False and datetime.now() - began >= timedelta(seconds=3)
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(lambda each: sleep(1) or each, range(3))) == [0, 1, 2]
    until = time.time() + 0.2
    while time.time() < until:
        pass
    draws = uuid.uuid4(), random.random(), random.Random().random(), numpy.random.rand(), torch.rand(1), os.getpid()
    for index, draw in enumerate(draws):
        assert store.add(f"draw {index}: {draw}", 1) == 1
    random.seed(0), numpy.random.seed(0), torch.manual_seed(0)
    for number in range(2):
        STEPS += 1
        draws = str((STEPS, random.random(), numpy.random.rand(), torch.rand(1)))
        assert store.compare_set(f"seeded {number}", "", draws).decode() == draws
        meet(store, number, rank, size)
        yield number, range(size)
    heartbeat.stop.set()
    heartbeat.join()


def use_the_whole_store(store):
    """Returns all replies."""
    inner = PrefixStore("b", PrefixStore("a", store))
    inner.set_timeout(timedelta(minutes=2))
    inner.multi_set(["x", "y"], ["1", b"\xff"])
    inner.clone().set("z", "")
    inner.append("x", "2")
    replies = [isinstance(store, Store), store.timeout, inner.get("z"), store.multi_get(["a/b/x", "a/b/y"])]
    replies += [inner.add("x", 1), inner.compare_set("x", "0", "5"), inner.compare_set("new", "1", "2")]
    replies += [inner.delete_key("y"), inner.delete_key("y"), inner.check(["x", "y"]), sorted(inner.list_keys())]
    replies.append(store.num_keys())
    inner.set_timeout(timedelta(milliseconds=20))  # only for a key that never comes
    for wrong in (
        lambda: inner.get("y"),
        lambda: store.set("x", 1),
        lambda: store.wait("x"),
        lambda: store.wait([], 1),
    ):
        try:
            wrong()
        except (DistStoreError, TypeError) as error:
            replies.append(type(error))
    return replies


# --- flawed


def drops_the_slow(store, rank, size):
    """It is sound if no rank is five seconds late."""
    for number in range(100):
        try:
            meet(store, number, rank, size, timedelta(seconds=5))
        except RuntimeError:
            yield number, [rank]
        else:
            yield number, range(size)


def takes_over_after_200_polls(store, rank, size):
    """The follower's `add` races with that of a leader that is ten seconds late."""
    number = 0
    while True:
        meet(store, number, rank, size)
        if rank == 0 and store.add("number", 0) == number:
            store.add("number", 1)
        polls = 0
        while store.add("number", 0) == number:
            if (polls := polls + 1) > 200:
                store.add("number", 1)
            sleep(0.05)
        number = store.add("number", 0)
        yield number


def polls_for_ever(store, rank, size):
    while not store.check(["never"]):
        sleep(0.01)
    yield 1


def starts_from_zero(store, rank, size):
    for number in range(100):
        meet(store, number, rank, size)
        yield number


def adds_twice(store, rank, size):
    for round_ in range(100):
        meet(store, round_, rank, size)
        if rank == 0:
            store.set(f"number {round_}", str(store.add("number", 1 + (round_ == 2))))
        yield int(store.get(f"number {round_}"))


def waits_for_nobody(store, rank, size):
    while True:
        yield store.add(f"{rank}", 1)


def reads_too_early(store, rank, size):
    store.set(f"{rank}", "1")
    assert store.check(["0", "1"]), "a rank is missing"
    yield from starts_from_zero(store, rank, size)


def shares_its_connection(store, rank, size):
    threading.Timer(1, store.set, ("go", "1")).start()
    store.wait(["go"])
    yield 1


# --- not checkable


def raises(store, rank, size):
    yield {}[rank]


def raises_in_a_helper(store, rank, size):
    yield from raises(store, rank, size)


def returns(store, rank, size):
    store.set("a", "1")


def yields_text(store, rank, size):
    yield "one"


def ignores_the_store(store, rank, size):
    yield 1


def remembers(store, rank, size):
    sys.runs_of_remembers = getattr(sys, "runs_of_remembers", 0) + 1
    store.set("a", str(sys.runs_of_remembers))
    yield 1


def connects(store, rank, size):
    yield TCPStore(store.host, store.port)


def spins(store, rank, size):
    while rank < size:
        pass
    yield 1


def reads_a_pipe(store, rank, size):
    ends = os.pipe()
    try:
        yield os.read(ends[0], 1)
    finally:
        os.close(ends[0]), os.close(ends[1])


def makes_a_pool(store, rank, size):
    yield ThreadPool(2)


def selects(store, rank, size):
    yield select.select([0], [], [])


def remembers_within_a_long_value(store, rank, size):
    sys.long_runs = getattr(sys, "long_runs", 0) + 1
    store.set("a", f"{'x' * 200}<{sys.long_runs}>{'y' * 200}")
    yield 1


class Wrapper(Store):
    def __init__(self, store):
        super().__init__()
        self.store = store


def prefixes_a_wrapper(store, rank, size):
    yield PrefixStore("p", Wrapper(store))
