"""The parameter groups of `fully_shard`, without the import of its package."""

from typing import Any

from torch import Tensor, nn


def groups_of(module: nn.Module) -> list[Any]:
    """The groups of parameters that FSDP gathers for this module. Empty if `fully_shard` was not called on it."""
    if not hasattr(module, "_get_fsdp_state"):
        return []
    state = module._get_fsdp_state()
    groups = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
    return [group for group in groups if group is not None]


def ranks_of(group: Any) -> list[int]:
    """The ranks over which a group averages its gradients."""
    return list(group.mesh_info.mesh.mesh.flatten().tolist())


def divisor_of(group: Any) -> float | None:
    """What `set_gradient_divide_factor` was given, or None."""
    return getattr(group, "gradient_divide_factor", None)


def parameters_of(group: Any) -> list[tuple[Tensor, Tensor | None]]:
    """Each sharded parameter, and the gathered one that autograd sees. That is None before the first forward pass."""
    return [(each.sharded_param, getattr(each, "_unsharded_param", None)) for each in group.fsdp_params]


def is_sharded(group: Any) -> bool:
    """Whether the modules have their sharded parameters now, and not gathered ones."""
    return bool(group.is_sharded)


def reshard(group: Any) -> None:
    """Free the gathered parameters. Unlike `FSDPModule.reshard`, it also works after an error in a forward pass."""
    group._to_sharded()
