"""`coxless.elastic` in one process: plain `python`, and what it refuses."""

import os
import subprocess
import sys
from argparse import Namespace
from contextlib import nullcontext
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

import coxless
from coxless.errors import StateLostError
from coxless.training.elastic import joining
from coxless.training.elastic.driver.results import ends_script
from coxless.training.elastic.entry import Reenter, current
from tests.impl.training.elastic.driver import counter

pytestmark = pytest.mark.usefixtures("loopback")


def test_without_a_launcher_it_trains_in_one_process_and_leaves_nothing_behind(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    before = dict(os.environ), sys.excepthook
    for _ in range(2):
        assert counter.waits() == (counter.TOTAL, list(range(12 * counter.STEPS)), [1] * counter.STEPS)
    assert (dict(os.environ), sys.excepthook) == before
    assert not dist.is_initialized()


def test_the_function_gets_its_arguments_and_the_variables_of_a_launcher():
    @coxless.elastic(max_attempts=2)
    def main(a, *, b):
        """Its own."""
        return a, b, [os.environ[name] for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE")]

    assert main(print, b=2) == (print, 2, ["0", "0", "1"])
    assert (main.__name__, main.__doc__) == ("main", "Its own.")


def test_without_a_launcher_an_error_is_raised_at_once():
    calls = []
    with pytest.raises(KeyError, match="missing"):
        coxless.elastic(lambda: calls.append(1) or {}["missing"])()
    assert calls == [1]


@pytest.mark.parametrize(
    ("options", "error", "told"),
    [
        ({"wait": 5}, TypeError, "wait is 5: give a datetime.timedelta"),
        ({"wait": timedelta(seconds=-1)}, ValueError, "wait is -1 s"),
        ({"timeout": timedelta(0)}, ValueError, "timeout is 0 s"),
        ({"max_attempts": 0}, ValueError, "max_attempts is 0"),
        ({"every": 1.5}, TypeError, "every is 1.5"),
        ({"checkpoint": True}, TypeError, "checkpoint is True"),
    ],
)
def test_a_bad_option_is_named(options, error, told):
    with pytest.raises(error, match=told):
        coxless.elastic(**options)


@pytest.mark.parametrize("given", [60, lambda: (yield)])
def test_what_would_not_train_when_it_is_called_is_refused(given):
    with pytest.raises(TypeError, match="put it on a function that trains"):
        coxless.elastic(given)


def test_one_elastic_function_cannot_call_another():
    with pytest.raises(RuntimeError, match="decorate only the outer one"):
        coxless.elastic(coxless.elastic(print))()


def test_a_process_group_from_outside_is_refused():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        with pytest.raises(RuntimeError, match="into the function"):
            coxless.elastic(print)()
    finally:
        dist.destroy_process_group()


def test_an_entry_serves_one_owner_and_only_while_it_lasts():
    @coxless.elastic
    def main():
        current().claim("track()")
        with pytest.raises(RuntimeError, match=r"a Trainer comes after track\(\)"):
            current().claim("a Trainer")
        return current()

    with pytest.raises(RuntimeError, match="belongs to an earlier call"):
        main().vote(None)
    with pytest.raises(RuntimeError, match="only inside of a function"):
        current()


@pytest.mark.processes
def test_coxless_imports_no_framework():
    names = "{'transformers', 'accelerate', 'lightning', 'peft', 'torchmetrics'}"
    script = f"import sys, coxless; coxless.elastic, coxless.track; print(sorted({names} & sys.modules.keys()))"
    assert subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout == "[]\n"


ACCUMULATION, OPTIONS = 40, Namespace(workers=8)


def test_each_entry_finds_the_options_and_generators_that_the_first_one_found(monkeypatch):
    monkeypatch.setitem(globals(), "ACCUMULATION", 40)
    monkeypatch.setitem(globals(), "OPTIONS", Namespace(workers=8))
    seen, seed, model = [], 7, torch.nn.Linear(1, 1)

    @coxless.elastic
    def main(args, config):
        global ACCUMULATION
        nonlocal seed
        args.batch_size //= 2
        config["lr"] *= 2
        OPTIONS.workers //= 2
        ACCUMULATION //= 2
        seed += 1
        assert model.bias.requires_grad
        model.bias.requires_grad_(False)
        seen.append((args.batch_size, config["lr"], OPTIONS.workers, ACCUMULATION, seed, torch.rand(()).item()))
        if len(seen) < 3:
            raise Reenter

    monkeypatch.setattr(joining, "replace", lambda options, max_attempts: options)
    main(Namespace(batch_size=64), config={"lr": 0.5})
    assert seen == [(32, 1.0, 4, 20, 8, seen[0][-1])] * 3


@pytest.mark.parametrize(
    ("script", "is_last"),
    [
        ("main()", True),
        ("if __name__ == '__main__':\n    main()", True),
        ("def cli():\n    return main()\ncli()", True),
        ("def cli():\n    main()\ncli()\nprint()", False),
        ("model = main()", False),
        ("print(main())", False),
        ("for seed in (1,):\n    main()", False),
        ("try:\n    main()\nfinally:\n    print()", False),
        ("__name__ = 'imported'\nmain()", False),
    ],
)
def test_only_a_call_that_nothing_follows_ends_the_script(script, is_last):
    found = []
    exec(script, {"__name__": "__main__", "main": lambda: found.append(ends_script(sys._getframe(1)))})
    assert found == [is_last]


@pytest.mark.parametrize("outside", [False, True])
def test_a_forgotten_track_is_told_and_never_trains_twice_on_one_model(monkeypatch, caplog, outside):
    monkeypatch.setattr(joining, "replace", lambda options, max_attempts: options)
    entries, outer = [], torch.zeros((), requires_grad=True)

    @coxless.elastic
    def main():
        weight = outer if outside else torch.zeros((), requires_grad=True)
        weight.grad = torch.ones(())
        torch.optim.SGD([weight], lr=1).step()
        entries.append(weight.item())
        if len(entries) == 1:
            raise Reenter

    with pytest.raises(StateLostError, match="outlives it") if outside else nullcontext():
        main()
    assert entries == [-1] * (1 if outside else 2)
    assert caplog.text.count("no state is named") == 1
