"""What `torch.compile` needs: it must not trace the guard, and two collectives that it writes must reach the guard."""

import inspect
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from importlib import import_module
from typing import Any

import torch
import torch.distributed as dist


def skip_frames(function: Callable[..., Any]) -> None:
    """Keeps `torch.compile` from compiling a call of the function, and all within it. A graph may still inline it."""
    frames = torch._C._dynamo.eval_frame
    skip = frames._FrameExecStrategy(frames._FrameAction.SKIP, frames._FrameAction.SKIP)
    frames.set_code_exec_strategy(function.__code__, skip)


def never_trace(*classes: type) -> None:
    """Keeps `torch.compile` out of the methods, and of all that they call. Torch's C++ calls them within compiled code.

    `torch.compiler.disable` would import the compiler into each script, and add to each collective.
    """
    for function in [each for owner in classes for each in vars(owner).values() if inspect.isfunction(each)]:
        skip_frames(function)
        vars(function)["_torchdynamo_disable"] = True  # against inlining


def uncompiled_hook(hook: Callable[..., None]) -> Callable[..., None]:
    """As `torch.compiler.disable`, whose wrapper costs more than the hook in a step that is not compiled."""
    disabled, is_compiling = torch.compiler.disable(hook), torch.compiler.is_compiling
    return lambda *arguments: disabled(*arguments) if is_compiling() else hook(*arguments)


def unbroken_forward_hook(tell: Callable[[torch.nn.Module], None]) -> Callable[..., None]:
    """Return a forward hook that calls `tell` with its module, and breaks no graph, which `fullgraph=True` forbids.

    Within a graph it does so once, while that is traced.
    """
    disabled = torch.compiler.disable(tell)

    def while_tracing(module: torch.nn.Module) -> bool:
        tell(module)
        return True

    torch.compiler.assume_constant_result(while_tracing)

    def hook(module: torch.nn.Module, *_: object) -> None:
        (while_tracing if torch.compiler.is_compiling() else disabled)(module)

    import_module("torch._dynamo.eval_frame").skip_code(hook.__code__)  # or it would be compiled for each module
    return hook


@cache
def trace_as(kind: type, function: Callable[..., Any]) -> None:
    """Have `torch.compile` trace `function` in place of a call of `kind`, a class that it cannot trace."""
    substitute = import_module("torch._dynamo").substitute_in_graph
    substitute(kind, is_embedded_type=True, skip_signature_check=True)(function)


@contextmanager
def global_hooks_expected() -> Iterator[None]:
    """Within this a compiled module does not warn of global hooks. Filters that the script adds meanwhile stay."""
    warnings.filterwarnings("ignore", r"Using `torch.compile\(module\)` when there are global hooks")
    added = warnings.filters[0]
    try:
        yield
    finally:
        with suppress(ValueError):
            warnings.filters.remove(added)  # type: ignore[attr-defined]


@contextmanager
def rerouted() -> Iterator[None]:
    """Within this the two call the group's methods. Torch's C++ hands only the others to a group in Python."""
    with torch.library._scoped_library("_c10d_functional", "IMPL") as library:
        for key in ("CPU", "CUDA"):  # torch's own kernels are for all devices, and yield to these
            library.impl("all_gather_into_tensor_out", _all_gather, key)
            library.impl("reduce_scatter_tensor_out", _reduce_scatter, key)
        yield


def _all_gather(tensor: torch.Tensor, size: int, group: Any, *, out: torch.Tensor) -> torch.Tensor:
    torch._C._distributed_c10d._register_work(out, _resolve(group).all_gather_single(out, tensor.contiguous()))
    return out


def _reduce_scatter(tensor: torch.Tensor, op: str, size: int, group: Any, *, out: torch.Tensor) -> torch.Tensor:
    options = dist.ReduceScatterOptions()
    options.reduceOp = getattr(dist.ReduceOp, op.upper())
    work = _resolve(group).reduce_scatter_single(out, tensor.contiguous(), options)
    torch._C._distributed_c10d._register_work(out, work)
    return out


def _resolve(group: Any) -> Any:
    return dist.distributed_c10d._resolve_process_group(group) if isinstance(group, str) else group
