"""Reads the checkpoints of `DataParallel` outside of a job: their list, their whole weights, and their whole state."""

import logging
import os
from collections.abc import Callable
from functools import partial
from typing import Any

from coxless._internal.pytorch.serialization import with_subclasses
from coxless.errors import CheckpointError, CoxlessError
from coxless.protocol.text import printable
from coxless.storage import files, requirements, rollbacks
from coxless.storage.files import Place
from coxless.storage.listing import Entry, time_of
from coxless.storage.objects import locate
from coxless.storage.recognition import FROZEN, STEP
from coxless.training.restart.catalogue import Catalogue, Checkpoint
from coxless.training.restart.checkpoint_file import Tree, leaves, read, unless_damaged, verify
from coxless.training.restart.non_finite import non_finite
from coxless.training.restart.resharding import key_of, merged, optimizers_in

logger = logging.getLogger(__name__)


def whole_weights(folder: str | os.PathLike[str], checkpoint: int | str | None = None) -> dict[str, Any]:
    """Returns the model's state dict from a checkpoint of `DataParallel`, with merged shards and frozen weights.

    It runs in a single process, and needs no process group. The tensors are on the CPU, and it holds nothing else.

    Args:
        folder: The path or URL that `DataParallel` got as `checkpoint`.
        checkpoint: A step or a name that `coxless checkpoints` lists. By default it is the newest whose weights are
            whole, undamaged and without NaN.

    Raises:
        CheckpointError: The folder has no such checkpoint, or cannot be read.
        StateMismatchError: A weight is of a subclass of Tensor that is sharded, or is not imported.
    """
    request = "" if checkpoint is None else str(checkpoint)
    return with_subclasses(choose(locate(folder), request, lambda state: read(state["model"]))[1])


def choose[T](folder: Place, request: str, use: Callable[[Tree], T]) -> tuple[Checkpoint, T]:
    """Return the checkpoint that `request` names, or else the newest sound one, with the result of `use`.

    `use` gets the outline of the whole state, and raises as `read` does. Raises CheckpointError if there is none.
    """

    def attempt(checkpoint: Checkpoint) -> tuple[Checkpoint, T]:
        state = merged(checkpoint.shards())
        weights = {part: state[part] for part in ("model", "trained") if part in state}
        if not request and (state.get("non_finite") or non_finite(read(weights)))[0]:
            raise ValueError("it has NaN weights")
        return checkpoint, use(state)

    requirements.refuse_part(folder)
    try:
        candidates = (catalogue := Catalogue(folder)).resumable(request)
    except ValueError as error:
        raise CheckpointError(printable(f"{folder} has no checkpoint {request!r}: {error}")) from None
    damage = ""
    for each in candidates:
        found, damage = unless_damaged(partial(attempt, each))
        if found:
            return found
        if each != candidates[-1]:
            logger.warning("%s", printable(f"the checkpoint {each} is passed over: {damage}"))
    if damage:
        way_out = f"{damage}. Copy back what is missing, such as {FROZEN}/ or a shard, or choose another checkpoint"
    elif any(map(STEP.fullmatch, catalogue.names)):
        way_out = "it has savepoints, which 'coxless export' reads"
    else:
        way_out = f"it {'has other files' if catalogue.names else 'is missing or empty'}. Give the job's folder"
    raise CheckpointError(printable(f"{folder} has no whole checkpoint of DataParallel: {way_out}"))


def as_in_torch(state: Tree) -> Tree:
    """Return the model, the optimizers and the scheduler of a state, as torch's `get_state_dict` would.

    That merges several optimizers into one, and names their parameters. Raises as `optimizers_in`.
    """
    entries, groups = Tree(), list[Tree]()
    for _, optimizer, names in optimizers_in(state):
        keys = {index: key_of(name).replace("_orig_mod.", "") for index, name in names.items()}
        entries |= {keys[index]: each for index, each in optimizer["state"].items()}
        groups += [each | {"params": [keys[index] for index in each["params"]]} for each in optimizer["param_groups"]]
    others = {part: state[part] for part in ("position", "scheduler", "registered", "parameters") if state.get(part)}
    return {"model": state["model"], "optimizer": {"state": entries, "param_groups": groups}, **others}


def entries(folder: Place, *, quick: bool, may_resume: bool = True) -> list[Entry]:
    """Describe all checkpoints, the oldest first. Raises OSError or CheckpointError.

    quick: do not read the tensors. may_resume: mark the one that a job would resume.
    """
    catalogue, rows, verified = Catalogue(folder), list[Entry](), set[Place]()
    for each in catalogue.all:
        paths = [shard / f"{each.name}.pt" for shard in each.folders()]
        sizes = [files.size_of(path) for path in paths]
        notes = ["set aside"] * (each.name in catalogue.set_aside)
        notes += ["kept"] * (not notes and each.name in rollbacks.latest(catalogue.history).kept)
        try:
            found, damage = unless_damaged(partial(_examine, each, verified, quick=quick))
            integrity = f"damaged: {damage}" if damage else "sizes ok" if quick else "ok"
        except CoxlessError as error:
            found, integrity = None, f"unreadable: {error}"
        if each.size and None in sizes:
            integrity = f"incomplete: shard {sizes.index(None)} is missing"
        layout = f"{each.size} shard{'s' * (each.size > 1)}" if each.size else "unsharded"
        size, notes = sum(filter(None, sizes)), notes + (found or [])
        rows.append(Entry(each.position, each.name, time_of(paths[0]), size, integrity, tuple(notes), layout))
    usable = [each for each in rows if may_resume and each.integrity.endswith("ok") and "set aside" not in each.notes]
    newest = min(usable, key=lambda each: "NaN weights" in each.notes, default=None)
    return [each._replace(notes=("resumes next", *each.notes)) if each is newest else each for each in reversed(rows)]


def _examine(checkpoint: Checkpoint, verified: set[Place], *, quick: bool) -> list[str]:
    """Verify a checkpoint, and return its notes. `verified` has the bases that need no second look."""
    shards = checkpoint.shards(quick=quick)
    tensors = leaves(shards)
    frozen = [each for each in tensors if each.blocks[0].path.name != f"{checkpoint.name}.pt"]
    if not quick:
        verify([each for each in tensors if each.blocks[0].path not in verified])
        verified.update(each.blocks[0].path for each in frozen)
    notes = ["NaN weights"] * any(each.get("non_finite", [0])[0] for each in shards)
    return notes + [f"needs {sum(each.nbytes for each in frozen) / 2**20:.0f} MiB in {FROZEN}/"] * bool(frozen)
