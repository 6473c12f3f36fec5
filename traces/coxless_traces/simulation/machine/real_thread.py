"""Lets a simulated thread block inside a call of torch, such as a collective in a backward pass."""

import threading
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

from coxless_traces.simulation.machine.scheduler import Killed, Scheduler


def on_a_real_thread(scheduler: Scheduler, function: Callable[[], object]) -> None:
    """Call the function on a real thread, while the running simulated thread blocks in its place whenever it has to.

    No greenlet may switch inside of torch (see `called_by_torch`). Only one of the two threads runs at any time, so the
    seed still decides the run.
    """
    hub, own, start = scheduler._hub, scheduler.thread, scheduler.start
    requests: SimpleQueue[Callable[[], object] | None] = SimpleQueue()  # None: the call has ended
    replies: SimpleQueue[Any] = SimpleQueue()
    errors: list[BaseException] = []

    def ask(action: Callable[..., object], *arguments: object) -> Any:
        """Have the simulated thread do what needs a greenlet, which belongs to one real thread."""
        requests.put(partial(action, *arguments))
        if isinstance(reply := replies.get(), Killed):
            raise reply
        return reply

    def run() -> None:
        replies.get()
        try:
            function()
        except BaseException as error:  # noqa: BLE001  (raised below, in the simulated thread)
            errors.append(error)
        requests.put(None)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    standins = {"_hub": SimpleNamespace(switch=partial(ask, hub.switch)), "start": partial(ask, start)}
    reply: object = None
    while True:
        vars(scheduler).update(standins, thread=thread.ident)
        replies.put(reply)
        request = requests.get()
        vars(scheduler).update(_hub=hub, thread=own, start=start)
        if request is None:
            break
        try:
            reply = request()
        except Killed as error:
            reply = error
    thread.join()
    if errors:
        raise errors.pop()
