"""The processor time that large data cost a savepoint, and the warning that names them."""

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

_STALL = 0.25
"""Seconds of each savepoint from which on the user is told."""
_NAMED = 3


class Costs:
    """Seconds by path."""

    def __init__(self, clock: Callable[[], float] = time.thread_time) -> None:
        self._clock = clock
        self._first: dict[str, float] = {}
        self._before: dict[str, float] = {}
        self._last: dict[str, float] = {}

    def of_first_look(self, path: str) -> AbstractContextManager[None]:
        """Measure what each start has to do for an object."""
        return self._measured(self._first, path)

    def begin_savepoint(self) -> None:
        """The comparisons that follow belong together."""
        self._before, self._last = self._last or self._first, {}

    def of_comparison(self, path: str) -> AbstractContextManager[None]:
        """Measure what each savepoint has to do for an object."""
        return self._measured(self._last, path)

    @contextmanager
    def _measured(self, seconds: dict[str, float], path: str) -> Iterator[None]:
        began = self._clock()
        try:
            yield
        finally:
            seconds[path] = max(self._clock() - began, seconds.get(path, 0.0))

    def warning(self) -> str:
        """What to tell the user; "" unless two looks in a row were slow. A single one may have waited for a GPU."""
        seconds = {path: min(each, self._before.get(path, 0.0)) for path, each in self._last.items()}
        if (total := sum(seconds.values())) <= _STALL:
            return ""
        slowest = sorted(seconds, key=seconds.__getitem__, reverse=True)[:_NAMED]
        slowest = [path for path in slowest if seconds[path] >= seconds[slowest[0]] / 10]
        names = ", ".join(f"`{path.removeprefix('__main__.')}` ({seconds[path]:.2f} s)" for path in slowest)
        name = slowest[0].partition("[")[0].rpartition(".")[2]
        return (
            f"Each savepoint takes {total:.2f} s to look for changes in data, mostly in {names}. A resume takes about "
            f"{sum(self._first.get(path, 0.0) for path in seconds) + total:.1f} s more for that. If the training never "
            f"changes such data, reach it only through an object that names the attribute, as in "
            f'not_carried = ("{name}",). A change in it is then lost at a resume, without a warning.'
        )
