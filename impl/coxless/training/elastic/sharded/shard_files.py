"""One rank's shard in the format of `torch.distributed.checkpoint`, written and read without a collective.

__1_0.distcp        the tensors of shard 1
shard-1-of-2.json   its index: where they lie in that file, the rest of the state, and a digest. It comes last
.metadata           once all shards are there: the whole tensors, for `dcp.load`. It is a pickle, and never read here
"""

from __future__ import annotations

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
from torch.distributed.checkpoint.filesystem import _StorageInfo
from torch.distributed.checkpoint.metadata import MetadataIndex, TensorProperties
from torch.distributed.checkpoint.planner import LoadItemType, TensorWriteData, WriteItemType
from torch.distributed.checkpoint.storage import WriteResult

from coxless.errors import CheckpointError
from coxless.stores.objects import Url
from coxless.training.elastic.sharded.shards import LOCAL, is_shard, offsets
from coxless.training.restart.mount import COMPUTING, SLOW, doing
from coxless.training.restart.places import no_damage
from coxless.training.state.transfer import digest_of, pack, tensors_of, unpack

FORMAT = 1
"""The version of the index. Increase it when earlier versions of this library could misread it."""
METADATA = ".metadata"


class Piece(NamedTuple):
    """A tensor of this rank, as a block of a whole one."""

    name: str
    tensor: Tensor
    begins: Sequence[int]
    whole: Sequence[int]


class _Block(NamedTuple):
    """A piece on the disk. `offset` and `length` are bytes of the file."""

    name: str
    begins: list[int]
    whole: list[int]
    file: str
    offset: int
    length: int

    @property
    def key(self) -> MetadataIndex:
        return MetadataIndex(self.name, self.begins)

    @property
    def place(self) -> _StorageInfo:
        """The name of this class is part of torch's format: each `.metadata` has it."""
        return _StorageInfo(Path(self.file).name, self.offset, self.length)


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


def write_shard(state: Mapping[str, Any], notes: dict[str, Any], index: Path, shard: int) -> list[Path]:
    """Write the index, with some notes in it, and the tensors beside it. Returns the files of the tensors."""
    pieces: dict[str, Piece] = {}
    for number, piece in enumerate(pieces_of(state, "", shard)):
        name = f"{piece.name}#{number}" if piece.name in pieces else piece.name
        pieces[name] = piece._replace(name=name)
    writer = FileSystemWriter(index.parent, per_thread_copy_ahead=0)  # the tensors are on the CPU already
    writer.set_up_storage_writer(True)
    own = writer.prepare_local_plan(SavePlan([_write_item(piece) for piece in pieces.values()]))
    plan = writer.prepare_global_plan([SavePlan([])] * shard + [own])[shard]  # its place names the file
    places = {each.index.fqn: each.storage_data for each in writer.write_data(plan, _Saving(pieces)).wait()}
    blocks = [
        _Block(name, [*begins], [*whole], places[name].relative_path, places[name].offset, places[name].length)
        for name, _, begins, whole in pieces.values()
    ]
    doing("checking the state", COMPUTING)
    content = {"format": FORMAT, **notes, "tree": pack(state)[0], "blocks": blocks, "digest": digest_of(state)}
    doing(f"writing {index.name}", SLOW)
    with index.open("x", encoding="ascii") as file:
        json.dump(content, file)
        file.flush()
        os.fsync(file.fileno())
    return [index.parent / name for name in {block.file for block in blocks}]


def read_index(index: Path | Url) -> dict[str, Any]:
    """What it holds. Raises CheckpointError if a later version wrote it, and anything else for damage."""
    doing(f"reading {index.name}", SLOW)
    with no_damage(index):
        content: dict[str, Any] = json.loads(index.read_bytes())
    if content["format"] > FORMAT:
        raise CheckpointError(
            f"a later version of coxless has written {index} (format {content['format']}; this version reads formats "
            f"up to {FORMAT}). Install that version, or give another folder"
        )
    return content


def files_of(index: Path | Url) -> set[str]:
    """The names of the files beside this index that belong to it."""
    return {Path(_Block(*each).file).name for each in read_index(index)["blocks"]}


def read_shard(index: Path) -> dict[str, Any]:
    """The state that has this index. Raises as `read_index`."""
    content = read_index(index)
    blocks = [_Block(*each) for each in content["blocks"]]
    tensors = [torch.empty(sizes, dtype=dtype, device="cpu") for dtype, sizes in tensors_of(content["tree"])]
    named = {block.name: tensor for block, tensor in zip(blocks, tensors, strict=True)}
    reader = FileSystemReader(index.parent)
    reader.set_up_storage_reader(Metadata({}, storage_data={block.key: block.place for block in blocks}), True)
    reader.read_data(LoadPlan([_read_item(block.key, named[block.name]) for block in blocks]), _Loading(named)).wait()
    state: dict[str, Any] = unpack(content["tree"], tensors)
    doing("checking the state", COMPUTING)
    if digest_of(state) != content["digest"]:  # torch reads wrong numbers without an error
        raise ValueError("its contents do not match its digest")
    return state


def write_metadata(indices: Sequence[Path | Url], folder: Path) -> Path:
    """Describe the whole tensors in a new folder, and return that file. Of equal blocks the first shard's counts."""
    tensors: dict[str, TensorStorageMetadata] = {}
    results: dict[MetadataIndex, WriteResult] = {}
    for content in map(read_index, indices):
        for block, (dtype, sizes) in zip(
            map(_Block._make, content["blocks"]), tensors_of(content["tree"]), strict=True
        ):
            shape, size = torch.Size(block.whole), torch.Size(sizes)
            whole = tensors.setdefault(block.name, TensorStorageMetadata(TensorProperties(dtype), shape, []))
            if block.key not in results and shape == whole.size and (size.numel() or not shape.numel()):
                whole.chunks.append(ChunkStorageMetadata(torch.Size(block.begins), size))
                results[block.key] = WriteResult(block.key, block.length, block.place)
    doing(f"writing {METADATA}", SLOW)
    folder.mkdir()
    FileSystemWriter(folder).finish(Metadata({**tensors}), [[*results.values()]])
    return folder / METADATA


def _write_item(piece: Piece) -> WriteItem:
    chunk = ChunkStorageMetadata(torch.Size(piece.begins), piece.tensor.shape)
    data = TensorWriteData(chunk, TensorProperties(dtype=piece.tensor.dtype), torch.Size(piece.whole))
    return WriteItem(MetadataIndex(piece.name, piece.begins), WriteItemType.SHARD, tensor_data=data)


def _read_item(index: MetadataIndex, tensor: Tensor) -> ReadItem:
    origin = torch.Size([0] * tensor.dim())
    return ReadItem(LoadItemType.TENSOR, index, origin, index, origin, tensor.shape)


class _Saving(DefaultSavePlanner):  # type: ignore[misc]
    def __init__(self, pieces: dict[str, Piece]) -> None:
        super().__init__()
        self._pieces = pieces
        self._bytes = 0

    def resolve_data(self, write_item: WriteItem) -> Tensor:
        name, tensor, *_ = self._pieces[write_item.index.fqn]
        self._bytes += tensor.nbytes  # the last one is followed by the flush of all
        doing(f"writing {name}", SLOW, size=self._bytes)
        return tensor


class _Loading(DefaultLoadPlanner):  # type: ignore[misc]
    def __init__(self, tensors: dict[str, Tensor]) -> None:
        super().__init__()
        self._tensors = tensors
        self._largest = max((tensor.nbytes for tensor in tensors.values()), default=0)
        doing("reading a tensor", SLOW, size=self._largest)

    def resolve_tensor(self, read_item: ReadItem) -> Tensor:
        doing("reading a tensor", SLOW, size=self._largest)  # the next one
        return self._tensors[read_item.dest_index.fqn]
