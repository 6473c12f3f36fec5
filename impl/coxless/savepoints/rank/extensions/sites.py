"""The extension point that tells the trainings of a script apart. The base knows them by their order."""

import json
from collections.abc import Sequence
from typing import NamedTuple, Self


class Site(NamedTuple):
    """Where the script has begun a training."""

    label: str
    """The variables of the loops, as a message prints them."""
    calls: Sequence[tuple[str, str]]
    """From the outermost: the function, and a name for its call that other edits leave alone."""
    function: int = 0
    """The number of the function with `@coxless.elastic` around it, in a checkpoint of a release that had that."""
    number: int = 0
    """Among the trainings of the script, so that each address is unique."""

    @classmethod
    def here(cls, number: int) -> Self:
        """Return the site of the caller."""
        return cls("", [], 0, number)

    @classmethod
    def at(cls, address: str) -> Self:
        """Undo `address`."""
        return cls(*json.loads(address))

    @property
    def address(self) -> str:
        """This site as the JSON string that a savepoint stores."""
        return json.dumps(self)

    def __str__(self) -> str:
        return f"the training with {self.label}" if self.label else f"training {self.function + self.number + 1}"

    def is_at(self, address: str) -> bool:
        """Return whether a savepoint's training is this one."""
        return address == self.address
