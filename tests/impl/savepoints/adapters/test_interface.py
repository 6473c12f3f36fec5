"""A small engine in the manner of ZeRO, and the adapter that a user would write for it."""

import itertools

import pytest
import torch

from coxless.adapters import Adapter, register
from coxless.errors import CoxlessError, StateMismatchError
from coxless.savepoints.rank.state.tensors import Tensors
from coxless.savepoints.rank.state.things import Things
from tests.impl.savepoints.rank.tracked.kit import calm, disturbed, outcome, seed, untracked

pytestmark = pytest.mark.usefixtures("warned")


class Engine:
    """Its optimizer has the master weights only during a step. It updates at every second call."""

    def __init__(self):
        self.model = torch.nn.Linear(3, 1, bias=False)
        self.master = self.model.weight.detach().double()
        self.optimizer = torch.optim.Adam([self.master], lr=0.1)
        self.optimizer.param_groups[0]["params"] = []
        self.calls, self.total, self.losses, self.handles = 0, 0, [], iter(itertools.repeat(0))
        self.model.weight.uses = self.model.weight.cached = 0

    def train(self):
        weight, loss = self.model.weight, self.model(torch.randn(4, 3)).square().mean()
        self.total, self.calls = self.total + torch.autograd.grad(loss, weight)[0], self.calls + 1
        self.losses.append(loss.item() + next(self.handles))
        weight.uses, weight.cached = weight.uses + 1, (each for each in ())
        if self.calls % 2 == 0:
            self.master.grad, self.total = self.total.double(), 0
            self.optimizer.param_groups[0]["params"] = [self.master]
            self.optimizer.step()
            self.optimizer.param_groups[0]["params"] = []
            weight.detach().copy_(self.master)

    def state_dict(self):
        raise AssertionError("it would be a collective")

    load_state_dict = state_dict


@register(Engine)
class EngineAdapter(Adapter):
    def parts(self):
        return [self.target.model, self.target.optimizer]

    def tensors(self):
        return {"master": self.target.master}

    def state_dict(self):
        return {"calls": self.target.calls}

    def load_state_dict(self, state):
        self.target.calls = state["calls"]

    def left_alone(self):
        return [(self.target, ["calls", "total"]), self.target.handles, (self.target.model.weight, ["cached"])]

    def can_save(self):
        return self.target.calls % 2 == 0


def script(track, fault, adapter=lambda engine: engine, calls=2):
    seed()
    engine = Engine()
    for step in track(engine=adapter(engine)).range(6):
        for _ in range(calls):
            engine.train()
        if step == 3:
            fault()
    return outcome(engine.model, master=engine.master.tolist(), losses=engine.losses, uses=engine.model.weight.uses)


def test_an_engine_resumes_through_its_adapter_and_what_that_does_not_name_is_carried(verdicts, warned):
    assert disturbed(script) == script(untracked, calm)
    assert (verdicts, warned()) == (["exact"], [])


def test_no_savepoint_is_taken_while_the_adapter_puts_it_off(verdicts):
    assert disturbed(script, EngineAdapter, 3) == script(untracked, calm, calls=3)
    assert verdicts == ["exact"]


def test_an_adapter_that_never_allows_a_savepoint_is_named(warned, monkeypatch):
    monkeypatch.setattr("coxless.savepoints.rank.state.adapters._LONG", 4)
    disturbed(script, type("Busy", (EngineAdapter,), {"can_save": lambda _: False}), fault=calm)
    assert "`adapter` has allowed no savepoint for 4 iterations" in warned()[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("methods", "finding"),
    [
        ({"load_state_dict": lambda *_: None}, "the state_dict of `engine`"),
        ({"after_load": lambda self: self.target.master.mul_(1 + 1e-12)}, "(adapter) master"),
    ],
)
@pytest.mark.usefixtures("inexact")
def test_the_check_of_a_resume_names_what_an_adapter_has_lost(verdicts, methods, finding):
    disturbed(script, type("Faulty", (EngineAdapter,), methods))
    assert finding in verdicts[0]


def test_a_refusal_comes_before_the_first_step():
    engines = []

    class Refusing(EngineAdapter):
        def check(self, tracked):
            engines.append(tracked[0])
            raise ValueError("no offload")

    with pytest.raises((ValueError, CoxlessError), match="no offload"):
        disturbed(script, Refusing, max_attempts=1)
    assert {each.calls for each in engines} == {0}


def test_another_number_of_ranks_is_refused_by_default():
    with pytest.raises(StateMismatchError, match="Engine cannot be divided"):
        EngineAdapter(Engine()).check_resize()


def test_the_large_state_is_not_copied_on_its_way_to_the_slot():
    (things := Things()).add(engine := Engine())
    assert Tensors(things).state_dict()["parameters"]["(adapter) master"] is engine.master


class Layer(torch.nn.Linear):
    pass


@register(f"{__name__}.Layer")
class LayerAdapter(Adapter):
    def parts(self):
        return [self.target]


def test_an_adapter_applies_to_subclasses_and_to_layers():
    (things := Things()).add(model := torch.nn.Sequential(type("Derived", (Layer,), {})(1, 1)))
    assert [each.target for each in things.adapters.values()] == [model[0]]
    assert things.modules == {"": model}


@pytest.mark.usefixtures("inexact")
def test_a_module_that_has_an_adapter_and_is_not_tracked_is_named(warned):
    def forgetful(track, _):
        teacher = Layer(1, 1)
        for _ in track().range(2):
            teacher(torch.ones(1))

    disturbed(forgetful)
    assert "`teacher`, a Layer that is not tracked" in warned()[0]


@pytest.mark.parametrize("kinds", [(), ("Engine",), (3,), (EngineAdapter,)])
def test_register_refuses_what_names_no_class_of_a_library(kinds):
    with pytest.raises(TypeError, match=r"write @register\(Engine\)"):
        register(*kinds)
