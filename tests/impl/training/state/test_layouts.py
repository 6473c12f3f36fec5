"""Training gives the bits of plain torch for every memory layout, dtype and optimizer.

The gradients are small integers, and shards have 1, 2 or 4 samples. So averaging is exact in every dtype.
"""

import copy
import inspect
import tempfile
from contextlib import contextmanager
from typing import NamedTuple

import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st
from torch import nn
from torch.distributed import HashStore

from coxless.training import DataParallel, average_gradients
from coxless.training.restart import lease
from tests.impl.training.joining import TOTAL, train_all, with_a_joiner
from tests.impl.training.ranks import Crew, Harbour, with_groups
from tests.impl.training.restart.test_restart import written

BATCH = 4
DTYPES = (torch.float32, torch.float64, torch.bfloat16, torch.float16, torch.complex64)
REFUSED = ("Optimizer", "LBFGS", "SparseAdam")  # the base class, a closure, sparse gradients
OPTIMIZERS = [
    (name, kernel)
    for name, kind in inspect.getmembers(torch.optim, inspect.isclass)
    if issubclass(kind, torch.optim.Optimizer) and name not in REFUSED
    for kernel in ("for-loop", "foreach", "fused")
    if kernel in ("for-loop", *inspect.signature(kind).parameters)
]


class Layout(NamedTuple):
    shape: tuple
    order: tuple
    """The dimensions in memory, the outermost first."""
    gaps: bool = False

    def parameter(self, dtype):
        dense = torch.empty_permuted(self.shape, self.order, dtype=dtype)
        room = torch.empty_strided(self.shape, [each * (1 + self.gaps) for each in dense.stride()], dtype=dtype)
        return nn.Parameter(room.copy_(torch.randn(self.shape, generator=torch.Generator().manual_seed(0))))


CHANNELS_LAST = Layout((4, 5, 3, 3), (0, 2, 3, 1))
TRANSPOSED = Layout((9, 17), (1, 0))
USUAL = [
    CHANNELS_LAST,
    TRANSPOSED,
    Layout((2, 3, 2, 3, 2), (0, 2, 3, 4, 1)),  # channels_last_3d
    Layout((4, 5, 1, 1), (0, 2, 3, 1)),  # both contiguous and channels_last
    Layout((3, 17, 33, 1), (0, 2, 3, 1)),  # Adafactor's row variance has this shape, and other strides
    Layout((), ()),
    Layout((1,), (0,), gaps=True),  # contiguous with a stride of 2
]
layouts = st.lists(st.integers(1, 6), max_size=5).flatmap(
    lambda shape: st.builds(Layout, st.just(tuple(shape)), st.permutations(range(len(shape))), st.booleans())
)


def build(name, kernel, layouts, dtype):
    """A model and its optimizer, as close to the request as torch supports."""
    if name == "Muon":
        layouts = [each for each in layouts if len(each.shape) == 2] or [TRANSPOSED]
    if kernel == "fused":
        layouts = [each._replace(gaps=False) for each in layouts]
    if dtype.is_complex and (kernel == "fused" or name in ("Adafactor", "Muon")):
        dtype = torch.float32
    if (name, kernel) == ("SGD", "fused") and dtype.itemsize == 2:
        dtype = torch.float32  # plain torch 2.13 is no reference here: on a CPU this kernel skips blocks of 16 elements
    model = nn.ParameterList(each.parameter(dtype) for each in layouts)
    kind = getattr(torch.optim, name)
    options = {"lr": 0.05, "momentum": 0.9, "amsgrad": True, "weight_decay": 0.01}
    options |= {"fused": True} if kernel == "fused" else {"foreach": kernel == "foreach"}
    known = inspect.signature(kind).parameters
    return model, kind(model.parameters(), **{key: value for key, value in options.items() if key in known})


def backward(model, position, rows):
    generator = torch.Generator().manual_seed(position)
    samples = [torch.randint(1, 9, (BATCH, *each.shape), generator=generator).float() for each in model]
    sum((each * x[rows].mean(0)).sum().real for each, x in zip(model, samples, strict=True)).backward()


def learn(trainer, step, rank):
    backward(trainer.model, step.position, step.shard(torch.arange(BATCH)))


def plain(model, optimizer, positions):
    for position in positions:
        optimizer.zero_grad()
        backward(model, position, torch.arange(BATCH))
        optimizer.step()
    return numbers(model, optimizer)


def numbers(model, optimizer):
    return [model.state_dict(), optimizer.state_dict()["state"]]


def assert_all_equal(ranks, expected):
    for rank in ranks:
        if isinstance(rank, BaseException):
            raise rank
        torch.testing.assert_close(numbers(rank.model, rank.trainer.optimizer), expected, rtol=0, atol=0)


@contextmanager
def checkpoint_folder():
    """A folder that is removed only when no thread writes there. These crews never close their trainers."""
    with tempfile.TemporaryDirectory() as folder:
        yield folder
        written()
        for each in lease._open.copy():
            each.close()


def through_a_rejoin_and_a_restart(name, kernel, layouts, dtype, **options):
    def make(rank):
        return build(name, kernel, layouts, dtype)

    reference = make(0)
    with checkpoint_folder() as folder:
        ranks = with_a_joiner(HashStore(), make, learn, checkpoint=folder, **options)
        assert_all_equal(ranks, plain(*reference, range(TOTAL)))
        assert 0 < len(ranks[2].positions) < TOTAL
        ranks = train_all(HashStore(), 2, make, learn, total=TOTAL + 2, checkpoint=folder, **options)
        assert_all_equal(ranks, plain(*reference, range(TOTAL, TOTAL + 2)))
        assert ranks[0].positions == [TOTAL + 1, TOTAL + 2]


@pytest.mark.long
@pytest.mark.parametrize(("name", "kernel"), OPTIMIZERS)
@settings(max_examples=3)
@given(
    layouts=st.lists(layouts, min_size=1, max_size=3),
    dtype=st.sampled_from(DTYPES),
    bucket_bytes=st.sampled_from([1 << 20, 64]),
    reduce_dtype=st.sampled_from([None, torch.bfloat16, torch.float32]),
)
@example(layouts=USUAL, dtype=torch.float32, bucket_bytes=1 << 20, reduce_dtype=None)
def test_any_layout_trains_as_in_plain_torch(name, kernel, layouts, dtype, bucket_bytes, reduce_dtype):
    through_a_rejoin_and_a_restart(name, kernel, layouts, dtype, bucket_bytes=bucket_bytes, reduce_dtype=reduce_dtype)


@pytest.mark.long
@pytest.mark.parametrize("dtype", DTYPES[1:], ids=str)
@pytest.mark.parametrize(("name", "kernel"), [each for each in OPTIMIZERS if "foreach" not in each])
def test_the_usual_layouts_train_as_in_plain_torch_in_every_dtype(name, kernel, dtype):
    """On a CPU, the foreach kernels are loops over the plain ones."""
    through_a_rejoin_and_a_restart(name, kernel, USUAL, dtype)


@pytest.mark.slow
@pytest.mark.filterwarnings("error::FutureWarning")
@pytest.mark.parametrize("name", ["NAdam", "ASGD"])
def test_float32_state_of_a_bfloat16_parameter_is_not_rounded(name):
    through_a_rejoin_and_a_restart(name, "for-loop", [CHANNELS_LAST], torch.bfloat16)


def test_ranks_may_have_different_layouts_and_change_them():
    def make(rank):
        layout = CHANNELS_LAST._replace(order=[(0, 1, 2, 3), (0, 2, 3, 1), (3, 2, 1, 0)][rank])
        model = nn.ParameterList([layout.parameter(torch.float32)])
        return model, torch.optim.SGD(model.parameters(), lr=0.5, fused=True)

    def body(trainer, step, rank):
        if step.position == 2:
            trainer.model.to(memory_format=torch.channels_last)
        learn(trainer, step, rank)

    assert_all_equal(with_a_joiner(HashStore(), make, body), plain(*make(0), range(TOTAL)))


def test_a_loaded_state_follows_a_model_of_another_layout_and_dtype():
    def trainer_of(layout, dtype):
        pairs = [build("Adam", "fused", [layout], dtype) for _ in range(3)]
        models, optimizers = zip(*pairs, strict=True)
        trainer = DataParallel(Crew(Harbour(HashStore(), 1), 0), models, optimizers[:2])
        trainer.register("third", optimizers[2])
        return trainer, pairs

    saved, before = trainer_of(CHANNELS_LAST._replace(order=(0, 1, 2, 3)), torch.float32)
    loaded, after = trainer_of(CHANNELS_LAST, torch.float64)
    for pair in before:
        plain(*pair, range(3))
    loaded.load_state_dict(copy.deepcopy(saved.state_dict()))
    for old, new in zip(before, after, strict=True):
        torch.testing.assert_close(plain(*new, [3]), plain(*old, [3]), check_dtype=False, rtol=1e-5, atol=1e-6)


def test_average_gradients_gives_the_strides_of_the_parameter_also_to_a_rank_without_a_gradient():
    gradient = torch.arange(180.0).view(CHANNELS_LAST.shape)

    def averaged(group):
        parameter = CHANNELS_LAST.parameter(torch.float32)
        if group.index:
            (parameter * gradient).sum().backward()
        average_gradients(group, [parameter], 1.0)
        return parameter.grad

    expected = (gradient / 2).contiguous(memory_format=torch.channels_last)
    torch.testing.assert_close(with_groups(HashStore(), 2, averaged), [expected] * 2, check_stride=True)


def test_all_reduce_sums_by_index_whatever_the_layout_of_each_rank():
    table, sums = torch.arange(6.0).view(2, 3), []

    def body(trainer, step, rank):
        learn(trainer, step, rank)
        step.average()
        sums.append(trainer.all_reduce(table.t().contiguous().t() if rank else table))

    def make(rank):
        return build("SGD", "for-loop", [TRANSPOSED], torch.float32)

    train_all(HashStore(), 2, make, body, total=1)
    torch.testing.assert_close(sums, [2 * table] * 2)
