"""Protection changes nothing that it need not."""

import builtins
import os
import random
import shutil
import signal
import sys
from multiprocessing.reduction import ForkingPickler
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict, set_optimizer_state_dict
from torch.optim import lr_scheduler
from torch.utils.data._utils import signal_handling

from coxless.savepoints.inferred_state.parts.deletions import Deletions
from coxless.savepoints.rank.signals import Signals
from tests.impl.savepoints.rank.tracked.kit import (
    _visits,
    calm,
    disturbed,
    network,
    outcome,
    parts,
    seed,
    untracked,
    update,
)

pytestmark = pytest.mark.usefixtures("warned")


class Container(torch.optim.Optimizer):
    """One optimizer for each stage of a model."""

    def __init__(self, stages):
        self.stages, self.inner = stages, [torch.optim.AdamW(each.parameters(), lr=0.1) for each in stages]
        super().__init__([each for stage in stages for each in stage.parameters()], {})

    def step(self, stages=2):
        for each in self.inner[:stages]:
            each.step()

    def state_dict(self):
        return {
            "stages": list(map(get_optimizer_state_dict, self.stages, self.inner, strict=False)),
            "tag": str(random.random()),
        }

    def load_state_dict(self, state):
        list(map(set_optimizer_state_dict, self.stages, self.inner, state["stages"], strict=False))


@pytest.mark.slow
def test_a_state_dict_that_steps_and_draws_changes_nothing_even_while_one_optimizer_is_empty(warned):
    def script(track, fault):
        seed()
        model, hooked = network(), []
        optimizer = Container([model[0], model[3]])
        optimizer.inner[1].register_step_post_hook(lambda *_: hooked.append(1))
        for step in track(model, optimizer).range(4):
            model(torch.randn(4, 4)).square().mean().backward()
            optimizer.step(1 if step < 2 else 2)
            model.zero_grad()
            fault(step)
        return outcome(model, hooked=hooked)

    assert disturbed(script, fault=calm) == disturbed(script) == script(untracked, calm)
    assert warned() == []


class Rounded(torch.Tensor):
    """Holds its numbers in an inner tensor, as the moments of low-bit optimizers do."""

    def __new__(cls, codes, dtype):
        made = torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=dtype)
        made.codes = codes
        return made

    def __tensor_flatten__(self):
        return ["codes"], [self.dtype]

    @classmethod
    def __tensor_unflatten__(cls, inner, context, *_):
        return cls(inner["codes"], *context)

    @classmethod
    def __torch_dispatch__(cls, *_, **__):
        raise NotImplementedError


class LowBit(torch.optim.SGD):
    def step(self):
        for each in self.param_groups[0]["params"]:
            moment = self.state[each].setdefault("moment", Rounded(torch.zeros_like(each).char(), each.dtype))
            moment.codes += each.grad.sign().char()
            each.data -= 0.01 * moment.codes.to(moment.dtype)


@pytest.mark.slow
def test_moments_in_a_subclass_of_tensor_resume():
    def script(track, fault):
        seed()
        optimizer = LowBit((model := network()).parameters())
        for step in track(model, optimizer).range(4):
            update(model, optimizer, (torch.randn(4, 4), torch.randn(4, 1)))
            fault(step // 2)
        return outcome(model)

    assert disturbed(script) == script(untracked, calm)


def consumed(file):
    try:
        os.remove(file)
    except FileNotFoundError:
        return False
    return True


@pytest.mark.slow
@pytest.mark.parametrize("asked_at", [None, 1, 4, 5])
def test_a_flag_file_is_found_only_at_the_step_at_which_it_was_there(tmp_path, asked_at):
    def script(track, fault):
        found = []
        for step in track().range(8):
            if step == asked_at and not next(_visits("operator")):
                (tmp_path / "STOP").touch()
            found += [step] * consumed(tmp_path / "STOP")
            if step == 5:
                fault()
        return found

    assert disturbed(script, savepoint_every=3) == [asked_at] * (asked_at is not None)


@pytest.mark.slow
def test_a_stop_file_that_has_ended_one_launch_does_not_end_the_next(tmp_path):
    def script(track, fault):
        for step in track().range(6):
            torch.save(step, tmp_path / "last.pt")
            if step > 2 and consumed(tmp_path / "STOP"):
                break
        return step

    (tmp_path / "STOP").touch()
    assert [disturbed(script, checkpoint=tmp_path / "saved") for _ in range(2)] == [3, 5]


@pytest.mark.slow
@pytest.mark.parametrize("new_launch", [False, True])
def test_a_rotation_runs_again_in_the_lost_steps_and_in_the_head_of_an_epoch(tmp_path, new_launch):
    def script(track, fault):
        state = track()
        for epoch in state.range(2):
            if epoch:
                (tmp_path / "first").unlink()
            for step in state.range(4 * epoch, 4 * epoch + 4):
                (tmp_path / f"{step}.txt").touch()
                if step > 1:
                    os.remove(tmp_path / f"{step - 2}.txt")
                if step == 7:
                    fault()
        return sorted(each.name for each in tmp_path.glob("*.txt")), consumed(tmp_path / "5.txt")

    (tmp_path / "first").touch()
    options = {"checkpoint": tmp_path / "saved", "savepoint_every": 3}
    if new_launch:
        with pytest.raises(OSError, match="a fault"):
            disturbed(script, max_attempts=1, **options)
        options |= {"fault": calm, "max_attempts": 1}
    assert disturbed(script, **options) == (["6.txt", "7.txt"], False)


def test_the_journal_beside_the_launcher_tells_a_new_process_of_a_deletion(tmp_path, monkeypatch):
    monkeypatch.setenv("COXLESS_MEMBER_FILE", str(tmp_path / "members"))
    (file := tmp_path / "a\nfile").touch()
    for restarted in (False, True):
        with Deletions(SimpleNamespace(rank=0, restarted=restarted, tick=0, resume=(), replays=False)).installed():
            assert [consumed(file), consumed(file), consumed(tmp_path / "other")] == [True, False, False]
            assert (
                ForkingPickler.loads(ForkingPickler.dumps(os.remove)) is os.remove and os.unlink in os.supports_dir_fd
            )


def test_ctrl_c_waits_for_the_end_of_a_savepoint():
    before, done = signal.signal(signal.SIGINT, signal.default_int_handler), []
    signals = Signals(memoryview(bytearray(128)).cast("q"), [])
    try:
        with pytest.raises(KeyboardInterrupt), signals.uninterrupted():
            done.append(signal.raise_signal(signal.SIGINT))
        assert done and signal.getsignal(signal.SIGINT) is signal.default_int_handler
    finally:
        signals.close()
        signal.signal(signal.SIGINT, before)


def functions():
    modules = os, sys, shutil, signal, builtins, torch, torch.autograd, torch.serialization, signal_handling
    schedulers = [each for each in vars(lr_scheduler).values() if isinstance(each, type)]
    owners = *modules, *schedulers, Path, torch.nn.Module, torch.Tensor, torch.utils.data.DataLoader
    return {f"{one.__name__}.{name}": each for one in owners for name, each in vars(one).items() if callable(each)}


def test_each_replaced_function_is_on_the_page_and_is_put_back():
    def script(track, fault):
        model, optimizer, loader = parts()
        state = track(model, optimizer, loader)
        replaced = {name for name, each in functions().items() if each is not before.get(name)}
        for _ in state.range(1):
            for number, batch in enumerate(loader):
                update(model, optimizer, batch)
                fault(min(number, 1))
        return replaced

    parts()  # torch replaces functions of its own when the first optimizer is made
    before, page = functions(), (Path(__file__).parents[5] / "docs/reference/patches.md").read_text()
    replaced = disturbed(script)
    assert {"os.remove", "builtins.enumerate"} <= replaced
    assert [name for name in replaced if f"`{name}`" not in page] == []
    assert functions() == before
