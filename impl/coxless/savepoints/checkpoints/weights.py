"""The weights for users: files that PyTorch reads without coxless.

Each part hashes its tensors and exports its shards. The machine that commits compares the hashes, and writes the rest.
Frozen weights are not written again: the metadata points into their base. Only a training's last weights stand alone.

Format:
    The weights are the tensors in the `state_dict` of the tracked modules, on the CPU. Usually they are a plain dict:

        model.load_state_dict(torch.load("FOLDER/savepoint-000001200/model.pt", weights_only=True))

    With DTensors, ZeRO-3, a frozen base, or pipeline stages on several machines, they are a folder of
    `torch.distributed.checkpoint`. It loads into any sharding, or without a process group into a whole model:

        weights = model.state_dict()
        torch.distributed.checkpoint.load(weights, checkpoint_id="FOLDER/savepoint-000001200/model")
        model.load_state_dict(weights)

    - `model` has the keys of all ranks, each with the value of the lowest rank that has it. A DTensor counts for the
      lowest rank of its mesh.
    - The keys of each module after the first begin with its name in `track`, or with `module1.` and so on.
    - A rank whose tensors differ from those in `model` also gets its whole `state_dict` as `model-rankRANK`.
      Differences in `running_mean`, `running_var` and `num_batches_tracked` do not count.
    - A tensor subclass, as of torchao, is stored as its inner tensors, such as `0.weight.qdata`.
    - A DTensor that is `Partial`, or whose shards do not fit its placements, is only in the slots. A warning says so.
"""

import tempfile
from collections.abc import Collection, Iterable, Mapping
from functools import cache, lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import xxhash

from coxless._internal.pytorch.dtensors import storage_info
from coxless.savepoints._internal.pytorch import streamed_save
from coxless.savepoints._internal.pytorch.streamed_save import Streamed
from coxless.savepoints.checkpoints.bases import StoredBases, data_of
from coxless.savepoints.checkpoints.manifest import NonFinite, Surveyed
from coxless.savepoints.checkpoints.stored_slots import pieces, streamed
from coxless.savepoints.shards import Block, blocks_of, is_first_replica, is_flat
from coxless.savepoints.slots import BASE, Base, Reader, Stored
from coxless.savepoints.trainings import Record
from coxless.storage.files import Files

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


class Whole(NamedTuple):
    """A value of a `state_dict`: a plain tensor, or all of a DTensor."""

    dtype: str
    shape: list[int]
    blocks: list[Block]
    rank: int
    """The rank that has it. Of a DTensor, the lowest in its mesh."""


def _points_into_bases(slots: Mapping[int, Reader]) -> bool:
    with_base = next((each for each in slots.values() if each.base), None)
    return with_base is not None and not Record.of(with_base).is_final


def survey(
    slots: Mapping[int, Reader], files: Files, stem: str, scanned: dict[tuple[Base, str], Surveyed]
) -> list[Surveyed]:
    """Describe the weights of one part, and export its shards to `model/STEM.distcp`.

    scanned: keeps what is found in bases, for later calls.
    """
    points = _points_into_bases(slots)
    tensors: dict[tuple[int, str], Surveyed] = {}
    meshes: dict[str, object] = {}
    for rank, slot in slots.items():
        for key, name in slot.index.weights.items():
            stored = slot.index.tensors[name]
            owner, dtensor = slots[stored.owner], stored.dtensor
            base = owner.base if owner.index.tensors[name].in_base else None
            if (tensor := tensors.get((stored.owner, name))) is None:
                tensor = ((base and scanned.get((base, name))) or _scanned(owner, name, files))._replace(
                    owner=stored.owner
                )
                if base:
                    scanned[base, name] = tensor
            in_model = dtensor and not is_flat(stored) and meshes.setdefault(key, dtensor["mesh"]) == dtensor["mesh"]
            if dtensor and in_model and is_first_replica(dtensor, rank) and not (tensor.exported or (base and points)):
                tensor = tensor._replace(exported=_export(streamed(owner, name), files, "model", stem))
            tensors[stored.owner, name] = tensor
    return list(tensors.values())


def non_finite(tensors: Iterable[Surveyed]) -> NonFinite:
    """Count replicas once, so that a job which grows does not seem to diverge."""
    distinct = {(each.name, each.digest): each for each in tensors}.values()
    return NonFinite(sum(each.nans for each in distinct), sum(each.infinities for each in distinct))


def _scanned(slot: Reader, name: str, files: Files) -> Surveyed:
    """With numpy, since torch would start its thread pool and take cores from the ranks. It skips 8-bit floats."""
    stored = slot.index.tensors[name]
    assert stored.offset is not None
    digest = xxhash.xxh3_128(repr((stored.dtype, stored.shape, stored.stride)).encode())
    nans = infinities = 0
    for piece in pieces(slot, stored.offset, stored.nbytes):
        files.progress()
        digest.update(piece)
        if (infinity := _INFINITY.get(stored.dtype)) is not None:
            magnitude = np.frombuffer(piece, infinity.dtype) & (np.iinfo(infinity.dtype).max >> 1)
            if magnitude.max() >= infinity:
                nans += int(np.count_nonzero(magnitude > infinity))
                infinities += int(np.count_nonzero(magnitude == infinity))
    return Surveyed(stored.owner, name, digest.hexdigest(), nans, infinities, None)


def _export(tensor: Streamed, files: Files, folder: str, stem: str) -> tuple[str, int, int]:
    data = files.create(f"{folder}/{stem}.distcp")
    begin = data.size
    streamed_save.save(tensor, data.write)
    return f"{stem}.distcp", begin, data.size - begin


def _places_in_bases(slots: Mapping[int, Reader], bases: StoredBases) -> dict[tuple[int, str], tuple[str, int, int]]:
    """By owner and name of each frozen tensor: the file in the job's folder, with offset and length."""
    contents, places = cache(bases.contents), {}
    for rank, slot in slots.items():
        if slot.base:
            names = {each.offset: name for name, each in slot.index.tensors.items()}
            for each in contents(slot.base.key).tensors:
                places[rank, names[BASE + each.offset]] = data_of(slot.base.key), *each.saved
    return places


def _weights_in(slots: Mapping[int, Reader]) -> list[dict[str, Stored]]:
    indexes = [slots[rank].index for rank in range(len(slots))]
    return [{key: index.tensors[name] for key, name in index.weights.items()} for index in indexes]


def states_of(slots: Mapping[int, Reader]) -> tuple[list[dict[str, Whole]], dict[str, str]]:
    """Return each rank's `state_dict`, and the keys of the DTensors that cannot be merged, each with the reason."""
    held, states, left_out = _weights_in(slots), [dict[str, Whole]() for _ in slots], {}
    for rank, weights in enumerate(held):
        for key, stored in weights.items():
            if stored.dtensor is None:
                origin = (0,) * len(stored.shape)
                block = Block(stored, origin, origin, tuple(stored.shape))
                states[rank][key] = Whole(stored.dtype, stored.shape, [block], rank)
            elif key not in states[rank]:
                mesh = np.ravel(stored.dtensor["mesh"]).tolist()
                shards = {each: held[each][key] for each in mesh if key in held[each]}
                try:
                    blocks = blocks_of(stored.dtensor, shards)
                except ValueError as error:  # no reason to lose the checkpoint: the rank files have it
                    left_out[key] = str(error)
                    continue
                for each in shards:
                    states[each][key] = Whole(stored.dtype, stored.dtensor["shape"], blocks, min(mesh))
    return states, left_out


def union_of(states: list[dict[str, Whole]]) -> dict[str, Whole]:
    """Return the keys of all ranks, each with the value of the lowest rank that has it."""
    union: dict[str, Whole] = {}
    for key, whole in (pair for state in states for pair in state.items()):
        union.setdefault(key, whole)
    return union


class Weights:
    """The `state_dict` of every rank of one savepoint."""

    def __init__(
        self,
        slots: Mapping[int, Reader],
        tensors: list[Surveyed],
        near: Collection[int],
        files: Files,
        bases: StoredBases,
    ) -> None:
        """near: the ranks whose slots are cheap to read. They stand in for any rank that has an equal tensor."""
        self._slots, self._files = slots, files
        self._surveyed = {(each.owner, each.name): each for each in tensors}
        self._near = {each.digest: each for each in tensors if each.owner in near}
        self._frozen = _places_in_bases(slots, bases) if _points_into_bases(slots) else {}
        self.left_out: dict[str, str] = {}
        """The keys of DTensors that `write` could not put together, each with the reason."""

    def write(self, home: str, stem: str, first: range) -> None:
        """Write `model`, with the lowest rank's value of each key, and `model-rank<N>` for each rank that differs.

        Args:
            home: The prefix of these names.
            stem: The name of data files in them.
            first: The ranks of the first machine. `torch.load` needs all tensors at once, so it gets only theirs.
        """
        states, self.left_out = states_of(self._slots)
        union = union_of(states)
        models = {"model": union} if union else {}
        for rank, state in enumerate(states):
            own = (key for key in state if state[key].rank == rank and key.rpartition(".")[2] not in _STATISTICS)
            if any(self._content(state[key]) != self._content(union[key]) for key in own):
                models[f"model-rank{rank}"] = state
        sharded = any(stored.dtensor for weights in _weights_in(self._slots) for stored in weights.values())
        for name, state in models.items():
            if sharded or self._frozen or (state is union and any(whole.rank not in first for whole in union.values())):
                self._write_sharded(home + name, stem, state)
            else:
                self._write_plain(home + name, state)

    def _content(self, whole: Whole) -> object:
        digests = [self._surveyed[each.stored.owner, each.stored.name].digest for each in whole.blocks]
        return whole.shape, digests, [(each.offsets, each.sizes) for each in whole.blocks]

    def _source(self, owner: int, name: str) -> tuple[Reader, str]:
        self._files.progress()
        source = self._surveyed[owner, name]
        source = self._near.get(source.digest, source)
        return self._slots[source.owner], source.name

    def _tensor(self, owner: int, name: str) -> Streamed:
        return streamed(*self._source(owner, name))

    def _write_plain(self, name: str, state: dict[str, Whole]) -> None:
        tensor = cache(self._tensor)  # so tied weights are written once
        stored = {key: whole.blocks[0].stored for key, whole in state.items()}
        tensors = {key: tensor(each.owner, each.name) for key, each in stored.items()}
        streamed_save.save(tensors, self._files.create(f"{name}.pt").write)

    def _write_sharded(self, name: str, stem: str, state: dict[str, Whole]) -> None:
        """Write the format of `torch.distributed.checkpoint`, one tensor at a time.

        Its FileSystemWriter reports no progress, has no checksums, renames, and initialises CUDA.
        """
        from torch.distributed.checkpoint import metadata as dcp  # the import takes a second
        from torch.distributed.checkpoint.filesystem import FileSystemWriter
        from torch.distributed.checkpoint.storage import WriteResult

        class MetadataWriter(FileSystemWriter):  # type: ignore[misc]
            def storage_meta(self) -> None:
                """Without a path and a random id, two machines that both commit write the same bytes."""

        tensors: dict[str, Any] = {}
        results = []
        for key, whole in state.items():
            chunks = []
            read = lru_cache(maxsize=1)(Reader.tensor)
            for block in whole.blocks:
                stored, _, offsets, sizes = block
                place = self._surveyed[stored.owner, stored.name].exported
                if list(sizes) != list(stored.shape):  # a strided or a flat shard has several blocks
                    own = block.cut(read(*self._source(stored.owner, stored.name))).clone()
                    place = _export(Streamed.of(own), self._files, name, stem)
                elif frozen := self._frozen.get((stored.owner, stored.name)):
                    place = "../" * (name.count("/") + 2) + frozen[0], frozen[1], frozen[2]
                elif place is None or name != "model":
                    place = _export(self._tensor(stored.owner, stored.name), self._files, name, stem)
                info = storage_info(*place)
                results.append(WriteResult(dcp.MetadataIndex(key, offsets), info.length, info))
                chunks.append(dcp.ChunkStorageMetadata(torch.Size(offsets), torch.Size(sizes)))
            properties = dcp.TensorProperties(dtype=getattr(torch, whole.dtype))
            tensors[key] = dcp.TensorStorageMetadata(properties, torch.Size(whole.shape), chunks)
        metadata = dcp.Metadata(tensors, planner_data={key: (key,) for key in state})
        with tempfile.TemporaryDirectory(prefix="coxless-metadata-") as folder:
            MetadataWriter(folder).finish(metadata, [results])
            self._files.create(f"{name}/.metadata").write(Path(folder, ".metadata").read_bytes())
