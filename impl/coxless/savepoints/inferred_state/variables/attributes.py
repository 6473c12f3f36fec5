"""The state that lies in some objects without a `state_dict`."""

import logging
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from coxless.savepoints.inferred_state.variables.carrier import CarriedVariables, Carrier

logger = logging.getLogger(__name__)


class Attributes(CarriedVariables):
    """Carries whatever changes from now on in the objects that some roots reach, or names it in a warning.

    Args:
        roots: By a name that is the same in each start. It begins the paths in warnings.
        left_alone: Objects that are saved in another way, or `Without` for some attributes of one.
        warn: Called like `Logger.warning` for what cannot be carried.
        alone: False if the caller gives `carrier.baseline` to an `InPlace` of its own. Unless it is `lasting`,
            the caller then decides on `keep_copies` too.
        lasting: The script's top level goes on meanwhile, so only the globals that the roots spell out are watched.
        around: Gives a context in which `state_dict` reads the objects.
    """

    def __init__(
        self,
        roots: Mapping[str, object],
        *,
        left_alone: Iterable[object] = (),
        warn: Callable[..., None] = logger.warning,
        alone: bool = True,
        lasting: bool = False,
        around: Callable[[], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        self._around = around
        self.carrier = Carrier("The training", "__main__", left_alone, warn)
        self.carrier.complete(roots, alone=alone, lasting=lasting)

    def state_dict(self) -> dict[str, Any]:
        """Returns the changes as a tree that shares nothing with the objects, and that nobody may change."""
        with self._around():
            return self.carrier.tree({})

    def load_state_dict(self, tree: Mapping[str, Any], *, only_carried: bool = False) -> None:
        """Makes the changes of a tree in place, and takes back all others."""
        self.carrier.load(tree, reuse=True, exactly=True)
        self.carrier.uncarried.tell()
