"""Refuses code that never comes back to the simulation: it computes for ever, or waits in the kernel."""

import contextlib
import signal
import threading
import time
from collections.abc import Callable, Iterator

from coxless_traces.simulation.own_code.run import Run

SPINS = 3.0
"""The CPU time (s) without a store call or a sleep after which the code counts as an endless loop."""
BLOCKS = 5.0
"""The real time (s) for which the code may use next to no CPU."""
_LOOKS = 10


@contextlib.contextmanager
def guarded(latest: Callable[[], Run | None]) -> Iterator[None]:
    """Watch the run that `latest` returns. Only the main thread can be interrupted, so any other has no guard."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    main, over = threading.get_ident(), threading.Event()
    cpu_clock = time.pthread_getcpuclockid(main)
    seen: object = None
    idle_looks = 0

    def interrupt(*_: object) -> None:
        nonlocal seen, idle_looks
        run = latest()
        before, seen = seen, run and run.computer.current and (run, run.computer.turns)
        if run and seen and idle_looks >= _LOOKS:
            idle_looks = 0
            run.refuse(
                f"has waited in the kernel for {BLOCKS:g} s, as on a pipe, a socket or a lock from outside the run. "
                "Only the store, `time`, `threading` and `queue` are simulated: wait with those"
            )
        if run and seen and before == seen:
            run.refuse(f"has computed for {SPINS:g} s without a store call or a sleep. Put a sleep into this loop")

    def watch() -> None:
        # A thread, because the real timer and its SIGALRM may be pytest-timeout's.
        nonlocal idle_looks
        used = 0.0
        while not over.wait(BLOCKS / _LOOKS):
            before, used, run = used, time.clock_gettime(cpu_clock), latest()
            is_idle = run and run.computer.current and used - before < BLOCKS / _LOOKS / 100
            idle_looks = idle_looks + 1 if is_idle else 0
            if idle_looks >= _LOOKS:
                signal.pthread_kill(main, signal.SIGVTALRM)

    watcher = threading.Thread(target=watch, name="coxless-code-guard", daemon=True)
    with contextlib.ExitStack() as stack:
        stack.callback(signal.signal, signal.SIGVTALRM, signal.signal(signal.SIGVTALRM, interrupt))
        stack.callback(signal.setitimer, signal.ITIMER_VIRTUAL, 0)
        signal.setitimer(signal.ITIMER_VIRTUAL, SPINS, SPINS)
        watcher.start()
        stack.callback(watcher.join)
        stack.callback(over.set)
        yield
