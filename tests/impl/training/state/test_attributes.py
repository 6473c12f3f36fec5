"""A plain attribute of a module is training state once it has changed."""

from collections import deque
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.distributed import HashStore

from coxless._internal.trees.mapping import copied
from coxless._internal.trees.packing import digest_of
from coxless.errors import LoopRuleError
from coxless.training import DataParallel
from tests.impl.training.loops.returning import assert_close, dies, job, loop
from tests.impl.training.ranks import TIMEOUT, Crew, Harbour, build, loss_of, rows_at

pytestmark = pytest.mark.usefixtures("loopback")
TOTAL, CHANGED = 5, 2


class Net(nn.Module):
    def __init__(self, scale=1.0, offset=0.0):
        super().__init__()
        self.layers, _ = build(0)
        self.scale, self.offset, self.calls, self.doomed, self.act = scale, offset, 0, 1.0, torch.tanh
        self.factors, self.table, self.recent = [1.0], {"a": (1.0, None)}, deque([1.0], maxlen=2)
        self.temperature, self.config = torch.ones(()), SimpleNamespace(gain=1.0)

    def forward(self, x):
        self.calls += 1
        self.hidden = self.layers(x)
        self.prior = torch.distributions.Normal(self.hidden, 1.0)
        factor = self.scale * sum(self.factors) * self.table["a"][0] * self.config.gain * self.recent[0]
        factor *= getattr(self, "added", 1.0) * getattr(self, "doomed", 3.0)
        return self.act(self.hidden) * float(factor) / self.temperature + self.offset + self.calls / 10


CHANGES = {
    "a number": lambda model: setattr(model, "scale", model.scale * 2),
    "a number of numpy": lambda model: setattr(model, "scale", np.float32(model.scale * 2)),
    "a list": lambda model: model.factors.append(0.5),
    "a deque": lambda model: model.recent.extend([model.recent[0] * 2] * 2),
    "a dictionary": lambda model: model.table.update(a=(model.table["a"][0] * 2, "b")),
    "a tensor in place": lambda model: model.temperature.data.mul_(2),
    "another tensor": lambda model: setattr(model, "temperature", model.temperature * 2),
    "a new attribute": lambda model: setattr(model, "added", getattr(model, "added", 1) * 2),
    "a deleted attribute": lambda model: delattr(model, "doomed"),
    "the config": lambda model: setattr(model.config, "gain", model.config.gain * 2),
    "a submodule of the same class": lambda model: model.layers.__setitem__(1, nn.ReLU(inplace=True)),
}


def trainer_of(model, crew=None, **options):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return DataParallel(crew or Crew(Harbour(HashStore(), 1), 0), model, optimizer, timeout=TIMEOUT, **options)


def learn(model, step):
    loss_of(model, step.shard(rows_at(step.position))).backward()


def plain(change):
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for position in range(TOTAL):
        optimizer.zero_grad()
        if position == CHANGED:
            change(model)
        loss_of(model, rows_at(position)).backward()
        optimizer.step()
    return model.state_dict()


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_a_change_is_made_once_by_a_repeated_step_and_reaches_a_restarted_rank(store, change):
    def script(crew):
        trainer, failed = trainer_of(model := Net(), crew), False
        model.rank = crew.member.rank
        trainer.local("failed")
        for step in trainer.steps(TOTAL):
            dies(crew, 1, when=step.position == CHANGED + 1)
            with step:
                before = digest_of(trainer.state_dict())
                if step.position == CHANGED:
                    change(model)
                learn(model, step)
                sent.add(before == digest_of(trainer.state_dict()))
                if step.position == CHANGED and not failed:
                    failed = True
                    raise MemoryError
        assert model.rank == crew.member.rank
        return model.state_dict()

    sent = set()
    assert_close(job(store, 2, script), plain(change))
    assert sent == {True}


def test_a_change_between_two_loops_is_made_once_on_a_restarted_rank(store):
    def script(crew):
        trainer = trainer_of(model := Net(), crew)
        loop(trainer, CHANGED, lambda step: learn(model, step))
        CHANGES["a list"](model)
        loop(trainer, TOTAL, lambda step: (dies(crew, 1, when=step.position > CHANGED), learn(model, step)))
        return model.state_dict()

    assert_close(job(store, 2, script), plain(CHANGES["a list"]))


def change_all(model, step):
    for change in CHANGES.values() if step.position == CHANGED else ():
        change(model)
    learn(model, step)


def test_a_resume_restores_what_has_changed_into_the_scripts_objects_and_keeps_an_edit(tmp_path):
    first = trainer_of(trained := Net(), checkpoint=tmp_path)
    loop(first, TOTAL, lambda step: change_all(trained, step))
    first._driver.close(None)
    trainer = trainer_of(model := Net(offset=7.0), checkpoint=tmp_path)
    factors, temperature = model.factors, model.temperature
    loop(trainer, TOTAL + 1, lambda step: learn(model, step))
    assert (model.offset, model.calls, model.scale, model.layers[1].inplace) == (7, TOTAL + 1, 4, True)
    assert (factors, temperature.item(), model.temperature.item()) == ([1, 0.5], 1, 4)


def test_a_load_of_an_earlier_state_takes_later_changes_back():
    trainer = trainer_of(model := Net())
    loop(trainer, 1, lambda step: learn(model, step))
    earlier = copied(trainer.state_dict())
    loop(trainer, CHANGED + 1, lambda step: change_all(model, step))
    trainer.load_state_dict(earlier)
    assert digest_of(trainer.state_dict()) == digest_of(earlier)
    assert (model.calls, model.factors, model.doomed, model.temperature.item()) == (1, [1], 1, 1)
    assert not hasattr(model, "added")


class Caches(nn.Module):
    """It makes a mask that cannot be saved and a hook in its first pass, and has layers with notes of torch."""

    def __init__(self):
        super().__init__()
        self.rnn, self.last = nn.GRU(6, 4), nn.utils.spectral_norm(nn.Linear(4, 2))
        self.mask, self.length, self.is_hooked = None, 0, False

    def forward(self, x):
        if self.length != len(x):
            self.mask, self.length = range(len(x)), len(x)
        if not self.is_hooked:
            self.is_hooked = bool(self.last.register_forward_hook(lambda *_: None))
        return self.last(self.rnn(x[list(self.mask)])[0])


def test_what_each_process_makes_for_itself_is_neither_refused_nor_saved():
    trainer = trainer_of(model := Caches())
    for step in trainer.steps(TOTAL):
        trainer.evaluate(lambda batch: model(batch).sum(), torch.ones(step.position // 2 + 1, 6), batch_size=9)
        with model.last.register_forward_hook(lambda *_: None):
            model(torch.ones(step.position // 2 + 1, 6)).sum().backward()
    assert "attributes" not in trainer.state_dict()


@pytest.mark.parametrize(
    ("change", "named"),
    [
        (lambda model: setattr(model, "act", torch.sin), "attribute 'act' to a builtin"),
        (lambda model: setattr(model, "config", SimpleNamespace(gain=2.0)), "attribute 'config' to a SimpleNamespace"),
        (lambda model: model.layers.__setitem__(1, nn.GELU()), "'layers.1' from ReLU to GELU"),
        (lambda model: model.layers.append(nn.Tanh()), "'layers.3' from nothing to Tanh"),
        (lambda model: model.layers.register_forward_hook(lambda *_: None), "'layers' with other hooks"),
    ],
)
def test_a_change_that_cannot_be_saved_is_refused_and_rolled_back(change, named):
    trainer = trainer_of(model := Net())
    with pytest.raises(LoopRuleError, match=named):
        loop(trainer, TOTAL, lambda step: (step.position == CHANGED and change(model), learn(model, step)))
    assert trainer.position == model.calls == CHANGED
    assert (model.act, model.config.gain, repr(model)) == (torch.tanh, 1, repr(Net()))
    assert not model.layers._forward_hooks
