"""RNG states as text, which compares at little cost, fits into JSON, and leaves a worker without shared memory."""

import base64
import json
import random
import sys
from array import array
from collections.abc import Iterable, Mapping
from importlib import import_module
from marshal import dumps
from typing import Any

import torch

from coxless._internal.trees import released_generators
from coxless._internal.trees.bits import tensor_from

ACCELERATOR = "accelerator"
"""The names of the devices' generators begin with it."""


def is_generator(value: object) -> bool:
    """Whether this is a generator of torch, Python or numpy that has a state."""
    if isinstance(value, torch.Generator | random.Random):
        return not isinstance(value, random.SystemRandom)
    numpy = sys.modules.get("numpy.random")
    return numpy is not None and isinstance(value, numpy.Generator | numpy.RandomState)


def state_of(generator: Any) -> str:
    """The state of a generator, or of the module `random` or `numpy.random`."""
    return _encoded(_read(generator))


class StateReader:
    """Gives `state_of` a generator again and again, and encodes it only after it has changed."""

    def __init__(self, generator: Any) -> None:
        self._generator = generator
        self._last: tuple[object, str] = None, ""

    def __call__(self) -> str:
        """Return the present state."""
        raw, last = _read(self._generator), self._last
        comparable = dumps(raw, 2) if isinstance(raw, dict) else raw  # numpy's holds arrays
        if comparable != last[0]:
            self._last = last = comparable, _encoded(raw)
        return last[1]


def _read(generator: Any) -> Any:
    """Bytes for torch, a tuple for Python, and a dictionary for numpy."""
    if isinstance(generator, (torch.Generator, _OfDevice)):
        return generator.get_state().numpy().tobytes()
    if hasattr(generator, "getstate"):
        version, words, gauss = generator.getstate()
        return version, tuple(words), gauss
    return generator.get_state(legacy=False) if hasattr(generator, "get_state") else generator.bit_generator.state


def _encoded(raw: Any) -> str:
    if isinstance(raw, bytes):
        return _text(raw)
    if isinstance(raw, tuple):
        version, words, gauss = raw
        return f"{version} {json.dumps(gauss)} {_text(array('I', words))}"
    return json.dumps(raw, default=lambda words: {"dtype": words.dtype.str, "bytes": _text(words.tobytes())})


def set_state(generator: Any, state: str) -> None:
    """Undo `state_of`."""
    if type(state) is not str:  # from the checkpoint of a release
        state = released_generators.text_of(state)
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


def capture(*devices: torch.device) -> dict[str, str]:
    """The states of the global generators, with that of each visible device. It makes no context on any.

    An accelerator that nothing has used yet is left alone.

    Args:
        devices: Those of the model, in the order of its parameters. By default, the accelerator's current one.
    """
    found, kind = of_process(), _accelerator(devices)
    if kind is not None and getattr(torch.get_device_module(kind), "is_initialized", lambda: True)():
        found |= _by_role(kind, devices)
    return {name: state_of(each) for name, each in found.items()}


def restore(states: Mapping[str, str], *devices: torch.device) -> None:
    """Undo `capture`, which another process may have called for other devices."""
    if "numpy" in states:
        import_module("numpy.random")
    found = of_process()
    if of_devices(states) and (kind := _accelerator(devices)) is not None:
        if hasattr(module := torch.get_device_module(kind), "init"):
            module.init()  # or a seed that torch has put off until the first use would overwrite the states
        found |= _by_index(kind) | _by_role(kind, devices)
    for name in found.keys() & states.keys():
        set_state(found[name], states[name])


def of_devices(states: Mapping[str, str]) -> dict[str, str]:
    """The part of a `capture` that belongs to the accelerator."""
    return {name: state for name, state in states.items() if name.startswith(ACCELERATOR)}


def unsaved_devices(states: Mapping[str, str], *devices: torch.device) -> list[torch.device]:
    """Those of a model's devices after the first for which a `capture` has no state."""
    further = [each for each in dict.fromkeys(devices) if _is_accelerator(each)][1:]
    return [each for place, each in enumerate(further, 1) if f"{ACCELERATOR} {place}" not in states]


def is_accelerator_gone(states: Mapping[str, str], *devices: torch.device) -> bool:
    """Whether a `capture` comes from a process that used an accelerator, and this one has none."""
    return bool(of_devices(states)) and _accelerator(devices) is None


def _by_index(kind: torch.device) -> dict[str, _OfDevice]:
    """The devices' generators, under names that only checkpoints of earlier releases have."""
    indices = range(torch.get_device_module(kind).device_count())
    return {f"{ACCELERATOR}:{index}": _OfDevice(torch.device(kind.type, index)) for index in indices}


def _by_role(kind: torch.device, devices: Iterable[torch.device]) -> dict[str, _OfDevice]:
    """The devices' generators, under names that also hold for a rank that resumes on other devices.

    Those of the model are named by their order. Any other, such as that of an untracked teacher, is named by its
    distance from the first.
    """
    module = torch.get_device_module(kind)
    own = list(dict.fromkeys(each.index for each in devices if each.type == kind.type and each.index is not None))
    first, *further = own or [module.current_device() if hasattr(module, "current_device") else 0]
    names = {index: f"{ACCELERATOR} {index - first:+}" for index in range(module.device_count())}
    names |= {first: ACCELERATOR} | {index: f"{ACCELERATOR} {place}" for place, index in enumerate(further, 1)}
    return {name: _OfDevice(torch.device(kind.type, index)) for index, name in names.items()}


class _OfDevice:
    """The default generator of an accelerator."""

    def __init__(self, device: torch.device) -> None:
        self._device, self._module = device, torch.get_device_module(device)

    def get_state(self) -> torch.Tensor:
        return self._module.get_rng_state(self._device)

    def set_state(self, state: torch.Tensor) -> None:
        self._module.set_rng_state(state, self._device)


def _is_accelerator(device: torch.device) -> bool:
    return device.type not in ("cpu", "meta")


def _accelerator(devices: Iterable[torch.device]) -> torch.device | None:
    if (device := next(filter(_is_accelerator, devices), None)) is not None:
        return device
    found = torch.accelerator.current_accelerator(check_available=True)
    return found if found is not None and torch.get_device_module(found).is_available() else None
