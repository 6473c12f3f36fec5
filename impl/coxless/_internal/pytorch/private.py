"""Accessors for the private parts of tensors, modules, optimizers and autograd."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_flatten as tree_flatten
from torch.utils._pytree import tree_leaves as tree_leaves
from torch.utils._pytree import tree_map as tree_map
from torch.utils._pytree import tree_unflatten as tree_unflatten

from coxless._internal.patching import wrapped

CALL_OF_A_MODULE = torch.nn.Module._call_impl
"""The method that runs a module's hooks and its forward pass."""
# --- Tensors

write_count: Callable[[Tensor], int] = attrgetter("_version")
"""As `version_of`, at less cost. It raises for an inference tensor."""


def storage_id(tensor: Tensor) -> int:
    """The identity of its storage. Unlike `data_ptr()`, it survives `share_memory_()`."""
    return int(tensor.untyped_storage()._cdata)


def version_of(tensor: Tensor) -> int:
    """How many writes torch has counted. It counts none through `.data`, and none for an inference tensor."""
    return 0 if tensor.is_inference() else write_count(tensor)


def is_view(tensor: Tensor) -> bool:
    """Whether autograd knows a tensor as a view of another."""
    return tensor._base is not None


def copy_each(targets: Sequence[Tensor], sources: Sequence[Tensor | None]) -> None:
    """Copy many tensors in one call."""
    torch._foreach_copy_(targets, sources)


def scale_each(tensors: Sequence[Tensor], factor: float) -> None:
    """Multiply many tensors in place, in one call."""
    torch._foreach_mul_(tensors, factor)


def sparse_parts(tensor: Tensor) -> tuple[Tensor, Tensor]:
    """The indices and the values of a sparse tensor, also of one that is not coalesced."""
    return tensor._indices(), tensor._values()


def lazy_clone(tensor: Tensor) -> Tensor:
    """A copy-on-write clone. Raises RuntimeError for memory that torch has not allocated."""
    return tensor._lazy_clone()


def address_of(tensor: Tensor) -> int:
    """The address of its storage. Unlike `data_ptr()`, it does not make a copy-on-write tensor copy its memory."""
    return int(torch._C._data_address(tensor))


def mark_copy_on_write(tensor: Tensor) -> None:
    """Make a tensor's storage copy-on-write, until any write. The clone is dropped at once, so nothing is copied."""
    tensor._lazy_clone()


def is_copy_on_write(tensor: Tensor) -> bool:
    """Whether nothing can have written to a tensor since `mark_copy_on_write`."""
    return bool(torch._C._is_cow_tensor(tensor))


def use_count(storage: torch.UntypedStorage) -> int:
    """How many tensors and storages refer to this memory."""
    return int(torch._C._storage_Use_Count(storage._cdata))


def custom_device_type() -> str:
    """The name of the accelerator that an extension of torch has added."""
    return str(torch._C._get_privateuse1_backend_name())


def wrapping_torch_save(wrapper: Callable[..., Any]) -> AbstractContextManager[None]:
    """As `wrapped`, for the function with which `torch.save` opens its file, however the script has imported it."""
    return wrapped(torch.serialization, "_open_zipfile_writer", wrapper)


def wrapping_torch_archiving(wrapper: Callable[..., Any]) -> AbstractContextManager[None]:
    """As `wrapped`, for the function with which `torch.save` writes an object into its open archive."""
    return wrapped(torch.serialization, "_save", wrapper)


# --- Modules

CHILDREN, PARAMETERS, BUFFERS = "_modules", "_parameters", "_buffers"
"""The attributes of a module that hold its own, by name. An entry may be None."""
MODULE_HOOKS = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")
MODULE_CACHES = ("_compiled_call_impl", "_flat_weights", "_flat_weight_refs", "_initialize_hook", "_load_hook")
MODULE_INTERNALS = frozenset({*vars(nn.Module()), *MODULE_CACHES})
"""The attributes that torch keeps in any module, and its caches."""
TOOL_PREFIXES = ("__", "_dynamo", "_torchdynamo", "_fsdp", "_is_fsdp")
"""How the names begin under which torch's tools keep their notes in a module."""
DDP_EXTRAS = ("_comm_hooks", "mixed_precision", "_delay_all_reduce_params", "bucket_bytes_cap_list")
"""A plain DDP has none of these."""

children_of: Callable[[nn.Module], dict[str, Any]] = attrgetter(CHILDREN)
own_parameters_of: Callable[[nn.Module], dict[str, Any]] = attrgetter(PARAMETERS)
buffers_of: Callable[[nn.Module], dict[str, Any]] = attrgetter(BUFFERS)
non_persistent_buffers_of: Callable[[nn.Module], set[str]] = attrgetter("_non_persistent_buffers_set")


def uncompiled(module: Any) -> Any:
    """The module that `torch.compile` was given; any other as it is."""
    return dict(children_of(module).items()).get("_orig_mod", module) if isinstance(module, nn.Module) else module


WRAPPED = ("_orig_mod", "_checkpoint_wrapped_module")
"""The names under which `torch.compile` and activation checkpointing hold a module."""


def unwrapped(module: nn.Module) -> nn.Module:
    """The module within such wrappers; any other as it is."""
    children = vars(module).get(CHILDREN)
    inner = next((children[each] for each in WRAPPED if each in children), None) if isinstance(children, dict) else None
    return module if inner is None else unwrapped(inner)


def without_wrappers(name: str) -> str:
    """The dotted name that a module or a parameter would have without such wrappers."""
    return ".".join(each for each in name.split(".") if each not in WRAPPED)


def communication_hooks_of(ddp: nn.Module) -> Sequence[tuple[Any, Any]]:
    """The communication hooks of a DDP, each with its state."""
    return getattr(ddp, "_comm_hooks", ())


def allows_uneven_inputs(ddp: Any) -> bool:
    """Whether a DDP is within `join()`."""
    return bool(ddp._join_config.enable)


# --- Optimizers and schedulers

LAST_RATES, STEP_COUNT, INNER_SCHEDULERS, SWITCHES = "_last_lr", "_step_count", "_schedulers", "_milestones"
"""Attributes of a scheduler, and keys of its `state_dict`."""
OPTIMIZER_CACHES = ("_opt_called", "_numel_cache")


def has_scheduler(optimizer: Optimizer) -> bool:
    """Whether a scheduler was made for an optimizer."""
    return hasattr(optimizer.step, "_wrapped_by_lr_sched")


def has_load_hooks(optimizer: Optimizer) -> bool:
    """Whether hooks on an optimizer's `load_state_dict` can be registered. A wrapper may not have called `__init__`."""
    return "_optimizer_load_state_dict_post_hooks" in vars(optimizer)


def mark_stepped(optimizer: Optimizer) -> None:
    """Mark a restored optimizer as stepped. Else its scheduler warns that it steps first."""
    optimizer._opt_called = True


def notes_of(scaler: object) -> object:
    """What a GradScaler notes of each optimizer in a step. Its `update` begins a new object."""
    return getattr(scaler, "_per_optimizer_states", None)


# --- Autograd


def saved_by(node: Any, name: str) -> Any:
    """An argument that a node of the graph keeps for its backward pass, or None."""
    return getattr(node, f"_saved_{name}", None)
