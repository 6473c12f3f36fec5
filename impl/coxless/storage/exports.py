"""Writes tensors in the formats of other tools: safetensors, and that of `torch.distributed.checkpoint`."""

import json
import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import Tensor
from torch.distributed import checkpoint as dcp

from coxless._internal.trees.mapping import mapped

FILE_BYTES = 5 * 10**9
"""The most in one safetensors file, unless a single tensor is larger."""


@dataclass(frozen=True)
class LazyTensor:
    """A tensor that is read when it is written, so that an export needs no memory for all."""

    dtype: torch.dtype
    shape: tuple[int, ...]
    read: Callable[[], Tensor]


def write_safetensors(weights: Mapping[str, LazyTensor], folder: Path) -> None:
    """Write `model.safetensors`, or several files with an index, as a model hub names them. It holds one at a time."""
    sizes = {key: torch.Size(each.shape).numel() * each.dtype.itemsize for key, each in weights.items()}
    groups, room = list[list[str]](), -1
    for key, size in sizes.items():
        if size > room:
            groups, room = [*groups, []], FILE_BYTES
        groups[-1].append(key)
        room -= size
    homes: dict[str, str] = {}
    for number, keys in enumerate(groups, 1):
        name = f"model{f'-{number:05d}-of-{len(groups):05d}' * (len(groups) > 1)}.safetensors"
        (path := folder / name).touch()
        mode = path.stat().st_mode  # of the umask: safetensors would let only its owner read the file
        try:
            save_file({key: weights[key].read().contiguous() for key in keys}, path, {"format": "pt"})
        except SafetensorError as error:
            raise OSError(str(error)) from None
        path.chmod(mode)
        homes |= dict.fromkeys(keys, name)
    if len(groups) > 1:
        index = {"metadata": {"total_size": sum(sizes.values())}, "weight_map": homes}
        (folder / "model.safetensors.index.json").write_text(json.dumps(index, indent=2), encoding="ascii")


def write_dcp(state: Mapping[str, Any], folder: Path) -> None:
    """Write a nested state dict with `LazyTensor`s as a distributed checkpoint. It holds one tensor at a time."""
    readers: dict[int, Callable[[], Tensor]] = {}

    def placeholder(lazy: LazyTensor) -> Tensor:
        readers[id(tensor := torch.empty(lazy.shape, dtype=lazy.dtype, device="meta"))] = lazy.read
        return tensor

    class Planner(dcp.DefaultSavePlanner):  # type: ignore[misc]
        def lookup_object(self, index: Any) -> Any:
            found = super().lookup_object(index)
            return readers[id(found)]() if isinstance(found, Tensor) else found

    # The writer keeps all tensors of a file until its end. Copying ahead would initialise CUDA.
    writer = dcp.FileSystemWriter(folder, single_file_per_rank=False, per_thread_copy_ahead=0)
    try:
        with warnings.catch_warnings(action="ignore"):  # that there is no process group
            dcp.save(mapped(state, placeholder, LazyTensor), storage_writer=writer, planner=Planner(), no_dist=True)
    except dcp.CheckpointException as error:  # it is no Exception
        cause = error.failures[0][0]
        raise (cause.__context__ if isinstance(cause.__context__, OSError) else cause) from None
