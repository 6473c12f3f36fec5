"""A second device. Its tensors keep their numbers in tensors on the CPU, and refuse to be mixed with those."""

import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache, partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils import backend_registration
from torch.utils._pytree import tree_leaves, tree_map_only

NAME = "fakegpu"
running: weakref.WeakSet[Any] = weakref.WeakSet()
"""The collectives that were launched on the device. Each has `is_completed`."""

_aten = torch.ops.aten
_COPIES = (_aten.copy_, _aten._foreach_copy_)
_TAKE_INDICES = (_aten.index, _aten.index_put_, _aten.index_put, _aten._index_put_impl_)
_READ = (_aten._local_scalar_dense, _aten.equal)
_logs: list[list[str]] = []
_awaited: dict[int, Any] = {}  # by the address of a storage, the collective that writes to it
_selected = threading.local()


@cache
def gpu() -> torch.device:
    """Returns a fake GPU device, for tests on a machine without a GPU.

    The first call registers it for the whole process, and must precede any backward pass.

    As with CUDA, autograd has a thread for it, and Gloo takes its tensors.
    """
    backend_registration._setup_privateuseone_for_python_backend(NAME, _Module())
    for name in ("empty.memory_format", "empty_strided", "arange.start_step"):
        packet, _, overload = name.partition(".")
        _library().impl(name, partial(_made, getattr(getattr(_aten, packet), overload or "default")), "PrivateUse1")
    _library().impl("_copy_from", _copy_from, "PrivateUse1")
    for name in ("allreduce", "broadcast"):
        setattr(dist.ProcessGroupGloo, name, _with_host_tensors(getattr(dist.ProcessGroupGloo, name)))
    is_cow = torch._C._is_cow_tensor  # by this the reducer tells that a gradient is as it was sent
    torch._C._is_cow_tensor = lambda tensor: is_cow(numbers_of(tensor))
    return torch.device(NAME, 0)


def synchronize(device: object = None) -> None:
    """Waits until each collective on the fake GPU has completed or was aborted, like `torch.cuda.synchronize`."""
    for work in list(running):
        while not work.is_completed():
            time.sleep(0.001)


@contextmanager
def blocking_copies() -> Iterator[list[str]]:
    """Records the copies to and from the fake GPU that would block on a real one, during a `with` block.

    Yields a list that gets "to the host" or "to the device" for each.
    """
    log: list[str] = []
    _logs.append(log)
    try:
        yield log
    finally:
        _logs[:] = [each for each in _logs if each is not log]


def block_stream(work: Any, numbers: Tensor) -> None:
    """Has the next operator that uses these numbers wait for the collective."""
    _awaited[numbers.untyped_storage().data_ptr()] = work


def await_writers(numbers: Tensor) -> None:
    """Waits for the collective that was given to `block_stream` with these numbers."""
    if _awaited and (work := _awaited.pop(numbers.untyped_storage().data_ptr(), None)) is not None:
        work.wait()


def selected_device() -> torch.device | None:
    """The device that this thread has chosen. With CUDA, a thread that has chosen none works on GPU 0."""
    return getattr(_selected, "device", None)


def numbers_of(tensor: Tensor) -> Tensor:
    """The tensor on the CPU that holds the numbers of one on the device; any other tensor itself."""
    return tensor.numbers if isinstance(tensor, DeviceTensor) else tensor


class DeviceTensor(Tensor):  # type: ignore[misc]  # torch's types are not followed
    """A tensor on the device."""

    numbers: Tensor
    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, numbers: Tensor) -> DeviceTensor:
        """A view of a tensor on the CPU."""
        layout = {"strides": numbers.stride(), "storage_offset": numbers.storage_offset(), "dtype": numbers.dtype}
        tensor: DeviceTensor = Tensor._make_wrapper_subclass(cls, numbers.shape, device=f"{NAME}:0", **layout)
        tensor.numbers = numbers
        return tensor

    def __repr__(self) -> str:
        return f"{self.numbers} on {self.device}"

    def __reduce_ex__(self, protocol: Any) -> Any:
        """It is saved as a tensor on the CPU."""
        return self.numbers.__reduce_ex__(protocol)

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        copy = memo.setdefault(id(self), self.detach().clone().requires_grad_(self.requires_grad))
        vars(copy).update(vars(self) | vars(copy))  # by this a parameter is known
        return copy

    def data_ptr(self) -> int:
        """The address of the numbers."""
        return int(self.numbers.data_ptr())

    def tolist(self) -> Any:
        """The numbers."""
        return self.detach().cpu().tolist()

    @classmethod
    def __torch_dispatch__(cls, operator: Any, types: object, arguments: Any = (), named: Any = None) -> Any:
        """Runs an operator on the CPU."""
        named = dict(named or {})
        given = [each for each in tree_leaves((arguments, named)) if isinstance(each, Tensor)]
        leaves = named.get("device") is not None and named["device"].type == "cpu"
        _check(
            operator.overloadpacket, given, leaves=leaves, blocks=not (named.get("non_blocking") or _lazy(arguments))
        )
        for each in given:
            if isinstance(each, DeviceTensor):
                await_writers(each.numbers)
        if "device" in named:
            named["device"] = torch.device("cpu")
        known = {id(numbers_of(each)): each for each in given}  # an operator in place returns its argument
        arguments, named = tree_map_only(Tensor, numbers_of, (arguments, named))
        result = operator(*arguments, **named)
        return result if leaves else tree_map_only(Tensor, lambda each: known.get(id(each), cls(each)), result)


def _lazy(arguments: Any) -> bool:
    """Whether the arguments of a copy say `non_blocking`."""
    return len(arguments) == 3 and arguments[2] is True


def _check(operator: Any, given: list[Tensor], *, leaves: bool, blocks: bool) -> None:
    on_host = [each for each in given if not isinstance(each, DeviceTensor)]
    if operator in _COPIES:
        for _ in on_host if blocks else ():
            _note("to the device" if isinstance(given[0], DeviceTensor) else "to the host")
    elif operator not in _TAKE_INDICES and any(each.dim() for each in on_host):
        raise RuntimeError(f"Expected all tensors to be on the same device, but {operator} got {NAME}:0 and cpu")
    elif operator in _READ or (leaves and blocks and operator is _aten._to_copy):
        _note("to the host")


def _note(direction: str) -> None:
    for log in _logs:
        log.append(direction)


def _made(operator: Any, *arguments: Any, **named: Any) -> Tensor:
    return DeviceTensor(operator(*arguments, **named | {"device": torch.device("cpu")}))


def _copy_from(source: Tensor, target: Tensor, non_blocking: bool = False) -> Tensor:
    """`torch.tensor(..., device=...)` comes here."""
    _note("to the device")
    numbers_of(target).copy_(numbers_of(source))
    return target


def _with_host_tensors(collective: Callable[..., Any]) -> Callable[..., Any]:
    def launch(group: Any, tensors: Any, *options: Any) -> Any:
        return collective(group, tree_map_only(Tensor, numbers_of, tensors), *options)

    return launch


@cache
def _library() -> Any:
    """Its kernels last as long as it does."""
    return torch.library.Library("aten", "IMPL")


class _Stream:
    """The only stream, and each event on it. Operators have ended when they return, so it is always idle."""

    def synchronize(self) -> None:
        pass

    def query(self) -> bool:
        return True

    def record_event(self) -> _Stream:
        return self


_STREAM = _Stream()


class _Module:
    """`torch.fakegpu`, the counterpart of `torch.cuda`. Random numbers come from the CPU's generator."""

    synchronize = staticmethod(synchronize)

    def is_available(self) -> bool:
        return True

    is_initialized = is_available

    def _is_in_bad_fork(self) -> bool:
        return False

    def device_count(self) -> int:
        return 1

    def current_device(self) -> int:
        return 0

    def set_device(self, index: int) -> None:
        _selected.device = torch.device(NAME, index)

    @contextmanager
    def device(self, device: torch.device) -> Iterator[None]:
        before, _selected.device = selected_device(), device
        try:
            yield
        finally:
            _selected.device = before

    def current_stream(self, device: object = None) -> Any:
        return _STREAM

    Stream = current_stream

    def stream(self, stream: object) -> AbstractContextManager[None]:
        return nullcontext()

    def manual_seed_all(self, seed: int) -> None:
        self.seed = seed

    def get_rng_state(self, device: object = None) -> Tensor:
        return torch.get_rng_state()

    def set_rng_state(self, state: Tensor, device: object = None) -> None:
        torch.set_rng_state(state)
