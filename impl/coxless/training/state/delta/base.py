"""The receiver's side of a delta transfer: the tensors that it has, and the assembly of the new state."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from coxless._internal.trees import pieces
from coxless._internal.trees.packing import unpack
from coxless._internal.trees.pieces import Piece, checksum, cut, identity
from coxless.errors import DamagedStateError
from coxless.training.state.delta.manifest import Manifest, Path, tensors_by_path
from coxless.training.state.delta.memory import Reserve
from coxless.training.state.delta.schedule import Message

STAGED_BYTES = 32 << 20
"""A state up to this size is never written in place, so a transfer that fails leaves the receiver as it was."""


class Base:
    """The tensors that a receiver has before a delta transfer. Nothing else may write to them while this is in use."""

    def __init__(
        self,
        tree: object = None,
        writable: Callable[[Path], bool] = lambda path: False,
        before_write: Callable[[], object] | None = None,
    ) -> None:
        """Indexes the tensors that a receiver has before a transfer. Raises TypeError if `tree` cannot be serialized.

        Args:
            tree: The receiver's state dict. Each tensor is compared with the one at the same path in the sender's.
            writable: Says by its path whether a tensor may be overwritten, and itself become part of the received
                state. The others are only read.
            before_write: Called once, before the first in-place write, after which a failed transfer leaves a mix of
                two states. With None, or for a state of up to `STAGED_BYTES`, nothing is written in place.
        """
        self.tensors = tensors_by_path(tree)
        self.writable, self.before_write = writable, before_write
        self.reserve = Reserve()
        self._checksums: dict[tuple[Path, int], int] = {}

    def hash_ahead(self) -> None:
        """Compute and cache the checksums of the receiver's tensors, so that no rank waits for them in the transfer."""
        first: dict[object, Path] = {}
        for path, tensor in self.tensors.items():
            if first.setdefault(identity(tensor), path) == path:
                for piece in cut(0, tensor.dtype, tensor.shape, pieces.PIECE_BYTES):
                    self.checksum(path, piece)

    def checksum(self, path: Path, piece: Piece) -> int:
        """Return the checksum of `piece`, a chunk of the receiver's tensor at `path` in its state dict.

        The checksum is cached, so later writes to the tensor do not change it.
        """
        if (key := (path, piece.number)) not in self._checksums:
            self._checksums[key] = checksum(self.tensors[path][piece.place])
        return self._checksums[key]


class Assembly:
    """Builds the sender's state on a receiver, from the tensors that it has and the pieces that arrive.

    It raises a local error only at the end, so as not to break the collectives.
    """

    def __init__(self, manifest: Manifest, base: Base, home: torch.device | str) -> None:
        """Plans which of the receiver's tensors (`base`) are reused for the sender's state, which `manifest` lists.

        New tensors go to the device `home`, unless the sender has them on the CPU.
        """
        self._manifest, self._base, self._home = manifest, base, home
        sent = manifest.sent()
        own = {at: base.tensors[entry.path] for at, entry in sent.items() if entry.fits(base.tensors.get(entry.path))}
        shared = _overlapping(own)  # a write into one would change the other
        self._own = {at: tensor for at, tensor in own.items() if at not in shared}
        self._writable = {
            at for at, tensor in self._own.items() if base.writable(sent[at].path) and _is_writable_in_place(tensor)
        }
        self._in_place = base.before_write is not None and manifest.nbytes > STAGED_BYTES
        self._is_torn = False
        self._targets: dict[int, Tensor] = {}
        self.failure: Exception | None = None
        """Why a piece could not be stored."""

    def reserve(self, buffers: Iterable[int]) -> Reserve:
        """Return the preallocated memory, with only what the new tensors and `buffers` of these sizes need."""
        in_place = self._writable if self._in_place else ()
        new = (entry.nbytes for at, entry in self._manifest.sent().items() if at not in in_place)
        self._base.reserve.keep_only([*new, *buffers])
        return self._base.reserve

    def own_checksum(self, piece: Piece) -> int:
        """Return the checksum of the receiver's own data for `piece`, a chunk of one of the sender's tensors.

        Return 0 if the receiver has no tensor with the same path, dtype and shape, or if that tensor's memory overlaps
        that of another such tensor. A real 64-bit checksum of 0 is as unlikely as any other collision.
        """
        path = self._manifest.entries[piece.tensor].path
        return self._base.checksum(path, piece) if piece.tensor in self._own else 0

    def deliver(self, messages: Sequence[Message], body: Tensor) -> None:
        """Store the pieces of received `messages`. `body` has their concatenated bytes."""
        first = 0
        for piece, expected in (pair for each in messages for pair in zip(each.pieces, each.checksums, strict=True)):
            came, first = body[first : first + piece.nbytes], first + piece.nbytes
            # A piece that this rank has already was broadcast for another receiver.
            if self.failure is None and self.own_checksum(piece) != expected:
                try:
                    self.put(piece, came, expected)
                except Exception as error:  # noqa: BLE001  (raised by `tree`)
                    self.failure = error

    def put(self, piece: Piece, came: Tensor, expected: int) -> None:
        """Write the received bytes `came` into `piece`, a chunk of one of the state's tensors.

        Raises DamagedStateError, before any write, if their checksum is not `expected`.
        """
        if checksum(came) != expected:
            raise DamagedStateError("the state did not arrive as it was sent: its digest is another one")
        view = self._target(piece.tensor, whole=not piece.place)[piece.place]
        if came.storage_offset() % view.element_size():  # it followed a piece of another dtype
            came = came.clone()
        view.copy_(came.view(view.dtype).view(view.shape))

    def tree(self) -> Any:
        """Return the sender's state dict, built from received and reused tensors. Call it once all data has arrived."""
        if self.failure is not None:
            raise self.failure
        whole = {
            at: self._own[at] if at in self._writable and at not in self._targets else self._target(at, whole=False)
            for at in self._manifest.sent()
        }
        return unpack(self._manifest.shape, [whole[entry.same_as] for entry in self._manifest.entries])

    def _target(self, at: int, *, whole: bool) -> Tensor:
        """Return the tensor that receives the data of the manifest's entry number `at`: the receiver's, or a new one.

        A new tensor starts as a copy of the receiver's, if any, unless `whole` says that all of it will be overwritten.
        """
        if at in self._targets:
            return self._targets[at]
        if self._in_place and at in self._writable:
            if not self._is_torn and self._base.before_write is not None:
                self._base.before_write()
            self._is_torn, target = True, self._own[at]
        else:
            entry = self._manifest.entries[at]
            target = self._base.reserve.take(entry.shape, entry.dtype, "cpu" if entry.on_cpu else self._home)
            if at in self._own and not whole:
                target.copy_(self._own[at])
        self._targets[at] = target
        return target


def _span(tensor: Tensor) -> int:
    """Return how many storage elements lie between a tensor's first and last one, both included."""
    return 1 + int(sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True)))


def _is_writable_in_place(tensor: Tensor) -> bool:
    """Whether a tensor can be written in place: its strides rule out overlap, and it is no inference tensor."""
    room = 1
    for stride, size in sorted(zip(tensor.stride(), tensor.shape, strict=True)):
        if size > 1 and stride < room:
            return False
        room = max(room, stride * size)
    return not tensor.is_inference()


def _overlapping(tensors: Mapping[int, Tensor]) -> set[int]:
    """Return the keys of the tensors whose memory ranges overlap that of another."""
    spans = sorted(
        (str(each.device), each.data_ptr(), each.data_ptr() + _span(each) * each.element_size(), key)
        for key, each in tensors.items()
        if each.numel()
    )
    found: set[int] = set()
    furthest = ("", 0, 0)
    for device, first, end, key in spans:
        if device == furthest[0] and first < furthest[1]:
            found |= {key, furthest[2]}
        furthest = max(furthest, (device, end, key))
    return found
