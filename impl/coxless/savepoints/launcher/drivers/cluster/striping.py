"""Spreads a copy between launchers over several connections, since networks limit the rate of each."""

import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextvars import copy_context

from coxless.launcher.wire import Check

STREAMS = 8
SMALLEST, _LARGEST = 512 << 10, 32 << 20
"""The bytes of a stripe, which is what one call copies."""
_POLL = 0.1
"""Seconds."""

Span = tuple[int, int]
"""An offset and a length."""


def stripes(spans: Sequence[Span]) -> Iterator[tuple[int, tuple[Span, ...]]]:
    """Divide spans into stripes of equal size. Each comes with the number of bytes before it."""
    size = min(max(-(-sum(length for _, length in spans) // STREAMS), SMALLEST), _LARGEST)
    stripe, before, room = list[Span](), 0, size
    for start, length in spans:
        offset, end = start, start + length
        while taken := min(end - offset, room):
            stripe.append((offset, taken))
            offset, room = offset + taken, room - taken
            if not room:
                yield before, tuple(stripe)
                stripe, before, room = [], before + size, size
    if stripe:
        yield before, tuple(stripe)


def run(calls: Iterable[Callable[[Check], object]], check: Check) -> None:
    """Make up to `STREAMS` calls at a time, and raise the first error. Only this thread calls `check`.

    All calls are over when this ends, also after an error: a late one would write into a slot that is reused.
    """
    waiting, errors = deque(calls), list[BaseException]()

    def check_others() -> None:
        if errors:
            raise ConnectionAbortedError

    def check_all() -> None:
        check_others()
        check()

    def work(own_check: Check) -> None:
        while not errors:
            try:
                call = waiting.popleft()
            except IndexError:
                return
            try:
                call(own_check)
            except BaseException as error:  # noqa: BLE001  (the first one is raised below)
                errors.append(error)

    threads = []
    try:
        for _ in range(min(STREAMS, len(waiting)) - 1):
            arguments = work, check_others
            thread = threading.Thread(target=copy_context().run, args=arguments, name="coxless-stripe", daemon=True)
            thread.start()
            threads.append(thread)
        work(check_all)
        for thread in threads:
            check_all()
            while thread.is_alive():
                thread.join(_POLL)
                check_all()
    except BaseException as error:  # noqa: BLE001
        errors.append(error)
    for thread in threads:
        thread.join()
    if errors:
        del errors[1:]  # a cycle through a traceback would keep the slots
        raise errors.pop()
