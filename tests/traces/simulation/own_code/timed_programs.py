"""Code that uses clocks, timeouts and files. In the flawed programs, time is not what goes wrong."""

import atexit
import os
import queue
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from itertools import count
from pathlib import Path

import torch
from torch.distributed import DistStoreError, PrefixStore

import coxless


def keys(name, size):
    return [f"{name}/{each}" for each in range(size)]


def meet(store, name, rank, size, seconds=300.0):
    store.set(f"{name}/{rank}", "1")
    store.wait(keys(name, size), timedelta(seconds=seconds))


def without_a_barrier(step):
    for number in count():
        step()
        yield number


# --- flawed


def logs_the_time(store, rank, size):
    return without_a_barrier(lambda: (time.sleep(1), store.set(f"seen/{rank}", str(time.time()))))


def steps_by_an_event(store, rank, size):
    return without_a_barrier(lambda: (threading.Event().wait(1), store.add("steps", 1)))


def steps_by_the_clock(store, rank, size):
    def step():
        until = time.time() + 1
        while time.time() < until:
            time.sleep(0.05)
        store.add("steps", 1)

    return without_a_barrier(step)


def polls_for_a_stop(store, rank, size):
    return without_a_barrier(lambda: [store.check(["stop"]) or time.sleep(0.1) for _ in range(8)])


def polls_for_a_stop_by_the_clock(store, rank, size):
    def step():
        until = time.time() + 1
        while time.time() < until and not store.check(["stop"]):
            time.sleep(0.1)

    return without_a_barrier(step)


def steps_in_a_pool(store, rank, size):
    with ThreadPoolExecutor(1) as pool:
        yield from without_a_barrier(lambda: (list(pool.map(time.sleep, [0.25] * 4)), store.add("steps", 1)))


def reuses_its_keys_beside_a_heartbeat(store, rank, size):
    def beat(own):
        while not threading.Event().wait(0.3):
            own.set(f"beat/{rank}", str(time.time()))

    threading.Thread(target=beat, args=(store.clone(),), daemon=True).start()
    return without_a_barrier(lambda: (time.sleep(1), meet(store, "here", rank, size, 5)))


def joins_once(store, rank, size):
    with coxless.join(store, rank=rank, world_size=size) as crew:
        next(iter(crew.iterations()))
        yield from without_a_barrier(lambda: (time.sleep(1), store.add("steps", 1)))


def loses_an_arrival(store, rank, size):
    """Its timeout is shorter than the delay that the race takes."""
    for number in count():
        time.sleep(10)
        if store.add("arrived", 1) == size:
            store.set(f"open/{number}", "")
            store.set("arrived", "0")
        store.wait([f"open/{number}"], timedelta(seconds=5))
        yield number


def returns_from_a_deadlock(store, rank, size):
    try:
        yield from loses_an_arrival(store, rank, size)
    except DistStoreError:
        return


def polls_in_a_deadlock(store, rank, size):
    for number in count():
        time.sleep(2)
        if store.add("arrived", 1) == size:
            store.set(f"open/{number}", "")
            store.set("arrived", "0")
        deadline = time.monotonic() + 1
        while not store.check([f"open/{number}"]):
            if time.monotonic() > deadline:
                raise RuntimeError("the others have not come")
            time.sleep(0.1)
        yield number


def deadlocks_after_a_timeout(store, rank, size):
    """A rank that has waited too long moves to a second barrier, of which the late one knows nothing."""
    for number in count():
        store.set(f"{number}/{rank}", "1")
        try:
            store.wait(keys(number, size), timedelta(seconds=5))
        except DistStoreError:
            meet(store, f"again {number}", rank, size, 8)
        yield number
        time.sleep(1)


def resumes_by_comparing_bytes(store, rank, size):
    number = int(max((each.partition("/")[0] for each in store.list_keys() if each.endswith(f"/{rank}")), default=0))
    while True:
        meet(store, number, rank, size)
        yield number
        number += 1


def saves_too_seldom(store, rank, size):
    file = Path(f"checkpoint{rank}")
    for number in count(int(file.read_text()) if file.exists() else 0):
        meet(store, number, rank, size)
        yield number
        if number % 3 == 0:
            file.write_text(str(number))


def takes_a_lost_store_for_a_timeout(store, rank, size):
    for number in range(5):
        while True:
            try:
                meet(store, number, rank, size)
                break
            except RuntimeError:
                time.sleep(5)
        yield number


# --- flawed, but only once a timeout expires


def retried(attempt, participants=None):
    for number in count():
        while True:
            try:
                attempt(f"{number}")
                break
            except DistStoreError:
                pass
        yield (number, participants(f"{number}")) if participants else number
        time.sleep(0.1)


def meet_by_counting(store, name, rank, size):
    store.append(f"{name}/arrived", f"{rank}")
    if len(store.get(f"{name}/arrived")) >= size:
        store.set(f"{name}/open", "")
    store.wait([f"{name}/open"], timedelta(seconds=10))


def counts_a_retry(store, rank, size):
    return retried(lambda name: meet_by_counting(store, name, rank, size))


def counts_a_retry_and_lists_all(store, rank, size):
    return retried(lambda name: meet_by_counting(store, name, rank, size), lambda _: range(size))


def lists_a_retry(store, rank, size):
    def listed(name):
        return store.get(f"{name}/arrived").decode()[:size]

    return retried(lambda name: meet_by_counting(store, name, rank, size), listed)


def retries_the_barrier_of_the_store(store, rank, size):
    """Two of its timeouts outlast each delay."""
    return retried(lambda name: store.barrier(name, size, timedelta(seconds=35)))


# --- sound, unless a timeout expires


def drops_by_a_deadline(store, rank, size):
    for number in count():
        time.sleep(10)
        store.set(f"{number}/{rank}", "1")
        deadline = time.monotonic() + 3
        while not store.check(keys(number, size)) and time.monotonic() < deadline:
            time.sleep(0.2)
        yield number


def drops_by_counting(store, rank, size):
    for number in count():
        time.sleep(4)
        store.set(f"{number}/{rank}", "1")
        for _ in range(20):
            if store.check(keys(number, size)):
                break
            time.sleep(0.1)
        yield number


def drops_after_three_tries(store, rank, size):
    for number in count():
        time.sleep(1)
        for _ in range(3):
            try:
                meet(store, number, rank, size, 2)
                break
            except DistStoreError:
                time.sleep(0.5)
        yield number


def drops_by_missed_beats(store, rank, size):
    dead = set()

    def watch(own):
        beats, missed = {}, dict.fromkeys(range(size), 0)
        while True:
            own.add(f"beat/{rank}", 1)
            for each in range(size):
                before, beats[each] = beats.get(each), own.add(f"beat/{each}", 0)
                missed[each] = missed[each] + 1 if before == beats[each] else 0
                dead.add(each) if missed[each] > 4 else dead.discard(each)
            time.sleep(1)

    threading.Thread(target=watch, args=(store.clone(),), daemon=True).start()
    for number in count():
        time.sleep(7)
        store.set(f"{number}/{rank}", "1")
        while not store.check([f"{number}/{each}" for each in range(size) if each not in dead]):
            time.sleep(0.25)
        yield number


def waits_for_a_future(store, rank, size):
    with ThreadPoolExecutor(1) as pool:
        for number in count():
            time.sleep(3)
            store.set(f"{number}/{rank}", "1")
            pool.submit(store.clone().wait, keys(number, size)).result(timeout=2)
            yield number


def backs_off(store, rank, size):
    for number in count():
        time.sleep(3 + rank)
        store.set(f"{number}/{rank}", "1")
        if not any(store.check(keys(number, size)) or time.sleep(0.02 * 2**each) for each in range(size + 8)):
            raise RuntimeError("the others have not come")
        yield number


def polls_in_the_background(store, rank, size):
    def poll(own):
        for number in count():
            while not own.check(keys(number, size)):
                time.sleep(0.25)
            complete.put(number)

    complete = queue.Queue()
    threading.Thread(target=poll, args=(store.clone(),), daemon=True).start()
    for number in count():
        time.sleep(6)
        store.set(f"{number}/{rank}", "1")
        yield complete.get(timeout=3)


def has_a_watchdog(store, rank, size):
    for number in count():
        watchdog = threading.Timer(8, os._exit, (1,))
        watchdog.start()
        time.sleep(2)
        meet(store, number, rank, size)
        watchdog.cancel()
        yield number


def exits_on_a_timeout(store, rank, size):
    for number in range(8):
        time.sleep(10)
        try:
            meet(store, number, rank, size, 5)
        except DistStoreError:
            sys.exit(0)
        yield number


# --- sound


def retries_with_its_own_key(store, rank, size):
    return retried(lambda name: meet(store, name, rank, size, 10))


def retries_one_iteration_behind(store, rank, size):
    """A rank may enter an iteration before the others have arrived, but not the next one."""

    def attempt(name):
        store.wait(keys(int(name) - 1, size) if int(name) else [], timedelta(seconds=10))
        store.set(f"{name}/{rank}", "1")

    return retried(attempt)


def saves_a_checkpoint(store, rank, size):
    Path("checkpoints").mkdir(exist_ok=True)
    file = f"checkpoints/{rank}.pt"
    for number in count(torch.load(file) if os.path.exists(file) else int(Path("first").read_text())):
        meet(store, number, rank, size)
        torch.save(number, f"{file}.new")
        os.replace(f"{file}.new", file)
        yield number


def stops_after_a_time(store, rank, size):
    began = time.time()
    for number in count():
        store.barrier(f"{number}", size)
        if store.compare_set(f"stop/{number}", "", str(time.time() - began > 6)) == b"True":
            return
        yield number
        time.sleep(1)


def waits_at_exit(store, rank, size):
    prefixed = PrefixStore("job", store)
    if rank == 0:
        atexit.register(store.wait, keys("left", size)[1:])
    for number in range(4):
        prefixed.barrier(f"{number}", size)
        yield number
    store.set(f"left/{rank}", "")
