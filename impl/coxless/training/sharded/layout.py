"""How a model is sharded over the ranks of its replica, and the layouts that are refused."""

from collections.abc import Iterable, Iterator

import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from coxless._internal.pytorch import fsdp2
from coxless._internal.pytorch.dtensors import is_dtensor

_ONE_MESH = "Shard over all ranks of crew.device_mesh(), without pipeline, context or expert parallelism"


def is_sharded(model: nn.Module) -> bool:
    """Whether a model is under FSDP2 or has DTensor parameters. Those that FSDP has gathered may be plain tensors."""
    return any(map(fsdp2.groups_of, model.modules())) or any(map(is_dtensor, model.parameters()))


class Layout:
    """How one model is sharded within its replica: its FSDP2 parameter groups, and their data-parallel ranks."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self.modules = {module: groups for module in model.modules() if (groups := fsdp2.groups_of(module))}
        """FSDP's parameter groups, by module."""
        self._groups = [group for groups in self.modules.values() for group in groups]
        self.data_ranks = fsdp2.ranks_of(self._groups[0]) if self._groups else [dist.get_rank()]
        """The local ranks, including this one, that split the replica's batch, and over which FSDP averages."""
        self._followed: list[object] = []
        self.reshard()

    def follow(self, thing: object) -> None:
        """Reshard `thing` with the model from now on: a module under FSDP, or an object that has one, as an EMA may."""
        for held in (thing, *getattr(thing, "__dict__", {}).values()):
            for module in held.modules() if isinstance(held, nn.Module) else ():
                self._followed += fsdp2.groups_of(module)
        self.reshard()

    def reshard(self) -> None:
        """Free the parameters that FSDP has gathered, and give the modules their sharded ones back.

        All ranks of the replica have to call it, or their next all-gathers differ.
        """
        for group in (*self._groups, *self._followed):
            fsdp2.reshard(group)

    @property
    def is_gathered(self) -> bool:
        """Whether a module has gathered copies in place of its parameters, as in a forward or backward pass."""
        return not all(map(fsdp2.is_sharded, self._groups))

    def managed(self) -> Iterator[tuple[Tensor, Tensor | None]]:
        """Yield each sharded parameter that FSDP manages with its gathered copy, which is None until first gathered."""
        return (pair for group in self._groups for pair in fsdp2.parameters_of(group))

    def check(self, optimizers: Iterable[Optimizer], rank: int, size: int) -> None:
        """Raise ValueError unless the model is sharded over exactly this replica's ranks, in a supported way.

        `rank` is the local rank, and `size` the replica's rank count. The parameters of `optimizers` must pass
        `check_managed`. Under FSDP, or if they are DTensors, they must also belong to the model.
        """
        if (dist.get_rank(), dist.get_world_size()) != (rank, size):
            raise ValueError(
                f"this is rank {dist.get_rank()} of {dist.get_world_size()} in torch's process group, and rank {rank} "
                f"of {size} on its host: give each replica a group of its own, with crew.device_mesh()"
            )
        held = set(map(id, self._model.parameters()))
        widest = max(each.device_mesh.size() for each in self._model.parameters() if is_dtensor(each))
        if widest != size:
            raise ValueError(f"the model is sharded over {widest} ranks, and a replica has {size}. {_ONE_MESH}")
        for group in self._groups:
            if (ranks := fsdp2.ranks_of(group)) != self.data_ranks:
                raise ValueError(f"fully_shard got the ranks {self.data_ranks}, and also {ranks}. {_ONE_MESH}")
            if (divisor := fsdp2.divisor_of(group)) not in (None, len(ranks)):
                raise ValueError(
                    f"FSDP's gradient divide factor is {divisor}: leave it unset, and give each rank's mean loss. "
                    "DataParallel weights it by step.weight"
                )
        optimized = [each for optimizer in optimizers for group in optimizer.param_groups for each in group["params"]]
        for each in optimized:
            if id(each) not in held and (self._groups or is_dtensor(each)):
                raise ValueError(
                    f"the optimizer has a parameter of shape {tuple(each.shape)} that the sharded model lacks: make "
                    "the optimizer after fully_shard and before any forward pass, and give DataParallel all modules"
                )
        self.check_managed(optimized)
        for name, buffer in self._model.named_buffers():
            if is_dtensor(buffer):
                raise ValueError(f"buffer {name!r} is a DTensor: make it a plain tensor, or a frozen parameter")

    def check_managed(self, optimized: Iterable[Tensor]) -> None:
        """Raise ValueError if a parameter in `optimized` requires a gradient, and FSDP does not average that gradient.

        Nothing is checked if the replica has only one data-parallel rank.
        """
        if len(self.data_ranks) == 1:
            return
        managed = {id(each) for each, _ in self.managed()}
        for each in optimized:
            if each.requires_grad and id(each) not in managed:
                names = (repr(name) for name, held in self._model.named_parameters() if held is each)
                raise ValueError(
                    f"FSDP does not manage parameter {next(names, f'of shape {tuple(each.shape)}')}, so the ranks of "
                    "a replica would train it apart: call fully_shard on the whole model too"
                )
