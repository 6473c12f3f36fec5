"""Reads and writes the variables of a running frame.

Patches:
    - The script's source, bytecode and variables are read at `track`, at each loop and at each savepoint, to find the
      variables that the loops change.
    - A resume writes those into globals, closures, attributes and running frames: through `f_locals`.
"""

from collections import ChainMap
from collections.abc import Iterable
from types import CodeType, FrameType
from typing import Any

from coxless._internal.introspection.frames import stack
from coxless.savepoints._internal.introspection.libraries import is_script, script_frames
from coxless.savepoints.inferred_state.script.flow import flow_of, variables_of
from coxless.savepoints.inferred_state.script.liveness import place_of, targets_at

_MOST_STEPS = 16
_FORWARDING = ("STORE_FAST", "LOAD_FAST", "JUMP_FORWARD", "JUMP_BACKWARD", "SWAP", "POP_EXCEPT", "NOP")


def returns_result(code: CodeType, offset: int) -> bool:
    """Whether the function does nothing after the call at this offset but return its result, perhaps by a variable."""
    flow, accesses = flow_of(code), list[tuple[str, str]]()
    if not (node := flow.nodes[flow.index(offset)]).opname.startswith("CALL"):
        return False
    for _ in range(_MOST_STEPS):
        node = flow.nodes[node.successors[0]]
        if not node.opname.startswith(_FORWARDING):
            break
        accesses += node.accesses
    is_unchanged = not accesses or accesses == [("store", accesses[0][1]), ("load", accesses[0][1])]
    return is_unchanged and node.opname == "RETURN_VALUE"


def can_resume(frame: FrameType) -> bool:
    """Whether all that the frame has made of the items so far is in variables.

    That holds for a `for` statement, and for `next()` in a `while` statement. It does not for a comprehension, for
    `list(loader)`, or for `next()` in a `for` statement over something else.
    """
    place = place_of(frame.f_code, frame.f_lasti)
    return place.resumable and place.calls_next


def read(frame: FrameType, names: Iterable[str]) -> dict[str, Any]:
    """The values of those of these locals and cells that are bound."""
    variables = frame.f_locals
    visible = ChainMap(variables, frame.f_globals) if _is_in_top_level_comprehension(frame) else variables
    return {name: visible[name] for name in names if name in visible}


def write(frame: FrameType, values: dict[str, Any]) -> None:
    """Assigns to locals and cells."""
    variables = frame.f_globals if _is_in_top_level_comprehension(frame) else frame.f_locals
    variables.update(values)


def _is_in_top_level_comprehension(frame: FrameType) -> bool:
    """Whether a module's own frame is in an inlined comprehension.

    There `f_locals` has only the comprehension's variables.
    """
    if frame.f_code.co_name != "<module>" or frame.f_locals is frame.f_globals:
        return False
    flow = flow_of(frame.f_code)
    return flow.nodes[flow.index(frame.f_lasti)].in_comprehension


def self_of(frame: FrameType) -> Iterable[Any]:
    """The first argument of a method, unless it has deleted that."""
    return read(frame, frame.f_code.co_varnames[:1]).values()


def loop_targets() -> dict[str, Any]:
    """The variables of the `for` statements that are running in the script."""
    found: dict[str, Any] = {}
    for frame in script_frames():
        found = read(frame, targets_at(frame.f_code, frame.f_lasti)) | found
    return found


def script_variables() -> list[dict[str, Any]]:
    """The variables of each function of the script that is running, from the innermost."""
    return [read(each, variables_of(each.f_code)) for each in stack() if is_script(each.f_globals, "__main__")]
