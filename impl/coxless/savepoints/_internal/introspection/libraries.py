"""What is known about libraries: whose code is the script's, and which objects and attributes are the process's own."""

import sys
import traceback
from collections.abc import Collection, Mapping
from itertools import dropwhile
from types import FrameType, TracebackType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from coxless._internal.introspection.frames import package_of, stack
from coxless._internal.introspection.packages import HANDLES, LIGHTNING, REPORTERS, in_packages, is_installed
from coxless.savepoints._internal.introspection.started import started_packages

_FRAMEWORKS = frozenset(
    {"coxless", "coxless_traces", "torch", "torchdata", "torchvision", "numpy", "pandas", "accelerate", "datasets"}
    | {"transformers", "tokenizers", "lightning", "pytorch_lightning", "lightning_fabric", "deepspeed", "_pytest"}
)
_MACHINERY = frozenset(
    {"coxless", "coxless_traces", "torch", "numpy", "_pytest", "accelerate.state"}
    | {"tokenizers", "pyarrow", "datasets.table", "triton", "litdata.streaming.item_loader"}
    | {f"{each}.{part}" for each in LIGHTNING for part in ("trainer", "loops", "strategies", "plugins", "connector")}
    | sys.stdlib_module_names
)
_DATA = frozenset(
    {"argparse", "types", "collections", "configparser", "queue", "random", "multiprocessing.sharedctypes", "array"}
    | {"_hashlib", "_blake2", "_sha3", "_queue", "ctypes", "numpy.ma", "numpy.random", "torch.distributions"}
    | {"torch.amp.grad_scaler", "torch.cuda.amp.grad_scaler", "torch.cpu.amp.grad_scaler", "torch.nn.utils"}
    | {f"torch.utils.data.{each}" for each in ("dataset", "sampler", "distributed", "datapipes")}
    | {"torch.distributed.algorithms.model_averaging", "graphlib", "xml.etree.ElementTree", "email.message"}
)
"""The parts of `_MACHINERY` whose objects hold a script's state."""

WRAPPERS = frozenset({"torch.nn.parallel", "torch.distributed", "torch._dynamo", "torch.jit", "torch.fx"})


class Without(NamedTuple):
    """Among the objects that are left alone: only these attributes of the owner are saved in another way."""

    owner: object
    names: Collection[str]
    is_tracked: bool = False
    """The owner itself stands earlier among them, and its other attributes are watched nevertheless."""


def is_machinery(cls: type) -> bool:
    """Whether its instances are immutable, hold only caches, or have state that `track` restores or asks for."""
    if issubclass(cls, Optimizer):
        return any(in_packages(each.__module__, WRAPPERS | {"accelerate", *LIGHTNING}) for each in cls.__mro__)
    if issubclass(cls, torch.optim.lr_scheduler.LRScheduler):  # torch's own methods cover all attributes
        return all(in_packages(getattr(cls, name).__module__, {"torch"}) for name in ("state_dict", "load_state_dict"))
    if issubclass(cls, DataLoader | bytearray | torch.Tensor | np.ndarray):
        return False
    return in_packages(cls.__module__, _MACHINERY) and not in_packages(cls.__module__, _DATA)


def is_framework(namespace: Mapping[str, Any]) -> bool:
    """Whether the globals of this module are known to keep no state of the script's."""
    package = package_of(namespace)
    return any(package in each for each in (_FRAMEWORKS, REPORTERS, HANDLES, _MACHINERY))


def is_script(namespace: Mapping[str, Any], home: str) -> bool:
    """Whether the module with these globals is the user's: not installed, started by the command, or of `home`."""
    package = package_of(namespace)
    if package in (home, "__main__"):
        return True
    if is_framework(namespace):
        return False
    return not is_installed(namespace) or package in started_packages()


def script_frames() -> list[FrameType]:
    """The script's functions that are running, from the innermost."""
    callers = dropwhile(lambda each: package_of(each.f_globals) == "coxless", stack())
    found = [each for each in callers if is_script(each.f_globals, "__main__")]
    # Beyond its top level lies only what has started it, such as a profiler.
    is_top = [each.f_code.co_name == "<module>" and each.f_globals.get("__name__") == "__main__" for each in found]
    return found[: is_top.index(True) + 1] if any(is_top) else found


def place_in_script(trace: TracebackType | None) -> str | None:
    """The file and line at which an error has left the script's own code, or else was raised."""
    lines = list(traceback.walk_tb(trace))
    own = [(frame, line) for frame, line in lines if is_script(frame.f_globals, "__main__")] or lines
    return f"{own[-1][0].f_code.co_filename}:{own[-1][1]}" if own else None


def is_subclass(cls: type, module: str, name: str) -> bool:
    base = getattr(sys.modules.get(module), name, None)
    return base is not None and issubclass(cls, base)
