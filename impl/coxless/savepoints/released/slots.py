"""Presents converted trees to the engine as the slots of a savepoint. No tensor is copied."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from coxless._internal.trees import generators
from coxless.savepoints import trees
from coxless.savepoints.slots import Index, Reader, Readers
from coxless.savepoints.trees import SHARED

Tree = dict[str, Any]
_PLACE = "coxless_place"


def tree_of(
    parameters: Mapping[str, Tensor],
    buffers: Mapping[str, Tensor | None],
    optimizers: Mapping[str, Mapping[Any, Any]],
    settings: Mapping[str, Any],
    *,
    shared: Mapping[str, Any] = {},
    own: Mapping[str, Any] = {},
) -> Tree:
    """A rank's tree as `SlotEngine.take` builds it. What is not given is empty, and the generators stay as they are.

    Args:
        parameters: By the names that `Tensors` gives them.
        buffers: Likewise.
        optimizers: By the name of each, its state by the name of the parameter.
        settings: Entries of `Settings.state_dict`.
        shared: Further entries of the large state, such as "gradients".
        own: Entries of the small state, such as "tracked", "generators" and "loaders".
    """
    large = {"parameters": parameters, "buffers": buffers, "optimizers": optimizers}
    nothing = ("rare", "gradients", "loaders", "lengths", "constants", "lists by rank")
    small = {name: dict[str, Any]() for name in nothing} | {
        "loops": [],
        "variables": {"variables": {}, "changes": {}, "rare": []},
        "tracked": [],
        "settings": {"groups": {}, "schedulers": {}, "scalers": {}, "evaluating": [], "frozen": [], **settings},
        "objects": {"own": {"values": {}, "others": {}, "metrics": {}}, "on_device": [], "large": []},
        "generators": {"generators": {}, "process": generators.capture(), "seeds": [torch.initial_seed()]},
        "hooks": 0,
        "ddp": {"ddp": []},
        "modules": [""],
        "streams": {"seeds": {}, "differed": {}},
    }
    return {SHARED: {**large, "gradients": {}, "objects": {}, "in place": {}, **shared}, "own": {**small, **own}}


def placed(tensor: Tensor, device: torch.device | str, dtensor: Tree | None = None) -> Tensor:
    """The same memory, to be restored on this device. dtensor: see `Stored.dtensor`."""
    alias = tensor.detach()
    setattr(alias, _PLACE, {"device": str(device), "dtensor": dtensor})
    return alias


def resume_from(session: Any, trees_by_rank: Sequence[Tree] | Callable[[int], Tree], step: int | None = None) -> None:
    """Let the engine that is made next resume these trees, with any number of ranks.

    Args:
        session: It has a `released` checkpoint.
        trees_by_rank: One for each old rank. A function is called only for those that this rank has to read.
        step: From which the steps are counted on; by default the checkpoint's position.
    """
    client, released = session.client, session.released
    tree, size = (
        (trees_by_rank, released.size) if callable(trees_by_rank) else (trees_by_rank.__getitem__, len(trees_by_rank))
    )
    client.resume = Readers(lambda rank: _Slot(tree(rank), rank), size)
    client.step = max(client.step, released.position if step is None else step)


class _Slot(Reader):
    """Its offsets are virtual: each tensor has a range of them to itself."""

    _RANGE = 1 << 48

    def __init__(self, tree: Tree, rank: int) -> None:
        flat = trees.Flattened(tree)
        self._tensors = list(flat.tensors.values())
        self._stored = [
            trees.described(name, each, rank, number * self._RANGE)._replace(**getattr(each, _PLACE, {}))
            for number, (name, each) in enumerate(flat.tensors.items())
        ]
        self.number = self.size = 0
        self.index = Index(flat.text, {each.name: each for each in self._stored}, {})

    def verify(self) -> tuple[int, int, None]:
        return 0, 0, None

    def read(self, offset: int, length: int) -> memoryview:
        number, start = divmod(offset, self._RANGE)
        tensor, stored = self._tensors[number].detach(), self._stored[number]
        if not tensor.is_cpu or [*tensor.stride()] != stored.stride or tensor.is_conj() or tensor.is_neg():
            tensor = torch.empty_strided(stored.shape, stored.stride, dtype=tensor.dtype, device="cpu").copy_(tensor)
        return memoryview(tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8).numpy())[start : start + length]
