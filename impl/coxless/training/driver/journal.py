"""The calls that a script has completed.

A rank that comes back runs its script from the top. The journal answers each call that the crew has completed, until
the script reaches the one that the crew is in. There the rank receives the state. The journal comes from a peer or from
a checkpoint.

Between two loops a script may swap other weights into the model, and back after an `evaluate` or a `once`. So the
journal keeps the weights with which the last loop has ended. What is sent or saved has those as its "model", and the
script's changes apart from them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from torch import Tensor

from coxless._internal.pytorch.private import version_of
from coxless._internal.trees.digests import sampled_digest
from coxless._internal.trees.packing import pack, unpack
from coxless.training.machine.state import Kind
from coxless.training.state.backup import backup_of, differs, end_copy_on_write
from coxless.training.state.contents import Contents
from coxless.training.state.rollback import FROZEN_BODY

COPIED_BYTES = 256 << 20
"""A final state up to this size is copied. A larger one serves only while the script does not write into it."""
CHANGED = "changed_after_loop"
"""The key of the model's tensors that the script has changed since its last loop."""


class Entry(NamedTuple):
    """One completed call."""

    kind: int
    total: int
    position: int
    stopped: bool
    result: Any
    """Of a loop, the `scalars` of its kept values."""
    reported: Mapping[str, Any] | None = None
    """What the ranks had reported in the last update before its end."""


def as_in_the_script(state: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns a saved or sent state whose "model" has the tensors that the script has changed after its last loop.

    `Journal.beside` stores those apart, under `CHANGED`. The argument stays as it is.
    """
    return {**state, "model": {**state["model"], **state[CHANGED]}} if CHANGED in state else state


def scalars(values: Mapping[str, Any]) -> dict[str, Any]:
    """The kept values that are small enough to be recorded with each loop."""
    return {name: each for name, each in values.items() if isinstance(each, int | float | str | None)}


class FinalState:
    """The state at the end of a call, kept while the script goes on: a rank that dies there has to begin from it."""

    def __init__(self, state: Mapping[str, Any]) -> None:
        """Raises TypeError for a state that cannot be sent."""
        self._shape, tensors = pack(state)
        self.copied = sum(tensor.nbytes for tensor in tensors) <= COPIED_BYTES
        self._tensors = [tensor.to("cpu", copy=True) for tensor in tensors] if self.copied else tensors
        self._versions = self._versions_now()

    def _versions_now(self) -> list[int]:
        # Torch counts no write through `.data`. A sample shows it, if it has replaced whole tensors.
        return [] if self.copied else [*map(version_of, self._tensors), sampled_digest(self._tensors)]

    def state_dict(self) -> dict[str, Any] | None:
        """The state; None if the script has changed it."""
        return unpack(self._shape, self._tensors) if self._versions_now() == self._versions else None


class Journal:
    """The entries, and what came with them."""

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self.final: FinalState | None = None
        self.pending: dict[str, Any] = {}
        """What `read` was given, until the script has caught up."""
        self._after_loop: dict[str, tuple[Tensor, Tensor]] = {}  # by name: the tensor, and its backup

    def keep_weights(self, contents: Contents) -> None:
        """Backs up the model at the end of a training loop, whose gradients make room. A large frozen body is left."""
        self.drop_weights()
        parameters = contents.parameters()
        is_large = sum(each.nbytes for each in parameters.values() if not each.requires_grad) > FROZEN_BODY
        named = {name: each for name, each in parameters.items() if each.requires_grad or not is_large}
        named |= contents.buffers()
        backups = {key: backup_of(each) for key, each in {id(each): each for each in named.values()}.items()}
        self._after_loop = {name: (each.detach(), backups[id(each)]) for name, each in named.items()}

    def drop_weights(self) -> None:
        """Frees the backup of `keep_weights`. Call it when the next training loop begins."""
        held, self._after_loop = [each for each, _ in self._after_loop.values()], {}
        end_copy_on_write(held)

    def find(self, call: int, kind: Kind, total: int) -> int | None:
        """The index of the entry that answers a script's call, after it has completed `call` others.

        A loop is found by its total, since a script that has loaded a checkpoint of its own may leave out earlier ones.
        """
        ahead = self.entries[call:] if kind is Kind.LOOP else self.entries[call : call + 1]
        return next((call + at for at, each in enumerate(ahead) if (each.kind, each.total) == (kind, total)), None)

    def beside(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Returns a state with the entries added, and with the weights of the last loop's end as its "model"."""
        if not self.entries:
            return dict(state)
        model, whole = state["model"], {**state, "calls": [tuple(entry) for entry in self.entries]}
        earlier = {
            name: backup
            for name, (_, backup) in self._after_loop.items()
            if name in model and differs(model[name], backup)
        }
        if not earlier:
            return whole
        return whole | {"model": {**model, **earlier}, CHANGED: {name: model[name] for name in earlier}}

    def at_last_call(self) -> dict[str, Any] | None:
        """The final state together with the entries, if there is one."""
        state = None if self.final is None else self.final.state_dict()
        return None if state is None else self.beside(state | {"final": True})

    def read(self, parcel: dict[str, Any]) -> None:
        """Take over the entries of what `beside` or `at_last_call` has returned."""
        self.entries = [Entry(*entry) for entry in parcel.get("calls", ())]
        self.pending, self.final = parcel, None
