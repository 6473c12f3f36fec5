"""`--drill` names what explicit state would lose, with the line to add."""

import collections
import random
import re
import time
from argparse import Namespace
from pathlib import Path

import numpy as np
import pytest
import torch

from tests.impl.savepoints.rank.explicit import test_loops
from tests.impl.savepoints.rank.tracked.kit import calm, disturbed, loss_of, outcome, parts, untracked, update

SEEN = 0


@pytest.fixture
def lint(monkeypatch, caplog, warned):
    """The launcher of this process kills nothing."""

    def remedies(script):
        monkeypatch.setenv("COXLESS_DRILL", "1")
        assert disturbed(script, fault=calm, savepoint_every=4) == script(untracked, calm)
        assert "coxless cannot" not in caplog.text
        return dict(re.findall(r"drill: the loop at \S+:\d+ changes `(.*?)`: (.*)", caplog.text))

    return remedies


class Meter:
    def __init__(self):
        self.kept = self.sum = 0


class HalfSaved(Meter):
    def state_dict(self):
        return {"kept": self.kept}

    def load_state_dict(self, state):
        self.kept = state["kept"]


def careless(track, fault):
    global SEEN
    model, optimizer, loader = parts()
    schedule, rng = torch.optim.lr_scheduler.StepLR(optimizer, 1), random.Random(0)
    count, best, losses, average, table = 0, float("inf"), [], torch.zeros(()), np.zeros(2)
    window, meter, half, args = collections.deque(maxlen=2), Meter(), HalfSaved(), Namespace(rate=1.0)
    SEEN, model.calls, began, constant = 0, 0, time.time(), [1, 2]
    state = track(model, optimizer, loader, half, named=0)
    for epoch in state.range(2):
        total, scale = 0.0, constant[epoch]
        for batch in loader:
            loss = update(model, optimizer, batch) * scale
            count, total, state.named = count + 1, total + loss, state.named + 1
            losses.append(rng.random()), window.append(loss), average.data.add_(loss)
            table += 1
            SEEN, meter.sum, model.calls = SEEN + 1, meter.sum + 1, model.calls + 1
            half.kept, half.sum, args.rate = half.kept + 1, half.sum + 1, args.rate / 2
        score = 0.0
        for batch in loader:
            score += loss_of(model, batch).item()
        best, began = min(best, total + score + loss), max(began, time.time())
        schedule.step()
    return outcome(model, epoch=epoch)


@pytest.mark.usefixtures("inexact")
def test_each_untracked_variable_is_named_with_its_line_and_no_other(lint):
    expected = {
        "count": "add `state = coxless.track(..., count_=0)`, and write `state.count_` in its place",
        "total": "total=0.0)",
        "best": 'best=float("inf"))',
        f"{__name__}.SEEN": "SEEN=0)",
        "epoch": "a resume at the loop's end would miss it",
        **{
            name: f"add `state = coxless.track(..., {name}={name})`"
            for name in ("losses", "average", "rng", "schedule")
        },
        "window": "replace the deque",
        "table": "replace the ndarray",
        "args.rate": "rate=args.rate)",
        "meter.sum": "give Meter state_dict() and load_state_dict(), and add",
        "half.sum": "load_state_dict() of `half`",
        "model.calls": "get_extra_state()",
    }
    found = lint(careless)
    assert {
        name: expected[name] if expected.get(name, "?") in text else text for name, text in found.items()
    } == expected


@pytest.mark.slow
@pytest.mark.long_after_first
@pytest.mark.parametrize("script", test_loops.SHAPES)
def test_a_script_that_resumes_exactly_gets_no_finding(lint, script):
    assert lint(script) == {}


@pytest.mark.slow
def test_the_manuals_loop_resumes_and_its_finding_is_as_printed(lint):
    page = (Path(__file__).parents[5] / "docs/scripts.md").read_text()
    (code,) = re.findall("## Explicit state\n.*?```python\n(.*?)```", page, re.DOTALL)

    def script(track, fault):
        model, optimizer, loader = parts()

        def train_step(number, batch):
            return (number == 2 and fault()) or update(model, optimizer, batch)

        names = {"model": model, "optimizer": optimizer, "loader": loader, "train_step": train_step}
        exec(code, names := names | {"coxless": Namespace(track=track), "__name__": "__main__"})
        return outcome(model, history=names["history"])

    assert disturbed(script) == script(untracked, calm)
    code = code.replace("state.total", "total")
    assert lint(script) == dict(re.findall("changes `(.*?)`: (.*)", page))
