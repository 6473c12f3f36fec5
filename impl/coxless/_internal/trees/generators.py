"""RNG states as text, which compares at little cost, fits into JSON, and leaves a worker without shared memory."""

from __future__ import annotations

import base64
import json
import random
import sys
from array import array
from collections.abc import Mapping
from importlib import import_module
from typing import Any

import torch

from coxless._internal.trees.bits import memory_of, tensor_from


def is_generator(value: object) -> bool:
    """Whether this is a generator of torch, Python or numpy that has a state."""
    if isinstance(value, torch.Generator | random.Random):
        return not isinstance(value, random.SystemRandom)
    numpy = sys.modules.get("numpy.random")
    return numpy is not None and isinstance(value, numpy.Generator | numpy.RandomState)


def state_of(generator: Any) -> str:
    """The state of a generator, or of the module `random` or `numpy.random`."""
    if isinstance(generator, torch.Generator | _OfDevice):
        return _text(memory_of(generator.get_state()))
    if hasattr(generator, "getstate"):
        version, words, gauss = generator.getstate()
        return f"{version} {json.dumps(gauss)} {_text(array('I', words))}"
    of_numpy = generator.get_state(legacy=False) if hasattr(generator, "get_state") else generator.bit_generator.state
    return json.dumps(of_numpy, default=lambda words: {"dtype": words.dtype.str, "bytes": _text(words.tobytes())})


def set_state(generator: Any, state: str) -> None:
    """Undo `state_of`."""
    if type(state) is not str:  # from the checkpoint of a release
        state = import_module("coxless_deprecated.checkpoints.generators").text_of(state)
    if isinstance(generator, torch.Generator | _OfDevice):
        generator.set_state(tensor_from(base64.b64decode(state)))
    elif hasattr(generator, "setstate"):
        version, gauss, words = state.split()
        generator.setstate((int(version), tuple(array("I", base64.b64decode(words))), json.loads(gauss)))
    elif hasattr(generator, "set_state"):
        generator.set_state(json.loads(state, object_hook=_array))
    else:
        generator.bit_generator.state = json.loads(state, object_hook=_array)


def _text(data: Any) -> str:
    return base64.b64encode(data).decode()


def _array(node: dict[str, Any]) -> Any:
    if "bytes" not in node:
        return node
    return sys.modules["numpy"].frombuffer(base64.b64decode(node["bytes"]), dtype=node["dtype"])


def of_process() -> dict[str, Any]:
    """The global generators of torch's CPU, of Python, and of numpy if that is imported."""
    found = {"torch": torch.default_generator, "python": random, "numpy": sys.modules.get("numpy.random")}
    return {name: each for name, each in found.items() if each is not None}


def capture(device: torch.device | None = None) -> dict[str, str]:
    """The states of the global generators.

    Args:
        device: The model's device. By default, the accelerator's current one. An accelerator that nothing has used
            yet is left alone.
    """
    found, device = of_process(), _accelerator(device)
    if device is not None and getattr(torch.get_device_module(device), "is_initialized", lambda: True)():
        found["accelerator"] = _OfDevice(device)
    return {name: state_of(each) for name, each in found.items()}


def restore(states: Mapping[str, str], device: torch.device | None = None) -> None:
    """Undo `capture`, which another process may have called for another device."""
    if "numpy" in states:
        import_module("numpy.random")
    found, device = of_process(), _accelerator(device)
    if device is not None:
        found["accelerator"] = _OfDevice(device)
    for name in found.keys() & states.keys():
        set_state(found[name], states[name])


class _OfDevice:
    """The default generator of an accelerator."""

    def __init__(self, device: torch.device) -> None:
        self._device, self._module = device, torch.get_device_module(device)

    def get_state(self) -> torch.Tensor:
        return self._module.get_rng_state(self._device)

    def set_state(self, state: torch.Tensor) -> None:
        self._module.set_rng_state(state, self._device)


def reseed_accelerator() -> None:
    """Put the generator of the current accelerator back to its initial seed, if anything has used that device."""
    if (device := _accelerator(None)) is not None:
        module = torch.get_device_module(device)
        if getattr(module, "is_initialized", lambda: False)():
            module.manual_seed(module.initial_seed())


def _accelerator(device: torch.device | None) -> torch.device | None:
    if device is not None and device.type not in ("cpu", "meta"):
        return device
    # In this order: torch 2.6 raises if it is asked for an accelerator that it lacks.
    found = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None
    return found if found is not None and torch.get_device_module(found).is_available() else None
