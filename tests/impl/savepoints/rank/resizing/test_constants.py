"""The numbers of the set-up that follow the world size are named, wherever the loop reads them."""

import sys

import pytest

from coxless.savepoints.inferred_state.script.constants import bound_numbers, constants
from coxless.savepoints.inferred_state.variables.carried import Carried
from coxless.savepoints.rank.resizing.differences import changes

SCRIPT = """
import argparse, time

args, config = argparse.Namespace(rate=0.1 * size, spare=size, decay=0.9), dict(warmup=8 // size, other=size)
meter, TOTAL, before_the_loop = argparse.Namespace(count=size), 96 // size, size

def schedule(step):
    return step / TOTAL + config["warmup"]

def main(size):
    accumulated, printed, began, step, flag = 4 // size, size, 1.8e9 + size, 0, size > 1
    print(printed)
    for _ in loop(meter):
        step += schedule(step) * args.rate * args.decay / accumulated + meter.count + flag
    return time.time() - began

main(size)
"""
AT_THE_TOP = SCRIPT.replace("def main(size):", "if True:").replace("return time", "time").replace("\nmain(size)", "")


def found(script, size):
    seen = {}

    def loop(*tracked):
        frame = sys._getframe(1)
        seen.update(constants(frame, Carried(frame, left_alone=tracked).objects, tracked))
        yield from ()

    exec(script, {"__name__": "__main__", "size": size, "loop": loop})
    return seen


@pytest.mark.parametrize("script", [SCRIPT, AT_THE_TOP], ids=["function", "module"])
def test_variables_globals_and_fields_are_named_if_the_loop_can_read_them(script):
    told = changes(found(script, 2), found(script, 1)).split("), ")
    assert sorted(each.rstrip(")") for each in told) == [
        "`TOTAL` (was 48, is 96",
        "`accumulated` (was 2, is 4",
        "`args.rate` (was 0.2, is 0.1",
        "`config['warmup']` (was 4, is 8",
    ]
    assert changes(found(script, 2), found(script, 2)) == ""


def test_each_literal_of_a_schedule_is_found_however_small_and_however_often():
    numbers = bound_numbers(lambda step: min(1.0, step / 100, 100 / (step + 1000)))
    assert list(numbers.values()) == [1.0, 100, 100, 1000]
