"""Lets a simulated thread block inside a call of torch, such as a collective in a backward pass."""

import threading
from collections.abc import Callable
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

from coxless_traces.simulation.machine.scheduler import Killed, Scheduler


def on_a_real_thread(scheduler: Scheduler, function: Callable[[], object]) -> None:
    """Call the function on a real thread, while the running simulated thread blocks in its place whenever it has to.

    No greenlet may switch inside of torch (see `called_by_torch`). Only one of the two threads runs at any time, so the
    seed still decides the run.
    """
    hub, own = scheduler._hub, scheduler.thread
    asked: SimpleQueue[list[BaseException] | None] = SimpleQueue()  # None: block. A list: the call has ended.
    answers: SimpleQueue[bool | None] = SimpleQueue()  # whether it was woken. None: the world has ended.

    def block() -> bool:
        asked.put(None)
        if (woken := answers.get()) is None:
            raise Killed
        return woken

    def run() -> None:
        answers.get()
        try:
            function()
        except BaseException as error:  # noqa: BLE001  (raised below, in the simulated thread)
            asked.put([error])
        else:
            asked.put([])

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    answer: bool | None = True
    while True:
        standin: Any = SimpleNamespace(switch=block)
        scheduler._hub, scheduler.thread = standin, thread.ident or 0
        answers.put(answer)
        errors = asked.get()
        scheduler._hub, scheduler.thread = hub, own
        if errors is not None:
            break
        try:
            answer = hub.switch()
        except Killed:
            answer = None
    thread.join()
    if errors:
        raise errors.pop()
