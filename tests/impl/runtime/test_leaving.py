"""A launched rank whose script ends without leaving its crew leaves at the end of the interpreter."""

import os
import sys
import threading
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from coxless.errors import DivergedError
from coxless.runtime.crew import leaving


class Rank(nullcontext):
    """A crew that notes how it is left, with one callback."""

    def __init__(self, callback=lambda error: None):
        self.left, self.callbacks = [], leaving.LeaveCallbacks()
        self.callbacks.add(callback, self)

    def __exit__(self, kind, error, _):
        self.callbacks.call(error, self)
        self.left.append((kind, error))


@pytest.fixture
def at_exit(monkeypatch):
    """The functions that are registered to run at exit."""
    hooks = []
    monkeypatch.setenv("RANK", "0")
    monkeypatch.delattr(sys, "last_value", raising=False)
    monkeypatch.setattr(threading, "_register_atexit", lambda hook, **options: hooks.append(lambda: hook(**options)))
    return hooks


@pytest.mark.parametrize("error", [None, KeyError("a")])
def test_it_leaves_once_with_the_uncaught_error(at_exit, monkeypatch, error):
    rank = Rank()
    monkeypatch.setattr(sys, "last_value", error, raising=False)
    for hook in at_exit * 2:
        hook()
    assert rank.left == [(error and KeyError, error)]


@pytest.mark.parametrize("offset", [-1, 1])
def test_a_forked_child_does_not_leave_for_its_parent(at_exit, monkeypatch, offset):
    called = []
    rank = Rank(called.append)
    monkeypatch.setattr(leaving, "os", SimpleNamespace(getpid=lambda: os.getpid() + offset))
    at_exit[0]()
    rank.callbacks.call(None, rank)
    assert rank.left == called == []


@pytest.mark.parametrize("alive", [True, False])
def test_it_stays_while_another_thread_trains_on(at_exit, alive):
    rank = Rank()
    rank.callbacks.user = SimpleNamespace(is_alive=lambda: alive)
    at_exit[0]()
    assert bool(rank.left) != alive


@pytest.mark.parametrize(("error", "leaves"), [(None, False), (KeyError("a"), False), (DivergedError("a"), True)])
def test_a_process_that_no_launcher_has_started_leaves_only_after_an_error_of_ours(at_exit, monkeypatch, error, leaves):
    monkeypatch.delenv("RANK")
    rank = Rank()
    monkeypatch.setattr(sys, "last_value", error, raising=False)
    at_exit[0]()
    assert rank.left == [(DivergedError, error)] * leaves


def test_a_callback_that_fails_at_exit_is_printed_and_gives_exit_code_1_after_the_other_hooks(
    at_exit, monkeypatch, capsys
):
    ends = []
    Rank(lambda error: 1 / 0)
    monkeypatch.setattr(leaving, "os", SimpleNamespace(getpid=os.getpid, _exit=ends.append))
    monkeypatch.setattr(leaving, "atexit", SimpleNamespace(_run_exitfuncs=lambda: ends.append("hooks")))
    at_exit[0]()
    assert ends == ["hooks", 1] and "ZeroDivisionError" in capsys.readouterr().err
