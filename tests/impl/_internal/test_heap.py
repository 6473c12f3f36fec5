"""A search of the heap finds objects by their class, and holds no other object while another thread can run."""

import ctypes
import gc
import sys
import threading
from contextlib import contextmanager
from queue import SimpleQueue

import pytest

from coxless._internal.introspection.bytecode import is_unwinding
from coxless._internal.introspection.heap import instances, referrers
from coxless.savepoints._internal.introspection.wrappers import counting_wrapper


class Base:
    pass


class Unhashable(type):
    __hash__ = None


@contextmanager
def tuple_builder(item):
    """Yields a function that lets a thread finish `tuple(generator)` of the item, and begin the next one."""
    go_on, is_waiting, errors = SimpleQueue(), SimpleQueue(), []
    runs = True

    def items():
        nonlocal runs
        yield item
        is_waiting.put(None)
        runs = go_on.get()

    def build():
        while runs:
            try:
                tuple(items())
            except SystemError as error:
                errors.append(error)

    def switch(*_):
        if threading.current_thread() is not thread and once.acquire(blocking=False):  # a collection may interrupt it
            go_on.put(True)
            is_waiting.get()
            once.release()

    once, thread = threading.Lock(), threading.Thread(target=build, daemon=True)
    thread.start()
    is_waiting.get()
    try:
        yield switch
    finally:
        go_on.put(False)
        thread.join()
    assert not errors


@contextmanager
def at_each_chance(switch):
    """Call it wherever this thread may lose the GIL: at each instruction, collection, and hook of a metaclass."""

    class Hooked(type):
        def __hash__(cls):
            return switch() or 0

    def trace(frame, *_):
        frame.f_trace_opcodes = True
        switch()
        return trace

    _on_the_heap = Hooked("Odd", (Base,), {})()
    threshold, tracer = gc.get_threshold(), sys.gettrace()
    gc.set_threshold(1)
    gc.callbacks.append(switch)
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(tracer)
        gc.callbacks.remove(switch)
        gc.set_threshold(*threshold)


SEARCHES = {
    "instances": lambda _: instances(Base),
    "referrers": lambda frame: referrers(frame, Base),
    "wrappers": lambda _: counting_wrapper(iter(())),
}


@pytest.mark.parametrize("search", SEARCHES)
def test_a_thread_finishes_its_tuple_at_any_moment_of_a_search(search):
    frame = sys._getframe()
    with tuple_builder(frame) as switch, at_each_chance(switch):
        SEARCHES[search](frame)


def test_a_thread_finishes_a_tuple_of_frames_while_a_loop_looks_for_an_exception():
    with tuple_builder(sys._getframe()) as switch, at_each_chance(switch):
        assert not is_unwinding()


def test_no_other_code_runs_while_a_search_holds_objects_that_it_does_not_want():
    """Python 3.15 builds `tuple(generator)` without a resize, so the tests above cannot show this there."""
    unwanted, counts = [], set()
    references = ctypes.c_uint32.from_address(id(unwanted))  # a traced `getrefcount` would add one itself
    with at_each_chance(lambda *_: counts.add(references.value)):
        instances(Base)
    assert counts == {1}


def test_no_collection_begins_during_a_search(monkeypatch):
    """Its finalizers could release the GIL."""
    enabled = []
    monkeypatch.setattr(gc, "get_objects", lambda: enabled.append(gc.isenabled()) or [])
    instances(Base)
    assert enabled == [False] and gc.isenabled()


def test_the_objects_of_all_subclasses_are_found_once_whatever_their_metaclass():
    class Root:
        pass

    class Left(Root, metaclass=Unhashable):
        pass

    class Both(Left, Base):
        pass

    made = [Root(), Left(), Both()]
    assert sorted(map(id, instances(Root, Left))) == sorted(map(id, made))
    assert instances(Both) == made[2:]


def test_only_the_referrers_of_the_class_are_found():
    target = iter([])
    counter, _other_class, _other_target = enumerate(target), zip(target, strict=True), enumerate([])
    assert referrers(target, enumerate) == [counter]
