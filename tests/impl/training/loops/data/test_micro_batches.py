"""The micro-batches of a batch have its samples, and give its gradient."""

from collections import UserDict, namedtuple
from types import MappingProxyType

import pytest
import torch
from torch import nn

from coxless.training.data.micro_batches import MicroBatches

Pair = namedtuple("Pair", "x y")


def micro_batches(batch, max_samples, parameters):
    return MicroBatches(batch, max_samples).scaled(parameters)


class Encoding(UserDict):
    """Like a BatchEncoding of transformers."""

    def __init__(self, data, tokenizer):
        super().__init__(data)
        self.tokenizer = tokenizer


@pytest.mark.slow
@pytest.mark.parametrize("max_samples", [1, 2, 3, 4, 10, 11, 12])
@pytest.mark.parametrize("sparse", [False, True])
def test_the_mean_losses_of_the_pieces_give_the_gradient_of_the_whole_batch(max_samples, sparse):
    model = nn.Sequential(nn.Embedding(5, 3, sparse=sparse), nn.Linear(3, 3), nn.Tanh(), nn.Linear(3, 1)).double()
    model[1].bias.requires_grad_(False)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    batch = torch.randint(5, (11,)), torch.randn(11, 1).double()
    whole = torch.autograd.grad(nn.functional.mse_loss(model(batch[0]), batch[1]), trained)
    for x, y in micro_batches(batch, max_samples, iter([*model.parameters(), model[3].weight])):
        nn.functional.mse_loss(model(x), y).backward()
    torch.testing.assert_close([each.grad.to_dense() for each in trained], [each.to_dense() for each in whole])


def test_the_pieces_are_the_fewest_and_as_even_as_possible():
    for length in range(1, 20):
        for most in range(1, 22):
            pieces = list(micro_batches(torch.arange(length), most, []))
            sizes = [len(piece) for piece in pieces]
            assert torch.cat(pieces).tolist() == list(range(length))
            assert max(sizes) <= min(most, min(sizes) + 1)
            assert len(pieces) == len(MicroBatches(torch.arange(length), most)) == len(range(0, length, most))


def test_containers_keep_their_types_and_only_what_has_a_row_per_sample_is_cut():
    x, scalar = torch.arange(4), torch.tensor(7)
    batch = {
        "pair": Pair(x, [x.numpy(), None]),
        "text": Encoding({"ids": x, "words": list("abcd")}, "bpe"),
        "fixed": MappingProxyType({"x": x}),
        "other": (scalar, 0.5, "name", ["cat", "dog"]),
    }
    _, last = micro_batches(batch, 2, [])
    assert last["pair"].x.tolist() == last["pair"].y[0].tolist() == last["fixed"]["x"].tolist() == [2, 3]
    assert (last["text"]["ids"].tolist(), last["text"]["words"], last["text"].tokenizer) == ([2, 3], ["c", "d"], "bpe")
    assert (last["other"], last["pair"].y[1]) == (batch["other"], None)
    assert len(batch["text"]["ids"]) == 4
    assert list(micro_batches(list("abc"), 2, [])) == [["a"], ["b", "c"]]


@pytest.mark.parametrize("batch", [None, [], {}, torch.zeros(0, 3), (torch.zeros(0), 1)])
def test_a_batch_without_samples_has_no_pieces(batch):
    assert (list(micro_batches(batch, 2, [])), len(MicroBatches(batch, 2))) == ([], 0)


@pytest.mark.parametrize("end", ["exhausted", "break", "error"])
def test_gradients_are_not_scaled_after_the_loop(end):
    weight = torch.ones((), requires_grad=True)
    try:
        for _ in micro_batches(torch.zeros(4), 2, [weight]):
            if end == "break":
                break
            if end == "error":
                raise KeyError
    except KeyError:
        weight.backward()  # while the traceback is alive
    else:
        weight.backward()
    assert weight.grad == 1


def test_a_batch_that_fits_comes_as_it_is_and_without_hooks():
    weight, batch = torch.ones((), requires_grad=True), [torch.zeros(4)]
    assert [(piece is batch, weight._backward_hooks) for piece in micro_batches(batch, 4, [weight])] == [(True, None)]


@pytest.mark.parametrize(
    ("batch", "most", "error", "told"),
    [
        (None, 0, ValueError, "max_samples is 0"),
        (None, 2.0, TypeError, "max_samples is 2.0"),
        (None, True, TypeError, "max_samples is True"),
        ((torch.zeros(3), torch.zeros(4)), 9, ValueError, r"lengths \[3, 4\]"),
        (object(), 2, TypeError, "cannot be cut"),
    ],
)
def test_what_cannot_be_cut_is_refused_at_the_call(batch, most, error, told):
    with pytest.raises(error, match=told):
        micro_batches(batch, most, [])
