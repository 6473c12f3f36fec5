"""One rank's shard in the format of `torch.distributed.checkpoint`, written and read without a collective.

__1_0.distcp                the tensors of shard 1
shard-1-of-2/.metadata      where they lie in that file
shard-1-of-2/state.json     the rest of the state, and the digests. This folder comes last, by a rename
.metadata                   once all shards are there: the whole tensors, for `dcp.load` and torch's converters
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.distributed.checkpoint import (
    ChunkStorageMetadata,
    DefaultLoadPlanner,
    DefaultSavePlanner,
    FileSystemReader,
    FileSystemWriter,
    LoadPlan,
    Metadata,
    ReadItem,
    SavePlan,
    TensorStorageMetadata,
    WriteItem,
)
from torch.distributed.checkpoint.metadata import MetadataIndex, TensorProperties
from torch.distributed.checkpoint.planner import LoadItemType, TensorWriteData, WriteItemType
from torch.distributed.checkpoint.storage import WriteResult

from coxless.errors import CheckpointError
from coxless.training.elastic.sharded.shards import LOCAL, is_shard, offsets
from coxless.training.restart.mount import COMPUTING, SLOW, doing
from coxless.training.state.transfer import digest_of, pack, tensors_of, unpack

FORMAT = 1
"""The version of `state.json`. Increase it when earlier versions of this library could misread it."""
METADATA, STATE = ".metadata", "state.json"


class Piece(NamedTuple):
    """A tensor of this rank, as a block of a whole one."""

    name: str
    tensor: Tensor
    begins: Sequence[int]
    whole: Sequence[int]


def pieces_of(node: object, name: str, shard: int) -> Iterator[Piece]:
    """The tensors of a tree in the order of `pack`, named by their keys with dots between them, as by `dcp.save`."""
    if is_shard(node) and (begins := offsets(node)) is not None:
        yield Piece(name, node[LOCAL], begins, node["shape"])
    elif is_shard(node):
        yield from pieces_of(node[LOCAL], f"{name}.shard{shard}", shard)
    elif isinstance(node, Tensor):
        yield Piece(name, node, [0] * node.dim(), node.shape)
    elif isinstance(node, Mapping | list | tuple):
        for key, value in node.items() if isinstance(node, Mapping) else enumerate(node):
            yield from pieces_of(value, f"{name}.{key}" if name else str(key), shard)


def write_shard(state: Mapping[str, Any], notes: dict[str, Any], folder: Path, shard: int) -> list[Path]:
    """Write the metadata and the state into a new folder, and the tensors beside them. Returns the files of those."""
    pieces: dict[str, Piece] = {}
    for number, piece in enumerate(pieces_of(state, "", shard)):
        name = f"{piece.name}#{number}" if piece.name in pieces else piece.name
        pieces[name] = piece._replace(name=name)
    items = [_write_item(piece) for piece in pieces.values()]
    writer = FileSystemWriter(folder, per_thread_copy_ahead=0)  # the tensors are on the CPU already
    writer.set_up_storage_writer(True)
    plans = [SavePlan([])] * shard + [writer.prepare_local_plan(SavePlan(items))]  # its place names the file
    results = writer.write_data(writer.prepare_global_plan(plans)[shard], _Saving(pieces)).wait()
    described = {item.index.fqn: item.tensor_data for item in items if item.tensor_data is not None}
    tensors = {
        name: TensorStorageMetadata(each.properties, each.size, [each.chunk]) for name, each in described.items()
    }
    writer.finish(Metadata({**tensors}), [results])
    doing("checking the state", COMPUTING)
    content = {
        "format": FORMAT,
        **notes,
        "tree": pack(state)[0],
        "tensors": [[piece.name, [*piece.begins]] for piece in pieces.values()],
        "digest": digest_of(state),
        "metadata": _hash(folder / METADATA),
    }
    doing(f"writing {STATE}", SLOW)
    write_durably(folder / STATE, json.dumps(content))
    return [path for path in folder.iterdir() if path.name not in (METADATA, STATE)]


def read_notes(folder: Path) -> dict[str, Any]:
    """What `state.json` holds. Raises CheckpointError if a later version wrote it, and anything else for damage."""
    doing(f"reading {STATE}", SLOW)
    notes: dict[str, Any] = json.loads((folder / STATE).read_bytes())
    if notes["format"] > FORMAT:
        raise CheckpointError(
            f"a later version of coxless has written {folder} (format {notes['format']}; this version reads formats "
            f"up to {FORMAT}). Install that version, or give another folder"
        )
    return notes


def read_shard(folder: Path) -> dict[str, Any]:
    """The state whose metadata is in this folder, and whose tensors are in the one above. Raises as `read_notes`."""
    notes = read_notes(folder)
    tensors = [torch.empty(sizes, dtype=dtype, device="cpu") for dtype, sizes in tensors_of(notes["tree"])]
    named = {name: tensor for (name, _), tensor in zip(notes["tensors"], tensors, strict=True)}
    reader = FileSystemReader(folder.parent)
    reader.set_up_storage_reader(_metadata(folder), True)
    items = [_read_item(MetadataIndex(name, begins), named[name]) for name, begins in notes["tensors"]]
    reader.read_data(LoadPlan(items), _Loading(named)).wait()
    state: dict[str, Any] = unpack(notes["tree"], tensors)
    doing("checking the state", COMPUTING)
    if digest_of(state) != notes["digest"]:  # torch reads wrong numbers without an error
        raise ValueError("its contents do not match its digest")
    return state


def write_whole_metadata(shards: Sequence[Path], folder: Path) -> Path:
    """Describe the whole tensors in a new folder, and return that file. Of equal blocks the first shard's counts."""
    tensors: dict[str, TensorStorageMetadata] = {}
    results: dict[MetadataIndex, WriteResult] = {}
    for metadata in map(_metadata, shards):
        for name, own in metadata.state_dict_metadata.items():
            assert isinstance(own, TensorStorageMetadata)
            whole = tensors.setdefault(name, TensorStorageMetadata(own.properties, own.size, []))
            index = MetadataIndex(name, own.chunks[0].offsets)
            if (
                index not in results
                and own.size == whole.size
                and (own.chunks[0].sizes.numel() or not own.size.numel())
            ):
                whole.chunks.append(own.chunks[0])
                results[index] = WriteResult(index, 0, metadata.storage_data[index])
    doing(f"writing {METADATA}", SLOW)
    folder.mkdir()
    FileSystemWriter(folder).finish(Metadata({**tensors}), [[*results.values()]])
    return folder / METADATA


def write_durably(path: Path, text: str) -> None:
    """Write a file, and flush it to the disk."""
    with path.open("x", encoding="ascii") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())


def _metadata(folder: Path) -> Metadata:
    if _hash(folder / METADATA) != read_notes(folder)["metadata"]:  # it is a pickle
        raise ValueError(f"{METADATA} does not match its digest")
    return FileSystemReader(folder).read_metadata()


def _hash(path: Path) -> str:
    doing(f"reading {path.name}", SLOW)
    return hashlib.sha256(path.read_bytes()).hexdigest()


def _write_item(piece: Piece) -> WriteItem:
    chunk = ChunkStorageMetadata(torch.Size(piece.begins), piece.tensor.shape)
    data = TensorWriteData(chunk, TensorProperties(dtype=piece.tensor.dtype), torch.Size(piece.whole))
    return WriteItem(MetadataIndex(piece.name, piece.begins), WriteItemType.SHARD, tensor_data=data)


def _read_item(index: MetadataIndex, tensor: Tensor) -> ReadItem:
    origin = torch.Size([0] * tensor.dim())
    return ReadItem(LoadItemType.TENSOR, index, origin, index, origin, tensor.shape)


class _Saving(DefaultSavePlanner):
    def __init__(self, pieces: dict[str, Piece]) -> None:
        super().__init__()
        self._pieces = pieces
        self._bytes = 0

    def resolve_data(self, write_item: WriteItem) -> Tensor:
        name, tensor, *_ = self._pieces[write_item.index.fqn]
        self._bytes += tensor.nbytes  # the last one is followed by the flush of all
        doing(f"writing {name}", SLOW, size=self._bytes)
        return tensor


class _Loading(DefaultLoadPlanner):
    def __init__(self, tensors: dict[str, Tensor]) -> None:
        super().__init__()
        self._tensors = tensors
        self._largest = max((tensor.nbytes for tensor in tensors.values()), default=0)
        doing("reading a tensor", SLOW, size=self._largest)

    def resolve_tensor(self, read_item: ReadItem) -> Tensor:
        doing("reading a tensor", SLOW, size=self._largest)  # the next one
        return self._tensors[read_item.dest_index.fqn]
