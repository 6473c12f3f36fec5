"""The weights for users: files that PyTorch reads without coxless, written straight from the slots."""

import math
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from coxless.savepoints.checkpoints.files import PIECE_BYTES, Files
from coxless.savepoints.checkpoints.manifest import NonFinite
from coxless.savepoints.checkpoints.shards import Block, blocks_of
from coxless.savepoints.slots import Sealed, Stored

_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")
"""The buffers of normalisation layers. They differ between data-parallel ranks, which still train one model."""
_INFINITY: dict[str, np.unsignedinteger[Any]] = {
    "float16": np.uint16(0x7C00),
    "bfloat16": np.uint16(0x7F80),
    "float32": np.uint32(0x7F80_0000),
    "float64": np.uint64(0x7FF0 << 48),
    "complex64": np.uint32(0x7F80_0000),
    "complex128": np.uint64(0x7FF0 << 48),
}
"""The bits of +inf. Without its sign, every NaN is greater."""
_DCP_DATA = "__0_0.distcp"


class _Whole(NamedTuple):
    """A value of a `state_dict`: a plain tensor, or all of a DTensor."""

    dtype: str
    shape: list[int]
    blocks: list[Block]
    rank: int
    """The rank that has it. Of a DTensor, the lowest in its mesh."""


class Weights:
    """The `state_dict` of every rank of one savepoint.

    Values are scanned with numpy, since torch would start its thread pool and take cores from the ranks.
    """

    def __init__(self, slots: Sequence[Sealed], progress: Callable[[], None]) -> None:
        self._slots = slots
        self._progress = progress
        self._tensors: dict[tuple[int, str], Tensor] = {}
        self._stored = [
            {key: slot.index.tensors[name] for key, name in slot.index.weights.items()} for slot in self._slots
        ]
        self.left_out: dict[str, str] = {}
        """The keys of DTensors that `write` could not put together, each with the reason."""

    def write(self, files: Files) -> None:
        """Write `model`, with the lowest rank's value of each key, and `model-rank<N>` for each rank that differs."""
        sharded = any(stored.dtensor for weights in self._stored for stored in weights.values())
        write = self._write_sharded if sharded else self._write_plain
        states = self._states()
        union: dict[str, _Whole] = {}
        for state in states:
            for key, whole in state.items():
                union.setdefault(key, whole)
        if union:
            write(files, "model", union)
        for rank, state in enumerate(states):
            own = (key for key in state if state[key].rank == rank and key.rpartition(".")[2] not in _STATISTICS)
            if not all(self._equal(state[key], union[key]) for key in own):
                write(files, f"model-rank{rank}", state)

    def non_finite(self) -> NonFinite:
        """Count the NaNs and infinities in the weights of all ranks. 8-bit floats are not looked at."""
        nans = infinities = 0
        distinct = {(each.owner, each.name): each for weights in self._stored for each in weights.values()}
        for stored in distinct.values():
            if (infinity := _INFINITY.get(stored.dtype)) is None:
                continue
            for piece in self._pieces(stored):
                magnitude = piece.view(infinity.dtype) & (np.iinfo(infinity.dtype).max >> 1)
                if magnitude.max() >= infinity:
                    nans += int(np.count_nonzero(magnitude > infinity))
                    infinities += int(np.count_nonzero(magnitude == infinity))
        return NonFinite(nans, infinities)

    def _states(self) -> list[dict[str, _Whole]]:
        states: list[dict[str, _Whole]] = [{} for _ in self._slots]
        for rank, weights in enumerate(self._stored):
            for key, stored in weights.items():
                if stored.dtensor is None:
                    origin = (0,) * len(stored.shape)
                    block = Block(stored, origin, origin, tuple(stored.shape))
                    states[rank][key] = _Whole(stored.dtype, stored.shape, [block], rank)
                elif key not in states[rank]:
                    mesh = np.ravel(stored.dtensor["mesh"]).tolist()
                    shards = {each: self._stored[each][key] for each in mesh if key in self._stored[each]}
                    try:
                        blocks = blocks_of(stored.dtensor, shards)
                    except ValueError as error:  # no reason to lose the checkpoint: the rank files have it
                        self.left_out[key] = str(error)
                        continue
                    for each in shards:
                        states[each][key] = _Whole(stored.dtype, stored.dtensor["shape"], blocks, min(mesh))
        return states

    def _bytes(self, stored: Stored) -> NDArray[np.uint8]:
        owner = self._slots[stored.owner]
        offset = owner.index.tensors[stored.name].offset
        assert offset is not None
        memory: NDArray[np.uint8] = owner.memory.numpy()
        return memory[offset : offset + stored.nbytes]

    def _pieces(self, stored: Stored) -> Iterator[NDArray[np.uint8]]:
        data = self._bytes(stored)
        for start in range(0, len(data), PIECE_BYTES):
            self._progress()
            yield data[start : start + PIECE_BYTES]

    def _equal(self, one: _Whole, other: _Whole) -> bool:
        """Whether two values have the same layout and the same bytes."""

        def layout(whole: _Whole) -> object:
            return whole.dtype, whole.shape, [(each.stored.stride, each.offsets, each.sizes) for each in whole.blocks]

        return layout(one) == layout(other) and all(
            (a.stored.owner, a.stored.name) == (b.stored.owner, b.stored.name)
            or all(map(np.array_equal, self._pieces(a.stored), self._pieces(b.stored)))
            for a, b in zip(one.blocks, other.blocks, strict=True)
        )

    def _tensor(self, stored: Stored) -> Tensor:
        """Return a tensor whose storage is just its bytes in the slot, since `torch.save` writes whole storages."""
        stored = self._slots[stored.owner].index.tensors[stored.name]
        if (stored.owner, stored.name) not in self._tensors:  # so tied weights are written once
            dtype = getattr(torch, stored.dtype)
            flat = torch.frombuffer(self._bytes(stored), dtype=dtype) if stored.nbytes else torch.empty(0, dtype=dtype)
            self._tensors[stored.owner, stored.name] = flat.as_strided(stored.shape, stored.stride)
        return self._tensors[stored.owner, stored.name]

    def _write_plain(self, files: Files, name: str, state: dict[str, _Whole]) -> None:
        files.create(f"{name}.pt").save({key: self._tensor(whole.blocks[0].stored) for key, whole in state.items()})

    def _write_sharded(self, files: Files, name: str, state: dict[str, _Whole]) -> None:
        """Write the format of `torch.distributed.checkpoint`.

        Its FileSystemWriter gets only the metadata: for tensors it reports no progress, has no checksums, and
        initialises CUDA. `_StorageInfo` is private, but each `.metadata` names it, so it is part of the format.
        """
        from torch.distributed.checkpoint import metadata as dcp  # the import takes a second
        from torch.distributed.checkpoint.filesystem import FileSystemWriter, _StorageInfo
        from torch.distributed.checkpoint.storage import WriteResult

        data = files.create(f"{name}/{_DCP_DATA}")
        tensors: dict[str, Any] = {}
        results = []
        for key, whole in state.items():
            chunks = []
            for block in whole.blocks:
                tensor = self._tensor(block.stored)
                if math.prod(block.sizes) < tensor.numel():  # only a strided shard has several blocks
                    box = tuple(slice(at, at + size) for at, size in zip(block.start, block.sizes, strict=True))
                    tensor = tensor[box].clone()
                begin = data.size
                data.save(tensor)
                place = _StorageInfo(_DCP_DATA, begin, data.size - begin)
                results.append(WriteResult(dcp.MetadataIndex(key, block.offsets), place.length, place))
                chunks.append(dcp.ChunkStorageMetadata(torch.Size(block.offsets), torch.Size(block.sizes)))
            properties = dcp.TensorProperties(dtype=getattr(torch, whole.dtype))
            tensors[key] = dcp.TensorStorageMetadata(properties, torch.Size(whole.shape), chunks)
        metadata = dcp.Metadata(tensors, planner_data={key: (key,) for key in state})
        with tempfile.TemporaryDirectory(prefix="coxless-metadata-") as folder:  # the copy gets a checksum
            FileSystemWriter(folder).finish(metadata, [results])
            files.create(f"{name}/.metadata").write(Path(folder, ".metadata").read_bytes())
