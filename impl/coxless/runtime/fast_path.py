"""The fast path: an optimized move to the next iteration, for when no rank fails, joins or leaves.

Where several ranks share a core, every Python instruction here counts, since it runs with a cold cache. So this is one
function that calls little but the store. What does not change during an epoch lies ready in its closure.
"""

import math
import time
from collections.abc import Callable

from torch.distributed import DistNetworkError

from coxless.errors import CorruptStoreError
from coxless.protocol import keys
from coxless.protocol.values import Record, corrupt
from coxless.runtime.driver import Advance, Driver, FastCalls
from coxless.runtime.housekeeping import Housekeeper
from coxless.runtime.iteration import Iteration
from coxless.runtime.recording import now

FastPath = Callable[[Iteration | None, float], Iteration | None]
"""Takes the present iteration and the time on time.monotonic(). Returns the next iteration, or None: then the driver
has to continue."""

_BARRIER = keys.count(0).removesuffix("0:count")


def fast_path(
    driver: Driver, housekeeper: Housekeeper, iteration: Iteration, *, timeout: float = math.inf, watched: bool = False
) -> FastPath:
    """Return an optimized function that agrees on each next iteration, as long as no rank fails, joins or leaves.

    The function is a shortcut for the full protocol when this rank's step worked: one barrier and one compare-and-swap.
    It returns the next iteration, or None after any fault or unusual reply. `driver` then continues with the full
    protocol from that point. tests/impl/runtime/test_fast_path.py checks that both behave alike.

    The function caches the membership list, so it is invalid once the full protocol has run. Build the next one right
    then, not while the others wait at the next barrier: when a thousand ranks share two cores, building it takes longer
    than the barrier's timeout.

    The rank that wins the compare-and-swap skips setting the key that wakes waiting ranks if it is too early for any
    barrier wait to have timed out. A rank that waits for that key anyway finds the decision at its next poll. See
    docs/protocol.md, step 20, and the model's `spared_wakes`.

    Args:
        driver: Runs the full protocol, and owns the store connection.
        housekeeper: The background thread that sends heartbeats and deletes old keys.
        iteration: The iteration that this rank has just reached.
        timeout: How long (s) one agreement may take, including a fallback to the full protocol.
        watched: Whether hang detection (`stall_timeout`) is on, and so has to be suspended during the wait.
    """
    state, connection, recorder, waits = driver.state, driver.connection, driver.recorder, driver.waits
    _, before, after, me, members = state.epoch_text()
    k, name, participants, index, *_ = iteration
    barrier, register = connection.prefix + _BARRIER, connection.prefix + keys.REGISTER
    size = len(participants)
    waits.begin_epoch(name, size, k)
    patience, unwoken, next_window = waits.at_barrier, waits.unwoken, waits.next_window
    all_hold = (True,) * size
    text, generation, last = state.record_text(), state.record.generation, iteration
    record = None if state.record.attention else state.record  # with attention raised, not even the first time
    entered = -math.inf
    new = tuple.__new__  # makes a named tuple with one call less than its own name
    current = Advance()  # one for all: after the first advance that the driver continues, this fast path is not valid

    def advance(present: Iteration | None, began: float) -> Iteration | None:
        nonlocal k, record, text, last, entered, patience, unwoken, next_window
        # Another iteration or record means that the driver has run since, or that the caller did not get the last
        # answer.
        if (
            present is not last
            or state.record is not record
            or driver.in_progress is not None
            or driver.recover_first
            or driver.observers
        ):
            return None
        following = k + 1
        head = f"{before}{following}{after}"
        desired = head + me
        state.flag = "o"
        connection.deadline = began + timeout
        current.since = k
        driver.in_progress = current
        if watched:
            housekeeper.in_call()
        if recorder is not None:
            calls = current.fast_calls = FastCalls(now(), k, size, text, desired)
        if connection.broken:
            return None
        # As Connection.barrier and then Connection.compare_set.
        compare_set_and_wake = connection.compare_set_and_wake
        connection.flight += 1
        try:
            connection.arrive(f"{barrier}{k}:count", size, patience)
            if recorder is not None:
                calls.barrier_passed = True
            connection.flight += 2
            if compare_set_and_wake is None:
                reply = connection.store.compare_set(register, text, desired)
            else:
                reply = compare_set_and_wake(register, text, desired, f"{barrier}{k}:full")
            answer = reply.decode("ascii")
        except DistNetworkError:
            connection.broken = True
            return None
        except CorruptStoreError:
            raise
        except RuntimeError as error:
            connection.timed_out(error)
            answer = None
        except UnicodeDecodeError:
            raise corrupt(keys.REGISTER, reply, "text in ASCII") from None
        except BaseException:  # from a signal handler; as in Connection._call
            connection.broken = True
            raise
        finally:
            connection.flight += 1
            if watched:
                housekeeper.alive()
        if answer is None:
            waits.ran_out()
            driver.fall_back(False)
            return None
        winner = members.get(answer.removeprefix(head))  # no member's name looks like a record
        if winner is None:
            driver.fall_back(True, answer)
            return None
        won = answer == desired
        spared = won and compare_set_and_wake is None and time.monotonic() - entered < unwoken
        if recorder is not None:
            driver.log_fast_path(answer, spared=spared)
        if won:
            housekeeper.delete(keys.barrier(k - 1))
        # As `RankState.decide` when only the record changes: from the start of one barrier to the start of the next.
        state.record = new(Record, (generation, following, name, True, False, winner))
        if won and not spared and compare_set_and_wake is None:
            connection.set(keys.full(k), "1")
        driver.in_progress = None
        housekeeper.iteration = following
        # As `iteration_from`. `last` changes first: if an exception from a signal handler strikes now, the caller does
        # not get this answer. It asks again with the iteration that it has, which is not `last` any more.
        last = new(Iteration, (following, name, participants, index, all_hold, (), (), True, winner, False))
        k, record, text, entered = following, state.record, answer, began
        if following >= next_window:
            waits.end_window(following, began)
            patience, unwoken, next_window = waits.at_barrier, waits.unwoken, waits.next_window
        return last

    return advance
