"""`before_leave`: in a `with` block, with `leave()`, and at the end of a launched rank that does neither."""

import gc
import os
import subprocess
import sys
import weakref
from contextlib import suppress

import pytest
from torch.distributed import HashStore

import coxless
from coxless import hosts


@pytest.fixture(params=["ranks", "hosts"])
def crew(request):
    if request.param == "ranks":
        made = coxless.join(HashStore(), rank=0, world_size=1)
    else:
        local = {"local_store": HashStore(), "local_rank": 0, "local_world_size": 1}
        made = hosts.join(HashStore(), host=0, hosts=1, run_id="job", **local)
    with made:
        made.advance()
        yield made


ENDS = [(SystemExit(), False), (SystemExit(0), False), (SystemExit(3), True), (KeyError("x"), True)]


@pytest.mark.parametrize(("error", "told"), ENDS)
@pytest.mark.parametrize("by_leave", [False, True])
def test_the_callback_is_told_once_how_the_script_ends_and_can_advance(crew, error, told, by_leave):
    calls = []
    crew.before_leave(lambda end: calls.append((end, crew.advance().number)))
    with suppress(type(error)), crew:
        try:
            raise error
        finally:
            if by_leave:
                crew.leave()
    crew.leave()
    assert calls == [(error if told else None, 2)]


def test_after_a_callback_that_raises_the_others_are_told_and_the_crew_leaves(crew):
    calls = []
    crew.before_leave(calls.append)
    crew.before_leave(lambda end: {}["x"])
    with pytest.raises(KeyError) as raised:
        crew.leave()
    assert calls == [raised.value]
    for call in (crew.advance, lambda: crew.before_leave(print)):
        with pytest.raises(coxless.CoxlessError, match="has left the crew"):
            call()


def test_the_callback_is_held_until_the_crew_leaves(crew):
    def callback(end):
        pass

    crew.before_leave(callback)
    held = weakref.ref(callback)
    del callback
    gc.collect()
    assert held() is not None
    crew.leave()
    assert held() is None


SCRIPT = """
import atexit, os, sys, threading, time
import coxless
from torch.distributed import HashStore

def callback(end):
    thread = threading.Thread(target=print, args=(repr(end), crew.advance().number))
    thread.start()
    thread.join()
    assert "fail" not in sys.argv, "the callback fails"

def go_on():
    crew.advance(ok=False)
    advanced.set()
    time.sleep(0.3)
    print(crew.advance().number)

atexit.register(print, "atexit")
advanced = threading.Event()
crew = coxless.join(HashStore(), rank=0, world_size=1)
crew.advance()
crew.before_leave(callback)
if "fork" in sys.argv:
    if os.fork() == 0:
        crew.leave()
        threading._shutdown()
        os._exit(0)
    os.wait()
if "thread" in sys.argv:
    threading.Thread(target=go_on).start()
    advanced.wait()
if "raise" in sys.argv:
    raise KeyError("x")
"""


@pytest.mark.processes
@pytest.mark.parametrize(
    ("how", "launched", "code", "lines"),
    [
        ("fork", True, 0, ["None 2"]),
        ("raise", True, 1, ["KeyError('x') 2"]),
        ("fail", True, 1, ["None 2"]),
        ("thread", True, 0, ["3"]),
        ("plain", False, 0, []),
    ],
)
@pytest.mark.long
def test_a_launched_rank_that_does_not_leave_does_so_at_its_end(how, launched, code, lines):
    environment = {**os.environ, "PYTHONUNBUFFERED": "1", **({"RANK": "0"} if launched else {})}
    ended = subprocess.run(
        [sys.executable, "-c", SCRIPT, how], env=environment, capture_output=True, text=True, timeout=120, check=False
    )
    assert (ended.returncode, ended.stdout.splitlines()) == (code, [*lines, "atexit"]), ended.stderr
    assert ("AssertionError: the callback fails" in ended.stderr) == (how == "fail")
