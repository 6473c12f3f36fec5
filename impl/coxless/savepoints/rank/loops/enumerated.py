"""What `State.enumerate` returns."""

from collections.abc import Iterable, Iterator, Sized
from typing import cast

from coxless.savepoints.rank.loops.iterators import Link


class Enumerated[T]:
    """The items of a tracked loop with their numbers, which go on after a resume."""

    def __init__(self, link: Link | None, items: Iterable[T], start: int) -> None:
        self._link, self._items, self._start = link, items, start

    def __iter__(self) -> Iterator[tuple[int, T]]:
        if self._link is None or self._link.callers.resumes_enumerate:
            return enumerate(self._items, self._start)
        return _Numbering(self._link, iter(self._items), self._start)

    def __len__(self) -> int:
        return len(cast(Sized, self._items))


class _Numbering[T](Iterator[tuple[int, T]]):
    def __init__(self, link: Link, items: Iterator[T], start: int) -> None:
        self._link, self._items, self._number = link, items, start - 1

    def __next__(self) -> tuple[int, T]:
        self._link.skipped_items = 0
        item = next(self._items)  # a loop resumes within this call
        self._number += 1 + self._link.skipped_items
        return self._number, item
