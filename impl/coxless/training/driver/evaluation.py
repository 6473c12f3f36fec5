"""One rank's share of `DataParallel.evaluate`."""

import copy
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader

from coxless._internal.pytorch.private import tree_flatten, tree_unflatten
from coxless.training.driver.replica import Replica
from coxless.training.group.epoch_group import EpochGroup


class Evaluation:
    """The sum of a function over the batches of a dataset. The batches do not depend on the participants."""

    def __init__(
        self,
        replica: Replica,
        function: Callable[[Any], Any],
        dataset: Any,
        batch_size: int,
        seed: Callable[[int], None],
        options: dict[str, Any],
    ) -> None:
        """Split the indices of `dataset` into consecutive batches of at most `batch_size`, without loading any.

        `function` gets a batch, and returns sums over its samples. `seed(n)` seeds the RNGs for batch number n.
        `options` are for torch's DataLoader.

        Raises:
            TypeError: The dataset is not map-style.
            ValueError: The dataset is empty, or `batch_size` is below 1.
        """
        if batch_size < 1:
            raise ValueError(f"batch_size is {batch_size}: a batch has at least 1 sample")
        if not (hasattr(dataset, "__len__") and hasattr(dataset, "__getitem__")):
            raise TypeError(
                f"a {type(dataset).__name__} cannot be divided among the ranks: give evaluate() a map-style dataset, "
                "or a tensor of sample numbers"
            )
        if not len(dataset):
            raise ValueError(f"the {type(dataset).__name__} has no samples to evaluate")
        self._function, self._dataset, self._seed, self._options = function, dataset, seed, options
        self._replica, self._model = replica, replica.state.model
        samples = range(len(dataset))
        self._batches = [samples[start : start + batch_size] for start in samples[::batch_size]]

    def total(self, group: EpochGroup | None, device: torch.device) -> Any:
        """Return the sum of the evaluated function over the whole dataset, in the structure of that function's result.

        This rank evaluates its share of the batches, and the sums are all-reduced in the process group `group`, on
        `device`. With None for `group`, this replica evaluates all batches. Raises CollectiveError if a rank is gone.
        """
        numbers, replica = range(len(self._batches)), self._replica
        of_replica = numbers if group is None else numbers[group.index :: group.size]
        mine = of_replica[replica.part :: replica.parts]
        # A rank without a batch has to learn the shapes, and FSDP needs equally many forward passes on its ranks.
        passes = max(1, len(of_replica[:: replica.parts]))
        sums, structure = self._sums([*mine, *[0] * (passes - len(mine))], len(mine))
        replica.reshard()
        flat = torch.cat([each.flatten() for each in sums]).to(device)
        replica.add_up(flat)
        if group is not None:
            with replica.together("evaluate()"):
                group.all_reduce(flat)
        parts = zip(flat.cpu().split([each.numel() for each in sums]), sums, strict=True)
        return tree_unflatten([part.view(like.shape) if like.dim() else part.item() for part, like in parts], structure)

    def outcome(self, total: Any, earlier: dict[object, Any], device: torch.device, *, in_vain: bool) -> Any:
        """Return `total`, or what takes its place if it is None because the ranks have given up.

        If the step is repeated anyway (`in_vain`), that only has to be something that the loop body can compute with:
        the function's last result, which `earlier` keeps, or else an estimate from one batch.
        """
        key = getattr(self._function, "__code__", None)
        if total is None and in_vain:
            if key in earlier:
                return copy.deepcopy(earlier[key])
            sums, structure = self._sums([0], 1)
            self._replica.reshard()
            whole = [each * (len(self._dataset) / len(self._batches[0])) for each in sums]
            return tree_unflatten([each if each.dim() else each.item() for each in whole], structure)
        total = self.total(None, device) if total is None else total
        if key is not None:
            earlier[key] = copy.deepcopy(total)
        return total

    def _sums(self, numbers: list[int], counted: int) -> tuple[list[Tensor], Any]:
        """Evaluate the batches with the indices `numbers`, and add up the results of the first `counted` of them.

        The rest are padding: they show the result's shapes, and give FSDP's ranks equally many forward passes. Return
        one float64 sum for each leaf of the function's result, and that result's pytree structure.
        """
        modes = [(module, module.training) for module in self._model.modules()]
        batches = [list(self._batches[number]) for number in numbers]
        loader = iter(DataLoader(self._dataset, batch_sampler=batches, **self._options))
        sums: list[Tensor] = []
        self._model.train(False)
        try:
            for place, number in enumerate(numbers):
                self._seed(number)
                with torch.no_grad():
                    leaves, structure = tree_flatten(self._function(next(loader)))
                parts = [_as_tensor(leaf) for leaf in leaves or [None]]
                if sums and [each.shape for each in sums] != [each.shape for each in parts]:
                    raise ValueError("the function of evaluate() returns other shapes for another batch: return sums")
                parts = parts if place < counted else list(map(torch.zeros_like, parts))
                sums = [each + part for each, part in zip(sums, parts, strict=True)] if sums else parts
        finally:
            for module, training in modes:
                module.training = training
        return sums, structure


def _as_tensor(leaf: Any) -> Tensor:
    try:
        return torch.as_tensor(leaf, dtype=torch.float64, device="cpu")
    except TypeError, ValueError:
        raise TypeError(
            f"the function of evaluate() returns a {type(leaf).__name__}: return the sums over its batch, as a number, "
            "a tensor, or a tuple or dictionary of them"
        ) from None
