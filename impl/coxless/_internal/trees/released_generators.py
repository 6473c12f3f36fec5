"""Converts the RNG states of a release to the text of `coxless._internal.trees.generators`."""

import base64
import json
from typing import Any

from torch import Tensor

from coxless._internal.trees.bits import memory_of


def text_of(state: Any) -> str:
    """The state of one generator: torch's bytes, Python's three fields, or numpy's dictionary."""
    if isinstance(state, dict):
        return json.dumps(_with_arrays(state))
    if isinstance(state, list | tuple):
        version, words, gauss = state
        return f"{version} {json.dumps(gauss)} {_base64(words)}"
    return _base64(state)


def variable_of(tree: tuple[Any, ...]) -> tuple[str, str]:
    """The kind and the state of a generator among a loop's variables."""
    kind, *state = tree
    if kind == "torch":
        return state[0], text_of(state[1])
    return kind, text_of(state if kind == "python" else state[0])


def _with_arrays(node: Any) -> Any:
    if isinstance(node, dict):
        return {key: _with_arrays(each) for key, each in node.items()}
    return {"dtype": node[0], "bytes": _base64(node[-1])} if isinstance(node, list | tuple) else node


def _base64(data: Tensor | str) -> str:
    return base64.b64encode(bytes.fromhex(data) if isinstance(data, str) else memory_of(data)).decode()
