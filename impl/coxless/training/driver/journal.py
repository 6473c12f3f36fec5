"""The journal of the trainer calls (loops, `evaluate`, `once`, sums) that a script has completed.

A restarted rank runs its script from the top. It skips each call that the job has completed, with the result from the
journal, until it reaches the call that the other ranks are in. There it receives the state. The journal comes from a
peer or from a checkpoint.

Between two loops a script may swap other weights into the model, and back after an `evaluate` or a `once`. So the
journal keeps the weights with which the last loop has ended. What is sent or saved has those as its "model", and the
script's changes apart from them.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from torch import Tensor

from coxless._internal.pytorch.private import version_of
from coxless._internal.trees.digests import sampled_digest
from coxless._internal.trees.packing import pack, unpack
from coxless._internal.trees.pieces import identity
from coxless.training.machine.state import Kind
from coxless.training.restart.checkpoint_file import CHANGED
from coxless.training.state.backup import backup_of, differs, end_copy_on_write
from coxless.training.state.contents import Contents
from coxless.training.state.object_snapshots import FROZEN_BODY

COPIED_BYTES = 256 << 20
"""A `FinalState` up to this size is copied. A larger one is usable only until the script writes into it."""


class Entry(NamedTuple):
    """The journal's record of one completed trainer call, such as a loop or an `evaluate`."""

    kind: int
    total: int
    position: int
    stopped: bool
    result: Any
    """What the call returned. For a loop, the scalar values of `DataParallel.keep` at its end."""
    reported: Mapping[str, Any] | None = None
    """The totals of `Step.report` in the last update before the call ended."""


def as_in_the_script(state: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the saved or sent `state` with the script's changes since its last training loop merged into "model".

    Such a state has the weights at that loop's end as "model", and the tensors changed since under the key `CHANGED`.
    The argument is not modified.
    """
    return {**state, "model": {**state["model"], **state[CHANGED]}} if CHANGED in state else state


def scalars(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries that are numbers, strings or None, which are small enough to keep for each completed loop."""
    return {name: each for name, each in values.items() if isinstance(each, int | float | str | None)}


class FinalState:
    """The training state at the end of a trainer call, kept for a rank that dies in the code after that call."""

    def __init__(self, state: Mapping[str, Any], *, copies: bool = False) -> None:
        """Keeps the state dict `state`: a CPU copy up to `COPIED_BYTES` or with `copies`, and otherwise references.

        Raises TypeError if it cannot be serialized.
        """
        self._shape, tensors = pack(state)
        self.copied = copies or sum(tensor.nbytes for tensor in tensors) <= COPIED_BYTES
        self._tensors = tensors
        if self.copied:  # tied tensors stay tied
            keys = list(map(identity, tensors))
            on_host = {key: each.to("cpu", copy=True) for key, each in dict(zip(keys, tensors, strict=True)).items()}
            self._tensors = [on_host[key] for key in keys]
        self._versions = self._versions_now()

    def _versions_now(self) -> list[int]:
        # Torch's version counter misses writes through `.data`. A sampled checksum finds those to whole tensors.
        return [] if self.copied else [*map(version_of, self._tensors), sampled_digest(self._tensors)]

    def state_dict(self) -> dict[str, Any] | None:
        """Return the kept training state; None if it was too large to copy, and a write to its tensors is detected.

        The check uses torch's version counters and a checksum of each tensor's start. So it can miss a partial write
        through `.data`.
        """
        return unpack(self._shape, self._tensors) if self._versions_now() == self._versions else None


class Journal:
    """The trainer calls that the script has completed, with the states that a restarted rank needs to skip them."""

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self.final: FinalState | None = None
        self.pending: dict[str, Any] = {}
        """The state dict that came with the entries from a peer or a checkpoint, until the script has caught up."""
        self._after_loop: dict[str, tuple[Tensor, Tensor]] = {}  # by name: the tensor, and its backup

    def keep_weights(self, contents: Contents) -> None:
        """Backs up the model's parameters and buffers at the end of a training loop, for `added_to`.

        The script may swap in other weights before its next loop. Frozen parameters are left out if they total over
        `FROZEN_BODY` bytes. The backup of the trained ones needs no more memory than their gradients, which are freed
        when the loop ends.
        """
        self.drop_weights()
        parameters = contents.parameters()
        is_large = sum(each.nbytes for each in parameters.values() if not each.requires_grad) > FROZEN_BODY
        named = {name: each for name, each in parameters.items() if each.requires_grad or not is_large}
        named |= contents.buffers()
        backups = {key: backup_of(each) for key, each in {id(each): each for each in named.values()}.items()}
        self._after_loop = {name: (each.detach(), backups[id(each)]) for name, each in named.items()}

    def drop_weights(self) -> None:
        """Free the backup of the model's tensors that `keep_weights` has made. Call it as the next loop begins."""
        held, self._after_loop = [each for each, _ in self._after_loop.values()], {}
        end_copy_on_write(held)

    def rewind(self, call: int) -> None:
        """Forget the trainer call with index `call`, all later ones, and the state with which they have ended."""
        del self.entries[call:]
        self.final = None
        self.drop_weights()

    def last_loop(self) -> Entry | None:
        """Return the entry of the last completed training loop, if any."""
        return next((entry for entry in reversed(self.entries) if entry.kind == Kind.LOOP), None)

    def find(self, call: int, kind: Kind, total: int) -> int | None:
        """Return the index of the job's completed trainer call that the script's present call repeats, or None.

        `call` is the number of calls that the script has completed. The entry must have the same `kind` and `total`
        (the global step at which a loop is to end; otherwise 0). Only a loop can match an entry after index `call`,
        since a script that has loaded a checkpoint of its own may leave out earlier loops.
        """
        ahead = self.entries[call:] if kind is Kind.LOOP else self.entries[call : call + 1]
        return next((call + at for at, each in enumerate(ahead) if (each.kind, each.total) == (kind, total)), None)

    def added_to(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Return a shallow copy of the training state `state`, with the completed trainer calls added under "calls".

        Its "model" has the weights at the last loop's end. The tensors that the script has changed since are under the
        key `CHANGED`.
        """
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
        """Return the state dict with which the last trainer call, such as a loop, has ended.

        It also lists the trainer calls that the script has completed, so that a restarted rank can skip them. Return
        None if that state was not kept, or has been overwritten.
        """
        state = None if self.final is None else self.final.state_dict()
        return None if state is None else self.added_to(state | {"final": True})

    def read(self, parcel: dict[str, Any]) -> None:
        """Replace the completed trainer calls, such as loops, by those in `parcel`, a peer's or a checkpoint's state.

        `parcel` is kept as `pending`: while the script skips those calls, `recovery.skip` loads the weights and the
        rest of the state from it. `final`, this rank's state from the end of its own last call, is dropped.
        """
        self.entries = [Entry(*entry) for entry in parcel.get("calls", ())]
        self.pending, self.final = parcel, None
