"""How a restarted script finds the loops of a savepoint again.

A body is the training, or one iteration of a tracked loop. A loop is known by its site, and by how many loops have
begun there in the same body. If the script was edited since a checkpoint, it is known by its kind instead.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

RANGE = "range"
"""The kind of the loops that `State` makes. That of a pass is its loader's name."""
Address = dict[str, int]
"""The number of a loop within its body: among those of its site, and among those of its kind, in this order."""


class Replay(Enum):
    """What becomes of a loop that begins before the resume point."""

    SKIP = auto()
    """It was completed."""
    RESUME = auto()
    """It was active at the savepoint."""
    REPEAT = auto()
    """It made no update: a pass of an evaluation."""
    UNKNOWN = auto()


@dataclass
class Body:
    """The progress of one iteration: its initial state, and the inner loops that have begun or are completed."""

    opening: dict[str, Any] | None = None
    """The small state at its start, from which its head can run again."""
    begun: dict[str, int] = field(default_factory=dict)
    completed: list[tuple[Address, Any]] = field(default_factory=list)
    """The loops that need not run again, each with what it has left in the script's variables."""
    generators: dict[str, Any] | None = None
    """The generators at the end of the last completed loop."""
    uses_model: bool = False
    """Whether its own code has used the model, which a resume in a later loop would repeat. No savepoint has this."""

    def begin(self, site: str, kind: str) -> Address:
        """Count an inner loop that begins, and return its address."""
        address = {key: self.begun.get(key, 0) for key in (site, kind)}
        self.begun |= {key: number + 1 for key, number in address.items()}
        return address

    def complete(self, address: Address, variables: Any, generators: dict[str, Any] | None) -> None:
        """Record a finished inner loop, which a resume skips."""
        self.completed.append((address, variables))
        self.generators = generators

    def state_dict(self) -> dict[str, Any]:
        """Return the progress as a tree that later changes leave alone."""
        return {
            "opening": self.opening and self.opening | {"variables": without_parts(self.opening["variables"])},
            "begun": dict(self.begun),
            "completed": [(address, without_parts(variables)) for address, variables in self.completed],
            "generators": self.generators,
        }

    def parts(self) -> dict[str, Any]:
        """Return the large values of the loops' variables, which `state_dict` leaves out."""
        trees = [variables for _, variables in self.completed] + ([self.opening["variables"]] if self.opening else [])
        return {key: part for variables in trees for key, part in variables["rare"].items()}


def without_parts(variables: dict[str, Any]) -> dict[str, Any]:
    """A loop's variables with only the keys of their large parts. Those travel by themselves, and each only once."""
    return variables | {"rare": list(variables["rare"])}


def with_parts(variables: dict[str, Any], parts: Mapping[str, Any]) -> dict[str, Any]:
    """Undo `without_parts`."""
    return variables | {"rare": {key: parts[key] for key in variables["rare"]}}


def replay_of(address: Address, body: Mapping[str, Any], active: Address) -> tuple[Replay, Any]:
    """Decide about a loop, from its body at the savepoint and the address of the loop that was active in that.

    With SKIP come the variables that the loop has left.
    """
    site, kind = address
    key = site if site in body["begun"] else kind
    if active.get(key) == address[key]:
        return Replay.RESUME, None
    for completed, variables in body["completed"]:
        if completed.get(key) == address[key]:
            return Replay.SKIP, variables
    return Replay.REPEAT if address[key] < body["begun"].get(key, 0) else Replay.UNKNOWN, None
