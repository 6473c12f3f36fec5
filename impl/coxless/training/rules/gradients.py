"""The rule that a rank leaves its own gradients alone between its backward passes and their average.

Version counters show most writes. They miss one through `.data` or numpy, so some gradients also get a copy-on-write
clone, which copies nothing unless somebody takes their address. That may be a reader too, so the contents decide.
"""

from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from itertools import islice
from operator import attrgetter, is_

import torch
from torch import Tensor

from coxless._internal.pytorch.backward import unobserved_passes
from coxless._internal.pytorch.dtensors import local
from coxless._internal.pytorch.private import is_copy_on_write, lazy_clone, write_count

_GRADIENT = attrgetter("grad")
_SAMPLED = 2
"""So many gradients get a clone in an ordinary step. Clipping by the norm writes to all of them."""
_PROBED = 8
"""So many gradients show whether the script has set any before its first pass. The trainer has dropped them all."""


class GradientWatch:
    """Finds a gradient that was changed after the last backward pass that reached it.

    It is no change to drop a gradient, or to set one that no pass has computed: both commute with the average.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        probed = map(_GRADIENT, parameters[:: 1 + len(parameters) // _PROBED])
        self._before = self._looks() if any(each is not None for each in probed) else None
        # Each gradient and its version as the last pass that reached it has left them; None if none has.
        self._left: list[Tensor | None] = []
        self._versions: list[int] = []
        self._clones: dict[int, Tensor] = {}
        self._unobserved = unobserved_passes()
        self.saw_an_address = False
        """Whether somebody has had the address of a gradient, and may write to it unseen in a later step."""

    def _looks(self) -> tuple[list[Tensor | None], list[int]]:
        gradients = list(map(_GRADIENT, self._parameters))
        try:
            return gradients, list(map(write_count, gradients))
        except AttributeError:
            return gradients, [-1 if each is None else write_count(each) for each in gradients]

    def before_pass(self) -> None:
        """Call it before each backward pass but the first, which follows the constructor."""
        self._clones = {}  # or the pass would copy what it adds to
        self._before = self._looks()

    def after_pass(self) -> bool:
        """Record the gradients that the pass has computed, and return whether there are any."""
        before, self._before, (gradients, versions) = self._before, None, self._looks()
        if before is None:
            self._left, self._versions = gradients, versions
            return any(each >= 0 for each in versions)
        earlier, then = before
        if not self._left:
            self._left, self._versions = [None] * len(then), [-1] * len(then)
        reached = [at for at, each in enumerate(gradients) if versions[at] != then[at] or each is not earlier[at]]
        for at in reached:
            self._left[at], self._versions[at] = gradients[at], versions[at]
        return bool(reached)

    def clone(self, sent: Callable[[], Container[int]], *, thorough: bool) -> None:
        """Clone some gradients after a pass; all if `thorough`. `sent` returns the ids of the sent ones' parameters."""
        found = ((at, each) for at, each in enumerate(self._left) if each is not None)
        ids: Container[int] | None = None
        for at, gradient in found if thorough else islice(found, _SAMPLED):
            if type(own := local(gradient)) is not Tensor or own.layout is not torch.strided:
                continue
            with suppress(RuntimeError):  # shared memory, or that of another stream
                # A bucket finds a late write by the same flag, so one that is cleared has to stay so.
                if is_copy_on_write(own) or id(self._parameters[at]) not in (ids := sent() if ids is None else ids):
                    self._clones[at] = lazy_clone(own)

    def changed(self) -> Tensor | None:
        """Return a parameter whose gradient has changed, or None. It reads only those whose address was taken."""
        if not self._left or unobserved_passes() != self._unobserved:  # another thread may have accumulated
            return None
        gradients, versions = self._looks()
        if versions != self._versions or not all(map(is_, gradients, self._left, strict=True)):
            for at, (now, left) in enumerate(zip(gradients, self._left, strict=True)):
                if now is not None and left is not None and (now is not left or versions[at] != self._versions[at]):
                    return self._parameters[at]
        for at, clone in self._clones.items():
            if (gradient := gradients[at]) is not None and not is_copy_on_write(own := local(gradient)):
                self.saw_an_address = True
                if own.shape != clone.shape or not torch.allclose(own.to(clone), clone, 0, 0, equal_nan=True):
                    return self._parameters[at]
        return None


def has_nonzero_gradient(parameter: Tensor) -> Tensor | bool:
    """Whether a parameter has a gradient that is sparse, or not all zeros."""
    return parameter.grad is not None and (parameter.grad.is_sparse or local(parameter.grad).any())
