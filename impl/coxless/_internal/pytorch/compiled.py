"""Keeps hooks out of what `torch.compile` traces, or lets it trace them without a graph break."""

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from importlib import import_module
from typing import Any

import torch


def skip_frames(function: Callable[..., Any], *, within: bool = True) -> None:
    """Keeps `torch.compile` from compiling a call of the function, and all `within` it. A graph may still inline it."""
    frames = torch._C._dynamo.eval_frame
    actions = frames._FrameAction
    skip = frames._FrameExecStrategy(actions.SKIP, actions.SKIP if within else actions.DEFAULT)
    frames.set_code_exec_strategy(function.__code__, skip)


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
