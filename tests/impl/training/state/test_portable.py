"""What is unusual in a state survives a transfer and a resume, or is refused after the first updates."""

import dataclasses
import enum
import io
from collections import defaultdict
from contextlib import nullcontext

import pytest
import torch
from torch import nn

from coxless._internal.pytorch import serialization
from coxless._internal.trees.packing import digest_of, pack, unpack
from coxless.errors import LoopRuleError, StateMismatchError
from coxless.training import DataParallel
from coxless.training.driver.journal import FinalState
from tests.impl.training.loops.returning import assert_close, dies, job
from tests.impl.training.ranks import TIMEOUT, Crew, Harbour, build, loss_of, plainly_trained, rows_at
from tests.impl.training.restart.test_restart import written

pytestmark = pytest.mark.usefixtures("loopback")


class Rounding(enum.Enum):
    NEAREST = 1


@dataclasses.dataclass(frozen=True)
class Format:
    rounding: Rounding = Rounding.NEAREST
    dtype: torch.dtype = torch.int8


class Coded(torch.Tensor):
    """Holds its numbers in inner tensors, as low-bit moments and weights do. Its only operator is `detach`."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, codes, scale, form=Format()):
        made = torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32)
        made.codes, made.scale, made.form = codes, scale, form
        return made

    def __tensor_flatten__(self):
        return ["codes", "scale"], [self.form]

    @classmethod
    def __tensor_unflatten__(cls, inner, context, *_):
        return cls(inner["codes"], inner["scale"], *context)

    @classmethod
    def __torch_dispatch__(cls, operator, types, arguments=(), named=None):
        if operator is not torch.ops.aten.detach.default:
            raise NotImplementedError(operator)
        return cls(arguments[0].codes, arguments[0].scale, arguments[0].form)


def coded(shape, value=0):
    return Coded(torch.full(shape, value, dtype=torch.int8), torch.tensor(0.01))


class Unusual(torch.optim.Optimizer):
    """Has a subclass, integers, a string, a nested float64 tensor, one counter for all, and a counting attribute."""

    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.count = 0

    def step(self):
        parameters = self.param_groups[0]["params"]
        shared = self.state[parameters[0]].get("shared", torch.zeros(()))
        shared += 1
        self.count += 1
        for each in parameters:
            state = self.state[each]
            if not state:
                bits, master = torch.zeros(each.shape, dtype=torch.uint8), [each.detach().double()]
                state.update(moment=coded(each.shape), bits=bits, mode="sign", master=master, shared=shared)
            assert (state["mode"], state["moment"].form, state["master"][0].dtype) == ("sign", Format(), torch.float64)
            state["moment"].codes += each.grad.sign().char()
            state["bits"] ^= 1
            rate = state["moment"].scale * (1 + state["bits"]) / state["shared"] / self.count
            each.data.copy_(state["master"][0].sub_(rate * state["moment"].codes))


def train(crew, total, *, seed=0, killed_at=None, **options):
    model = build(0)[0]
    model.frozen = nn.Parameter(coded((3,), seed), requires_grad=False)
    model.register_buffer("table", coded((3,)))
    trainer = DataParallel(crew, model, Unusual(model[:].parameters()), timeout=TIMEOUT, **options)
    kept = trainer.keep(total=(mine := coded((2,))))
    for step in trainer.steps(total):
        model.table.codes += 1
        mine.codes += 2
        dies(crew, 1, when=step.position == killed_at)
        loss_of(model, step.shard(rows_at(step.position))).backward()
    assert kept.total is mine
    return [*(each.detach() for each in model[:].parameters()), model.frozen.codes, model.table.codes, mine.codes]


def expected(total):
    model = build(0)[0]
    plainly_trained(model, Unusual(model.parameters()), map(rows_at, range(total)))
    codes = coded((3,)).codes, coded((3,), total).codes, coded((2,), 2 * total).codes
    return [*(each.detach() for each in model.parameters()), *codes]


@pytest.mark.slow
def test_a_restarted_rank_gets_subclasses_and_unusual_optimizer_state(store):
    assert_close(job(store, 2, lambda crew: train(crew, 6, seed=crew.member.number - 1, killed_at=3)), expected(6))


def test_subclasses_and_unusual_optimizer_state_resume(store, tmp_path):
    for seed, total in enumerate((3, 6)):
        result = train(Crew(Harbour(store, 1), 0), total, seed=seed, checkpoint=tmp_path)
        written()
    assert_close([result], expected(6))
    assert torch.load(max(tmp_path.glob("*.pt")), weights_only=True)["position"] == 6


def test_the_state_that_is_kept_after_a_loop_keeps_its_ties():
    kept = FinalState({"one": (counter := torch.zeros(())), "other": counter}).state_dict()
    assert kept["one"] is kept["other"] is not counter


def test_a_file_selects_only_among_loaded_subclasses_of_tensor():
    serialization.save({"weight": coded((2,))}, file := io.BytesIO())
    file.seek(0)
    saved = torch.load(file)
    assert digest_of(saved) == digest_of({"weight": coded((2,))})
    saved["weight"]["(subclass)"] = ["os", "system"]
    with pytest.raises(StateMismatchError, match=r"os\.system, a class that this script has not loaded"):
        serialization.with_subclasses(saved)


def test_a_subclass_is_refused_if_it_cannot_be_taken_apart():
    class Closed(torch.Tensor):
        __torch_dispatch__ = Coded.__torch_dispatch__

    assert unpack(*pack([coded((2,), 5)]))[0].codes.tolist() == [5, 5]
    with pytest.raises(TypeError, match=r"a Closed has no memory of its own.*\(at \[0\]\).*__tensor_flatten__"):
        pack([torch.Tensor._make_wrapper_subclass(Closed, (2,))])
    with pytest.raises(TypeError, match="a function cannot be sent"):
        pack(Coded(torch.zeros(1), torch.zeros(1), coded))


class Tagged(torch.Tensor):
    pass


def flat(optimizer, each, state):
    state.setdefault("moment", vars(optimizer).setdefault("flat", torch.zeros(99))[: each.numel()])


@pytest.mark.parametrize(
    ("change", "told"),
    [
        (
            lambda _, each, state: state.update(last=each.grad),
            "'last' in the state of Odd shares memory with a gradient",
        ),
        (lambda _, each, state: state.update(own=each.data), "'own' .* shares memory with a parameter"),
        (lambda _, each, state: state.update(a=(both := torch.zeros(4)), b=both[2:]), "'a' .* shares memory with 'b'"),
        (flat, "'moment' .* shares memory with the attribute 'flat'"),
        (lambda _, each, state: state.update(seen=defaultdict(int)), "a defaultdict would arrive as a plain dict"),
        (lambda _, each, state: state.update(a=torch.zeros(1).as_subclass(Tagged)), "Tagged.* as a plain tensor"),
        (lambda own, *_: vars(own).setdefault("sums", torch.zeros(1)).add_(1), r"Odd\.sums changes in each update"),
        (lambda own, *_: vars(own).setdefault("table", torch.ones(3)), None),
        (lambda _, each, state: state.update(zip("ab", torch.zeros(4).split(2), strict=True)), None),
    ],
)
def test_optimizer_state_that_would_not_survive_is_refused_after_the_first_updates(store, change, told):
    class Odd(torch.optim.SGD):
        def step(self):
            change(self, each := self.param_groups[0]["params"][0], self.state[each])

    model = build(0)[0]
    trainer = DataParallel(Crew(Harbour(store, 1), 0), model, Odd(model.parameters()), timeout=TIMEOUT)

    def loop():
        for step in trainer.steps(4):
            loss_of(model, rows_at(step.position)).backward()

    with nullcontext() if told is None else pytest.raises(LoopRuleError, match=told):
        loop()
    assert trainer.position in ((4,) if told is None else (1, 2))
