"""torch's global switches that decide which numbers a step gives."""

from collections.abc import Callable
from functools import partial
from operator import attrgetter
from typing import Any

import torch

_Access = tuple[Callable[[], Any], Callable[[Any], object]]
"""A getter and a setter."""


def _attribute(path: str) -> _Access:
    owner, _, name = f"backends.{path}".rpartition(".")
    return partial(attrgetter(f"backends.{path}"), torch), lambda value: setattr(attrgetter(owner)(torch), name, value)


def _attention(kernel: str) -> _Access:
    return getattr(torch.backends.cuda, f"{kernel}_sdp_enabled"), getattr(torch.backends.cuda, f"enable_{kernel}_sdp")


_PRECISIONS = ("", "cudnn.", "mkldnn.", "cuda.matmul.", "cudnn.conv.", "cudnn.rnn.")
_PRECISIONS_ON_CPUS = ("mkldnn.matmul.", "mkldnn.conv.", "mkldnn.rnn.")
_FLAGS = (
    *("cudnn.enabled", "cudnn.benchmark", "cudnn.deterministic", "mkldnn.enabled", "mkldnn.deterministic"),
    *(f"cuda.matmul.allow_{each}_reduced_precision_reduction" for each in ("fp16", "bf16")),
    "cuda.matmul.allow_fp16_accumulation",
)
_SWITCHES: dict[str, list[_Access]] = {
    "default_dtype": [(torch.get_default_dtype, torch.set_default_dtype)],
    "default_device": [(torch.get_default_device, torch.set_default_device)],
    "num_threads": [(torch.get_num_threads, torch.set_num_threads)],
    "deterministic_algorithms": [
        (
            lambda: (
                torch.are_deterministic_algorithms_enabled(),
                torch.is_deterministic_algorithms_warn_only_enabled(),
            ),
            lambda value: torch.use_deterministic_algorithms(value[0], warn_only=value[1]),
        )
    ],
    "detect_anomaly": [
        (
            lambda: (torch.is_anomaly_enabled(), torch.is_anomaly_check_nan_enabled()),
            lambda value: torch.autograd.set_detect_anomaly(*value),
        )
    ],
    "float32_precision": [  # Each of these writes some of the later ones.
        (torch.get_float32_matmul_precision, torch.set_float32_matmul_precision),
        _attribute("cudnn.allow_tf32"),
        *(_attribute(f"{each}fp32_precision") for each in _PRECISIONS + _PRECISIONS_ON_CPUS),
    ],
    **{f"{each}_sdp": [_attention(each)] for each in ("flash", "mem_efficient", "math", "cudnn")},
    **{each: [_attribute(each)] for each in _FLAGS},
}


class Switch:
    """Settings that belong together, as an object with one field."""

    def __init__(self, settings: list[_Access]) -> None:
        self._settings, self._last = settings, tuple[Any, ...]()

    @property
    def value(self) -> tuple[Any, ...]:
        """It is the same object for as long as it is equal."""
        if (now := tuple(_read(get) for get, _ in self._settings)) != self._last:
            self._last = now
        return self._last

    @value.setter
    def value(self, value: tuple[Any, ...]) -> None:
        for (get, put), wanted in zip(self._settings, value, strict=False):
            if wanted is not None and _read(get) != wanted:
                put(wanted)
        self._last = value


def switches() -> dict[str, Switch]:
    """All of them, by a path that savepoints store."""
    return {f"<torch {name}>": Switch(settings) for name, settings in _SWITCHES.items()}


def _read(get: Callable[[], Any]) -> Any:
    try:
        return get()
    except AttributeError, RuntimeError:  # This torch lacks it, or the script has mixed the two APIs for TF32.
        return None
