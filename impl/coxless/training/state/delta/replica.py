"""Prepares a rank's training state for a delta transfer: its writable tensors, checksums and reserved memory."""

import logging
import os
import re
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress

from torch import Tensor, nn

from coxless._internal.pytorch.private import tree_leaves
from coxless.errors import CoxlessError
from coxless.protocol.notes import OPTIMIZER_SIZES
from coxless.training.group.crew_interface import CrewLike
from coxless.training.state import pace
from coxless.training.state.delta import base as bases
from coxless.training.state.delta.base import Base
from coxless.training.state.delta.manifest import Path
from coxless.training.state.delta.memory import RESERVE_FROM_BYTES, Reserve
from coxless.training.state.delta.wire import BUFFERS
from coxless.training.state.training_state import TrainingState

logger = logging.getLogger(__name__)

_MOST_SIZES = 64
_SIZE = re.compile(r"(\d{1,15})x(\d{1,6})")


def base_of(state: TrainingState) -> Base:
    """Return this rank's present tensors, so that a state transfer can skip the chunks that equal the sender's.

    The transfer may overwrite only those that loading the state would overwrite or drop anyway. If the state dict
    cannot be made or serialized, the `Base` has no tensors, so the whole state is sent.
    """
    modules = {name for name, thing in state.registered.items() if isinstance(thing, nn.Module)}

    def writable(path: Path) -> bool:
        if path[0] == "registered":
            return len(path) == 3 and path[1] in modules
        return (path[0] in ("model", "parameters") and len(path) == 2) or _is_optimizer_state(path)

    try:
        return Base(state.state_dict(), writable)
    except Exception as error:  # noqa: BLE001  (the user's state_dict may need a first step)
        logger.debug("all of the state has to be sent to this rank: %s", error)
        return Base()


def replicated_in(state: TrainingState) -> Callable[[Path], bool]:
    """Return a predicate that says by its state dict path whether a tensor is equal on all up-to-date ranks.

    It is true for the model's parameters and the optimizer's state. Buffers and registered objects may differ.
    """
    names: set[str] = set()

    def replicated(path: Path) -> bool:
        if path[0] == "model" and not names:
            names.update(name for name, _ in state.model.named_parameters(remove_duplicate=False))
        return _is_optimizer_state(path) or (path[0] == "model" and len(path) == 2 and path[1] in names)

    return replicated


def _is_optimizer_state(path: Path) -> bool:
    return path[0] == "optimizer" and "param_groups" not in path[1:3]


def _sizes(leaves: Iterable[object]) -> Counter[int]:
    tensors = (each for each in leaves if isinstance(each, Tensor) and each.is_cpu)
    return Counter(tensor.nbytes for tensor in tensors if tensor.nbytes >= RESERVE_FROM_BYTES)


class SizeHints:
    """Publishes the sizes of the optimizer's large tensors, so that a restarted rank can preallocate them."""

    def __init__(self, crew: CrewLike) -> None:
        self._crew, self._told, self._due = crew, "", 1

    def publish(self, state: TrainingState) -> None:
        """Publish in the store the sizes of the optimizer's large CPU tensors, for a restarted rank to preallocate.

        Does nothing until the global step has doubled since the last check, or if the sizes are those last published.
        Errors are ignored.
        """
        if state.position < self._due:
            return
        self._due = 2 * state.position
        with suppress(Exception):  # a state that cannot be sent is reported elsewhere
            sizes = _sizes(tree_leaves([*state.optimizer.state.values()]))
            largest = sorted(sizes.items(), key=lambda each: -each[0] * each[1])[:_MOST_SIZES]
            if (text := " ".join(f"{size}x{count}" for size, count in largest)) != self._told:
                self._crew.publish(OPTIMIZER_SIZES, text)
                self._told = text

    def read(self) -> Counter[int]:
        """Return the sizes of the optimizer's large tensors that a rank has published, as {bytes: number of tensors}.

        The result is empty if none can be read from the store, or if they exceed half of this host's memory.
        """
        try:
            text = self._crew.published(OPTIMIZER_SIZES) or ""
        except CoxlessError:
            return Counter()
        sizes = Counter(
            {int(size): int(count) for size, count in _SIZE.findall(text) if int(size) >= RESERVE_FROM_BYTES}
        )
        memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        return sizes if sum(size * count for size, count in sizes.items()) <= memory // 2 else Counter()


def prepared(state: TrainingState, hints: SizeHints) -> Base | None:
    """Prepare a joining rank to receive the state: hash its tensors, and preallocate memory for those that it lacks.

    `hints` gives the sizes of the optimizer's large tensors on the other ranks. Return the `base` for `synchronize`, or
    None without preparing if there are no such sizes and this rank's tensors have at most `STAGED_BYTES`.
    """
    base, expected = base_of(state), hints.read()
    if not expected and sum(tensor.nbytes for tensor in base.tensors.values()) <= bases.STAGED_BYTES:
        return None
    base.hash_ahead()
    lacking = expected - _sizes(tensor for path, tensor in base.tensors.items() if _is_optimizer_state(path))
    gradients = _sizes(each for each in state.parameters() if each.requires_grad and each.grad is None)
    with suppress(RuntimeError):  # out of memory, which the transfer reports if it lasts
        base.reserve = Reserve([*lacking.elements(), *[pace.LARGEST_QUANTUM] * BUFFERS], gradients.elements())
    return base
