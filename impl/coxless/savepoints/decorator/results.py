"""What a restarted rank learns of an earlier elastic function of the script.

It skips that one if a return value and the state of the generators are all that the call has left behind.
"""

import copy
from typing import Any

from coxless._internal.trees import generators
from coxless.errors import UnfinishedJobError
from coxless.savepoints.inferred_state.variables.attributes import Attributes


def kept(value: object) -> list[Any]:
    """A copy of a return value, and the generators; an empty list if no savepoint can hold that value."""
    box, losses = list[object](), list[object]()
    attributes = Attributes({"result": box}, warn=lambda *words: losses.append(words))
    box.append(value)
    tree = attributes.state_dict()
    return [] if losses else [tree, generators.capture(by_index=True)]


def returned(found: list[Any], name: str) -> Any:
    """Undo `kept`. Raises UnfinishedJobError for an empty list."""
    if not found:
        raise UnfinishedJobError(
            f"{name} has ended, and this rank was started again during a later elastic function. Its process lacks the "
            "trained model or the object that was returned, so it cannot run the code after that call. Put both into "
            "one function, or begin anew under 'coxless run'. The last savepoint is in the checkpoint folder, or else "
            "in the rescue folder"
        )
    if len(found) == 1:  # a release has written the value itself
        return copy.deepcopy(found[0])
    box: list[object] = []
    Attributes({"result": box}).load_state_dict(found[0])
    generators.restore(found[1])
    return box[0]
