"""Converts what `coxless.track` has saved in an elastic function."""

import math
import re
from typing import Any

import numpy as np
import torch
from torch import Tensor

from coxless._internal.pytorch.dtensors import local
from coxless._internal.state.placement import moved
from coxless._internal.trees.mapping import mapped
from coxless._internal.trees.pieces import content_key
from coxless.errors import StateMismatchError
from coxless.savepoints import trees
from coxless.savepoints.rank.resizing.old_ranks import moments
from coxless.savepoints.rank.state.tensors import Tensors
from coxless.savepoints.rank.state.things import Things
from coxless.savepoints.released.released import Released, Tree
from coxless.savepoints.released.slots import placed, resume_from, tree_of
from coxless.training.state.transfer import digest_of

_LOCAL = "local_shard"
"""The key of the tensor in the tree of a DTensor. Its "cuts" are placement, part, and number of parts."""
_DIGEST_OF_OBJECTS = "(objects)"
_KEPT = ("loops", "variables", "rare", "objects", "generators", "hooks")
_SEEDED = ("process torch", "process accelerator", "workers torch", "workers seed")


def resume_tracked(session: Any, things: Things) -> None:
    """Let the engine that is made next resume `session.released`.

    Raises:
        StateMismatchError: The checkpoint is one of a Trainer, or of other objects.
    """
    released, client = session.released, session.client
    if not released.size:
        return
    if "tracked" not in released.shared:
        raise StateMismatchError(
            "the checkpoint has the state of a Trainer, and the script calls coxless.track(). Run the script that "
            "wrote it, or give another checkpoint folder"
        )
    if released.size == client.size:
        _check_unsaved_buffers(released.unsaved_buffers(client.rank), things)
    live = Tensors(things).parameters
    resume_from(session, lambda rank: _Converter(released, rank, live, client.size).tree(things))


def _check_unsaved_buffers(digests: dict[str, str], things: Things) -> None:
    modules = dict(things.named_modules())
    for name, digest in digests.items():
        prefix, _, own = name.rpartition(".")
        buffer = getattr(modules.get(prefix), own, None)
        if buffer is None or digest not in (content_key(local(buffer)), digest_of(local(buffer))):
            raise StateMismatchError(
                f"the buffer {name!r} differs between ranks, and the script has now made it with other numbers than "
                "before: make it from a fixed seed"
            )


class _Converter:
    """Makes the tree of one old rank. Devices, strides and meshes were not saved: the live parameters tell them."""

    def __init__(self, released: Released, rank: int, live: dict[str, Tensor], size: int) -> None:
        self._released, self._rank, self._live, self._size = released, rank, live, size
        self._shared, self._private = released.shared_of(rank), released.private_of(rank)
        self._model = {name: each for name, each in self._shared["model"].items() if name != _DIGEST_OF_OBJECTS}

    def tree(self, things: Things) -> Tree:
        shared, private = self._shared, mapped(self._private, lambda each: each)
        device = next((each.device for each in self._live.values()), torch.device("cpu"))
        optimizers = {
            name: {key: self._state(key, each, shared["layouts"][name].get(key, {})) for key, each in state.items()}
            for name, state in shared["optimizer"].items()
        }
        large = {"gradients": self._gradients(), "objects": moved(shared["objects"], shared["on_device"], device)}
        own = {key: private[key] for key in _KEPT} | {
            "tracked": shared["tracked"],
            "ddp": self._released.buckets_of(self._rank),
            "loaders": {name: _loader(each, things) for name, each in private["loaders"].items()},
            "modules": list(things.modules),
            "streams": {"seeds": dict.fromkeys(_SEEDED, private["generators"]["seeds"][0]), "differed": {}},
        }
        parameters = {name: self._placed(name, each) for name, each in self._model.items()}
        buffers = self._released.buffers_of(self._rank)
        buffers = {name: each if each is None else placed(each, device) for name, each in buffers.items()}
        tree = tree_of(parameters, buffers, optimizers, shared["settings"], shared=large, own=own)
        # The state of DDP's hooks was among the loops' variables. An object counts as large if it has none here.
        for name in (each for each in things.others if each.startswith("communication hook ")):
            for moment in moments(tree["own"]):
                moment["objects"]["own"]["others"][name] = None
                moment["objects"]["large"].append(name)
        return tree

    def _state(self, name: Any, entries: Any, layouts: dict[str, str]) -> Any:
        if not isinstance(name, str):
            return entries
        if not isinstance(entries, dict) or _LOCAL in entries:
            return self._placed(name, entries)
        return {key: self._placed(name, each, layouts.get(key)) for key, each in entries.items()}

    def _gradients(self) -> Tree:
        """Of those that a step had used, only their presence was saved."""
        unused, gradients = self._private["gradients"], {}
        for name in dict.fromkeys([*self._shared["gradients"], *unused]):
            saved = self._model[name]
            is_shard = isinstance(saved, dict)
            numbers = unused[name] if name in unused else torch.zeros_like(saved[_LOCAL] if is_shard else saved)
            gradients[name] = self._placed(name, saved | {_LOCAL: numbers} if is_shard else numbers)
        return gradients

    def _placed(self, name: str, value: Any, layout: str | None = None) -> Any:
        """A value that belongs to a parameter, laid out as it was: fused kernels pair elements by their addresses."""
        like = self._live.get(name)
        device = "cpu" if like is None or layout == "cpu" else like.device
        if isinstance(value, dict) and _LOCAL in value:
            return placed(value[_LOCAL], device, self._division(name, value))
        if isinstance(value, dict):
            return {key: self._placed(name, each, layout) for key, each in value.items()}
        if isinstance(value, list | tuple):
            return type(value)(self._placed(name, each, layout) for each in value)
        if not isinstance(value, Tensor):
            return value
        if like is not None and not layout and value.shape == local(like).shape and value.stride() != like.stride():
            value = torch.empty_like(local(like), dtype=value.dtype, device="cpu").copy_(value)
        return placed(value, device)

    def _division(self, name: str, shard: Tree) -> Tree:
        """See `Stored.dtensor`. A state of another shape, such as a factor of Adafactor, lacks some of the cuts."""
        mesh, placements = self._mesh_of(name)
        if shard["shape"] != self._model[name]["shape"]:
            cuts, placements = list(shard["cuts"]), [["Replicate"]] * len(placements)
            for axis, parts in enumerate(mesh.shape):
                if cuts and cuts[0][2] == parts and self._mesh_of(name)[1][axis] != ["Replicate"]:
                    placements[axis] = _placement(cuts.pop(0)[0])
        return {"shape": shard["shape"], "stride": shard["stride"], "mesh": mesh.tolist(), "placements": placements}

    def _mesh_of(self, name: str) -> tuple[np.ndarray, list[Any]]:
        """That of the live parameter if it is divided alike. Else replicas side by side, as the release had them."""
        cuts = [(_placement(text), part, parts) for text, part, parts in self._model[name]["cuts"]]
        now = trees.described(name, self._live[name], 0, None).dtensor if name in self._live else None
        if now and self._size == self._released.size:
            mesh = np.array(now["mesh"])
            if _cuts(mesh, now["placements"], self._rank) == cuts:
                return mesh, now["placements"]
        shape, placements = [parts for _, _, parts in cuts], [each for each, _, _ in cuts]
        replicas = self._released.size // math.prod(shape)
        if replicas > 1 or not now or len(now["placements"]) > len(cuts):
            shape, placements = [replicas, *shape], [["Replicate"], *placements]
        mesh = np.arange(math.prod(shape)).reshape(shape)
        if _cuts(mesh, placements, self._rank) != cuts:
            raise StateMismatchError(
                f"the checkpoint does not tell on which mesh the parameter {name!r} lay: resume it with "
                f"{self._released.size} ranks, sharded as before"
            )
        return mesh, placements


def _placement(text: str) -> list[Any]:
    """From torch's `repr`, such as "Shard(dim=0)"."""
    kind, _, arguments = text.removesuffix(")").partition("(")
    return [kind, *(map(int, re.findall(r"\d+", arguments)) if "Shard" in kind else [arguments])]


def _cuts(mesh: np.ndarray, placements: list[Any], rank: int) -> list[tuple[Any, int, int]]:
    axes = (zip(placements, place, mesh.shape, strict=True) for place in np.argwhere(mesh == rank).tolist())
    return [cut for each in axes for cut in each if cut[0] != ["Replicate"] and cut[2] > 1]


def _loader(state: Tree, things: Things) -> Tree:
    """Between two passes the checkpoint does not tell whether a loader trains, or how long it is."""
    current = state["cursor"]["pass"] or {}
    trains = bool(state["pass"] or state["streams"] or not things.optimizers)
    return state | {
        "trains": trains,
        "accumulated": 0,
        "batches": {key: current.get(key) for key in ("length", "last")},
    }
