"""What the library computes of a script's tensors works with any size, type and layout."""

from types import SimpleNamespace

import pytest
import torch

from coxless._internal.trees.checksum import checksum
from coxless._internal.trees.pieces import PIECE_BYTES, has_nan, same_bits
from coxless.savepoints.inferred_state.variables.attributes import Attributes
from coxless.savepoints.rank.loops.hooks import _only_allocates
from coxless.savepoints.rank.resumes import fingerprint

pytestmark = pytest.mark.filterwarnings("ignore:Sparse CSR tensor support", "ignore:ComplexHalf support")


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.complex64])
@pytest.mark.parametrize("view", [torch.flatten, torch.t, torch.conj])
def test_a_tensor_beyond_the_limit_of_dot_has_its_norm_and_its_sum(monkeypatch, dtype, view):
    def dot(one, other):
        assert len(one) <= 16
        return torch.dot(one, other)

    monkeypatch.setattr(fingerprint, "_LONGEST", 64)
    monkeypatch.setattr(torch.Tensor, "dot", dot)
    ((_, _, norm, total),) = fingerprint.of_weights({"flat": view(torch.arange(150).view(3, 50).to(dtype))})["weights"]
    assert (norm**2, total) == pytest.approx((sum(each**2 for each in range(150)), sum(range(150))))


@pytest.mark.parametrize("dtype", [torch.float16, torch.float8_e5m2, torch.complex32])
def test_a_nan_is_found_and_a_sum_that_overflows_is_none(dtype):
    assert [has_nan(torch.tensor([5e4, 5e4, last]).to(dtype)) for last in (1.0, torch.nan)] == [False, True]


@pytest.mark.parametrize("layout", [torch.sparse_coo, torch.sparse_csr])
def test_a_sparse_batch_whose_dense_form_fits_into_no_memory_has_a_checksum(layout):
    def graph(column, weight):
        edges = torch.sparse_coo_tensor([[0, 5], [1, column]], [1.0, weight], (8, 1 << 50), check_invariants=True)
        return checksum(edges.to_sparse(layout=layout))

    assert graph(7, 1.0) == (graph(7, 1.0)[0], True)
    assert len({graph(7, 1.0), graph(8, 1.0), graph(7, 2.0)}) == 3


def test_the_checksum_of_a_batch_that_is_read_in_pieces_is_that_of_the_whole():
    batch = torch.arange(PIECE_BYTES // 8 + 1024).view(1024, -1).t()
    assert checksum(batch) == checksum(batch.contiguous())


@pytest.mark.parametrize("name", ["float16", "float8_e4m3fn", "float8_e8m0fnu", "float4_e2m1fn_x2", "complex32"])
def test_a_history_of_scalars_of_a_rare_type_is_carried_also_under_autocast(name):
    history, restored = [], []
    with torch.autocast("cpu"):
        watched = Attributes({"history": history})
        history.append(list(torch.arange(160, dtype=torch.uint8).view(getattr(torch, name))))
        Attributes({"history": restored}).load_state_dict(watched.state_dict())
    assert all(same_bits(*pair) for pair in zip(history[0], restored[0], strict=True))


@pytest.mark.parametrize("layout", [torch.sparse_coo, torch.sparse_csr])
@pytest.mark.parametrize("factor", [0, 1])
def test_a_step_of_a_warm_up_from_zero_counts_if_it_has_sparse_gradients(layout, factor):
    weight = torch.eye(2).to_sparse(layout=layout).requires_grad_()
    weight.grad = weight.detach() * factor
    assert _only_allocates(SimpleNamespace(param_groups=[{"lr": 0, "params": [weight]}])) == (not factor)
