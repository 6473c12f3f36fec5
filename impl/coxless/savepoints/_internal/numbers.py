"""Trees for values that hold numbers and nothing else: constants, arrays, and generators of random numbers."""

import datetime
import json
import pathlib
import random
from typing import Any

import numpy as np
import torch

from coxless._internal.trees import released_generators
from coxless._internal.trees.bits import memory_of, tensor_from
from coxless._internal.trees.generators import set_state, state_of
from coxless.savepoints._internal.introspection.kinds import NotCarriedError

SMALL_BYTES = 1024
"""A tensor or an array of up to this size is no part of its own."""
_BIT_GENERATORS = ("MT19937", "PCG64", "PCG64DXSM", "Philox", "SFC64")


def bytes_tree(data: bytes) -> Any:
    """A few bytes as text, and many as a tensor."""
    return data.hex() if len(data) <= SMALL_BYTES else tensor_from(data)


def bytes_from(tree: Any) -> bytes:
    """The inverse of `bytes_tree`."""
    return bytes.fromhex(tree) if isinstance(tree, str) else bytes(memory_of(tree))


def array_tree(value: Any) -> list[Any]:
    """A numpy array or scalar."""
    if value.dtype.kind not in "biufcSUmM":
        raise NotCarriedError(f"a numpy array of {value.dtype}")
    return [value.dtype.str, list(value.shape), bytes_tree(value.tobytes())]


def array_from(tree: list[Any]) -> Any:
    """The inverse of `array_tree`. A scalar comes as an array without dimensions."""
    dtype, shape, data = tree
    return np.frombuffer(bytes_from(data), dtype=dtype).reshape(shape).copy()


def constant_tree(value: Any) -> list[Any]:
    """A constant other than a member of an enumeration."""
    if type(value).__module__ == "numpy":
        return ["numpy", array_tree(value)]
    match value:
        case bytes():
            return ["bytes", bytes_tree(value)]
        case complex():
            return ["complex", value.real, value.imag]
        case range():
            return ["range", value.start, value.stop, value.step]
        case pathlib.PurePath():
            return ["path" if isinstance(value, pathlib.Path) else "pure path", str(value)]
        case datetime.date():
            return ["datetime" if isinstance(value, datetime.datetime) else "date", value.isoformat()]
        case datetime.timedelta():
            return ["timedelta", value.days, value.seconds, value.microseconds]
        case torch.Size():
            return ["size", list(value)]
        case torch.device():
            return ["device", value.type, value.index is not None]
        case torch.dtype():
            return ["dtype", str(value).removeprefix("torch.")]
    raise NotCarriedError(f"a {type(value).__name__}")


_CONSTANTS: dict[str, Any] = {
    "numpy": lambda tree: array_from(tree)[()],
    "bytes": bytes_from,
    "complex": complex,
    "range": range,
    "path": pathlib.Path,
    "pure path": pathlib.PurePath,
    "datetime": datetime.datetime.fromisoformat,
    "date": datetime.date.fromisoformat,
    "timedelta": datetime.timedelta,
    "size": torch.Size,
    "device": lambda kind, numbered: torch.empty(0, device=kind).device if numbered else torch.device(kind),
    "dtype": {name: each for name, each in vars(torch).items() if isinstance(each, torch.dtype)}.__getitem__,
}


def constant_from(tree: list[Any]) -> Any:
    """The inverse of `constant_tree`."""
    return _CONSTANTS[tree[0]](*tree[1:])


def generator_tree(generator: Any) -> tuple[str, str]:
    """The kind of a generator, which for one of torch is its device, and its state."""
    if isinstance(generator, torch.Generator):
        return generator.device.type, state_of(generator)
    of_numpy = "numpy" if hasattr(generator, "bit_generator") else "legacy"
    return "python" if isinstance(generator, random.Random) else of_numpy, state_of(generator)


def generator_from(tree: tuple[Any, ...]) -> Any:
    """The inverse of `generator_tree`."""
    if len(tree) != 2 or type(tree[1]) is not str:  # from the checkpoint of a release
        tree = released_generators.variable_of(tree)
    kind, state = tree
    if kind not in ("numpy", "legacy"):
        generator = random.Random() if kind == "python" else torch.Generator(kind)
    elif (name := json.loads(state)["bit_generator"]) in _BIT_GENERATORS:
        generator = (np.random.Generator if kind == "numpy" else np.random.RandomState)(getattr(np.random, name)())
    else:
        raise NotCarriedError("a generator of random numbers of an unknown kind")
    set_state(generator, state)
    return generator
