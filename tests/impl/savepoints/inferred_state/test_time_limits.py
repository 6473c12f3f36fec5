"""Only a time limit of which the source leaves no doubt changes saved state."""

import ast
from textwrap import indent

import pytest

from coxless.savepoints.inferred_state.script.bindings import Bindings, Symbol
from coxless.savepoints.inferred_state.script.time_limits import TimeLimits

START, FLAG = Symbol("", "start"), Symbol("", "flag")
SET_UP = """
def epoch():
    start = time.time()
    return train(), time.time() - start
def since(instant): return time.time() - instant
def late(): return since(other) > 9
class Meter:
    def __init__(self): self.start = time.time()
    def is_slow(self): return time.time() - self.start > 9
start, other, flag = time.time(), time.time(), False
"""
LATE, LEAVE = "time.time() - start > limit", "\nif flag: break"


def limits_in(body):
    return TimeLimits(Bindings([ast.parse(f"{SET_UP}for step in steps:\n{indent(body, ' ')}")]), ())


@pytest.mark.parametrize(
    ("body", "is_limited"),
    [
        ("if since(start) / 60 > args.minutes: break", True),
        ("end = start + 9 if limit else None\nif time.time() >= end: break", True),
        ("stats = {'spent': time.time() - start}\nif stats['spent'] > 9: break", True),
        ("loss, seconds = epoch()\nif loss < 4: break", False),
        ("print(since(start))\nif late(): break", False),
        ("loss = evaluate(model, start)\nif loss < 4: break", False),
        ("if samples / since(start) < 4: break", False),
        ("x = since(start)\nx = train()\nif x < 4: break", False),
        ("if step > args.start: break", False),
        (f"if {LATE}: break\nif loss < best: start = time.time()", False),
        (f"if {LATE}: decay()", False),
        ("print(step / since(start) if since(start) > 0 else 0)", False),
        (f"def leave(): save(); sys.exit()\nif {LATE}: leave()", True),
        (f"if {LATE} or bad > 3: flag = True{LEAVE}", True),
    ],
)
def test_a_timer_is_limited_only_if_its_own_time_ends_the_loop(body, is_limited):
    assert limits_in(body).is_limited(START) == is_limited


@pytest.mark.parametrize(
    "body",
    [
        f"if {LATE}: flag = True{LEAVE}",
        f"if {LATE}: flag = True; break",
        f"flag = flag or {LATE}\nif flag or bad > 3: sys.exit()",
        f"if rank == 0 and step % 10 == 0 and args.limit > 0 and {LATE}: flag = True{LEAVE}",
        f"def over(): return {LATE}\nflag |= over()\ncontrol.should_training_stop = flag",
        f"vote = torch.tensor([int({LATE})])\nall_reduce(vote)\nflag = bool(vote.item()){LEAVE}",
        f"if {LATE}: flag = True\nvote = torch.tensor(flag)\nif vote.item() > 0: break",
        f"if {LATE}: flag = 'time'\nif flag is not None and step % 4 == 0: break",
    ],
)
def test_a_flag_that_only_the_limit_sets_and_that_ends_the_loop_is_renewed(body):
    assert limits_in(body).is_stop_flag(FLAG, False, [START])


@pytest.mark.parametrize(
    "body",
    [
        f"if {LATE} and not flag: decay(); flag = True",
        f"def decay():\n global flag\n if flag: return\n if {LATE}: flag = True",
        f"if {LATE}: flag = True\nif flag and bad > 3: break",
        f"if {LATE} or bad > 3: flag = True{LEAVE}",
        f"if {LATE} and loss < 3: flag = True{LEAVE}",
        f"if {LATE}: flag = True\nif bad > 3: flag = True{LEAVE}",
        f"if {LATE}: break\nelse: flag = True{LEAVE}",
        f"def check():\n flag = {LATE}\nif bad > 3: flag = True{LEAVE}",
        f"if {LATE}: budget.flag = True\nflag = has_converged(){LEAVE}",
        f"if late(): flag = True{LEAVE}",
    ],
)
def test_a_flag_with_another_cause_or_another_use_stays(body):
    assert not limits_in(body).is_stop_flag(FLAG, False, [START])
