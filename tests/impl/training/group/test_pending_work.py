"""The thread that keeps pending work, and makes the calls that nobody waits for."""

import threading
import weakref
from functools import partial
from typing import Any

import pytest

from coxless.training import Background


class Work:
    """Work of a process group that ends when it is told to."""

    def __init__(self) -> None:
        self.completed = False

    def is_completed(self) -> bool:
        return self.completed


class Buffer:
    """Something that the work may still write into."""


def test_what_the_work_writes_into_lives_as_long_as_the_work() -> None:
    background, works, alive = Background(), [Work(), Work()], []
    for work in works:
        buffer = Buffer()
        alive.append(weakref.ref(buffer))
        background.hold(work, buffer)
        del buffer
    assert background.flush(10)
    works[0].completed = True
    while background.pending > 1:
        assert background.flush(10)
    assert [reference() is not None for reference in alive] == [False, True]
    assert not background.settle(0.1), "one is still pending"
    works[1].completed = True
    assert background.settle(10)
    assert background.flush(10)
    assert alive[1]() is None


def test_a_call_that_fails_is_not_the_last() -> None:
    background = Background()
    made: list[str] = []

    def fail(error: Exception) -> None:
        made.append(type(error).__name__)
        raise error

    errors: list[Any] = [KeyError(), OSError(), RuntimeError()]
    for error in errors:
        background.call(partial(fail, error))
    background.call(lambda: made.append("the last"))
    assert background.flush(10)
    assert made == ["KeyError", "OSError", "RuntimeError", "the last"]


def test_whoever_waits_for_a_call_is_told_whether_it_was_made() -> None:
    background, go_on = Background(), threading.Event()
    background.call(go_on.wait)
    assert not background.flush(0.05)
    go_on.set()
    assert background.flush(10)


@pytest.mark.parametrize("failing", [False, True])
def test_a_call_is_forgotten_once_it_was_made(failing: bool) -> None:
    background, thing = Background(), Buffer()
    alive = weakref.ref(thing)

    def job(held: object = thing) -> None:
        if failing:
            raise ValueError

    background.call(job)
    del job, thing
    assert background.flush(10)
    assert alive() is None
