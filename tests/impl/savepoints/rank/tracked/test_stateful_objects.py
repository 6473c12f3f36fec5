"""Objects with a partial `state_dict`, and that of a library. The reference is the unmodified script."""

import collections
import importlib
import random
import sys
import types
from pathlib import Path

import pytest
import torch
from torch.optim.lr_scheduler import LRScheduler

from coxless.errors import CoxlessError
from tests.impl.savepoints.rank.tracked.kit import calm, disturbed, fail_once, outcome, parts, untracked, update


class Tally:
    def __init__(self):
        self.total, self.count = 0.0, 0


class Forgetful:
    """It saves `scale` and `tally.total`, and forgets to load `saved_only`."""

    def __init__(self, _optimizer):
        self.scale, self.saved_only, self.count, self.tally = 1.0, 0, 0, Tally()
        self.noise, self.seen, self.large = random.Random(0), [], torch.zeros(300_000)

    def step(self):
        self.scale, self.saved_only, self.count = self.scale / 2, self.saved_only + 1, self.count + 1
        self.tally.total, self.tally.count = self.tally.total + self.scale, self.tally.count + 1
        self.seen.append(self.noise.random())
        self.large.data[-1] += 1

    def report(self):
        return self.scale, self.saved_only, self.count, vars(self.tally), self.seen, self.large[-1].item()

    def state_dict(self):
        return {"scale": self.scale, "total": self.tally.total, "saved_only": self.saved_only}

    def load_state_dict(self, state):
        if self.count >= 0:
            self._load(state)

    def _load(self, state):
        self.scale, self.tally.total = state["scale"], state["total"]


class AllButSome(Forgetful):
    def state_dict(self):
        return {key: each for key, each in vars(self).items() if key not in ("noise", "tally", "count")}

    def load_state_dict(self, state):
        self.__dict__.update(state)

    def update(self):
        """`dict.update` has the same name."""
        self.count = 0


class Schedule(LRScheduler):
    def __init__(self, optimizer):
        self.decay = 1.0
        super().__init__(optimizer)

    def get_lr(self):
        self.decay *= 0.9
        return [each * self.decay for each in self.base_lrs]

    def report(self):
        return self.last_epoch, self.decay

    def state_dict(self):
        return {"last_epoch": self.last_epoch}

    def load_state_dict(self, state):
        self.last_epoch = state["last_epoch"]


class Converting:
    """All comes back, but in other containers."""

    def __init__(self, _optimizer):
        self.names, self.window, self.by_name = set(), collections.deque(maxlen=2), collections.defaultdict(list)

    def step(self):
        self.names.add(name := f"name {-len(self.names)}")
        self.window.append(torch.rand(2))
        self.by_name[name].append(1)

    def report(self):
        return self.names, [each.tolist() for each in self.window], dict(self.by_name)

    def state_dict(self):
        return {"names": sorted(self.names), "window": list(self.window), "by_name": sorted(self.by_name.items())}

    def load_state_dict(self, state):
        self.names, self.window = set(state["names"]), collections.deque(state["window"], maxlen=2)
        self.by_name = collections.defaultdict(list, state["by_name"])


class ByAddress:
    """Its keys are others in each start."""

    def __init__(self, optimizer):
        self.parameters = optimizer.param_groups[0]["params"]
        self.sums = {id(each): 0.0 for each in self.parameters}

    def step(self):
        for each in self.parameters:
            self.sums[id(each)] += each.sum().item()

    def report(self):
        return list(self.sums.values())

    def state_dict(self):
        return {"sums": self.report()}

    def load_state_dict(self, state):
        self.sums = dict(zip(self.sums, state["sums"], strict=True))


class Resetting(Forgetful):
    def load_state_dict(self, state):
        self.seen.clear()
        self.count = 0
        super().load_state_dict(state)


def script(track, fault, kind):
    model, optimizer, loader = parts(12)
    state = track(model, optimizer, loader, helper=kind(optimizer))
    for epoch in state.range(3):
        for number, batch in enumerate(loader):
            update(model, optimizer, batch)
            state.helper.step()
            fault(epoch, number)
    return outcome(model, report=state.helper.report())


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize("kind", [Forgetful, AllButSome, Schedule, Converting, ByAddress])
def test_what_load_state_dict_does_not_use_is_carried(kind, warned, caplog):
    assert disturbed(script, kind) == script(untracked, calm, kind)
    assert "a fault at (2, 1)" in caplog.text and warned() == []


@pytest.mark.slow
def test_what_load_state_dict_uses_and_does_not_restore_is_named(caplog):
    with pytest.raises(CoxlessError, match="is not exact"):
        disturbed(script, Resetting, fault=lambda *place: place == (1, 1) and fail_once())
    assert "load_state_dict has not restored `helper.count`, `helper.seen`." in caplog.text


@pytest.fixture
def timm_saver(monkeypatch):
    """The real class. The rest of timm is not imported, because it needs a torchvision that is built for this torch."""
    folder = Path(sys.prefix, "timm", "timm")
    if not folder.exists():
        pytest.skip("timm is not installed: `make install` puts it into a new .venv")
    helpers = {"unwrap_model": lambda model: model, "get_state_dict": lambda model, _: model.state_dict()}
    for name, within in {"timm": {}, "timm.utils": {}, "timm.utils.model": helpers}.items():
        monkeypatch.setitem(sys.modules, name, module := types.ModuleType(name))
        vars(module).update(within, __path__=[str(folder / "utils")])
    yield importlib.import_module("timm.utils.checkpoint_saver").CheckpointSaver
    del sys.modules["timm.utils.checkpoint_saver"]


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize("every", [1, 3])
def test_the_saver_of_timm_keeps_its_best_score_and_its_files(every, timm_saver, warned, tmp_path):
    def saving(track, fault, folder):
        model, optimizer, loader = parts(12)
        folder.mkdir(exist_ok=True)
        saver = timm_saver(model, optimizer, checkpoint_dir=str(folder), max_history=2)
        for epoch in track(model, optimizer, loader).range(5):
            for batch in loader:
                update(model, optimizer, batch)
            best = saver.save_checkpoint(epoch, metric=[0.5, 0.9, 0.3, 0.7, 0.6][epoch])
            fault(epoch)
        files = {each.name: torch.load(each)["state_dict"]["0.bias"].tolist() for each in folder.iterdir()}
        return outcome(model, best=best, files=files)

    expected = saving(untracked, calm, tmp_path / "plain")
    assert disturbed(saving, tmp_path / "disturbed", savepoint_every=every) == expected
    assert expected["best"] == (0.9, 1) and len(expected["files"]) == 4 and warned() == []
