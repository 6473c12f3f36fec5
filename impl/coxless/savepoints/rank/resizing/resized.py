"""The savepoint that this rank would have written, put together from those of another number of ranks."""

import functools
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

from coxless._internal.pytorch.dtensors import is_dtensor, local
from coxless._internal.trees.mapping import mapped
from coxless.errors import StateMismatchError
from coxless.savepoints import trees
from coxless.savepoints.rank.loops.engine import Tree
from coxless.savepoints.rank.resizing import differences
from coxless.savepoints.rank.resizing.differences import changes
from coxless.savepoints.rank.resizing.old_ranks import OldRanks, Unread, moments, variables
from coxless.savepoints.rank.resizing.resharding import Resharding, whole_shape
from coxless.savepoints.rank.state.parameters import Parameters
from coxless.savepoints.rank.state.things import Things, is_a
from coxless.savepoints.slots import Stored
from coxless.savepoints.trees import SHARED

_MERGES = {"dim_zero_sum": torch.add, "dim_zero_max": torch.maximum, "dim_zero_min": torch.minimum}
"""By the name of a reduction of torchmetrics."""


def lists_by_rank(objects: Mapping[str, Any], size: int) -> list[str]:
    """The lists with an item for each rank, as for `all_gather`. One that has that at two sizes has it by design."""
    return [path for path, each in objects.items() if type(each) is list and len(each) == size]


class Resized:
    """This rank's state, built from a savepoint of another world size.

    `tree` is the donor's, with this rank's shards.
    """

    def __init__(
        self, old: OldRanks, rank: int, size: int, things: Things, tensors: Parameters, warn: Callable[..., None]
    ) -> None:
        """Raises StateMismatchError if the training would change."""
        self._old, self._rank, self._size, self._things, self._tensors = old, rank, size, things, tensors
        sizes = f"With a world size of {size} in place of {old.size}"
        self._warn: Callable[[str], None] = lambda text: warn(f"{sizes}, {text}")
        self._tree: Tree = mapped(old[old.donor], lambda each: each, Unread)
        self._made: dict[str, tuple[Tensor, Stored]] = {}
        self._check_kinds()
        zero = [f"{name}.optim" for name in self._optimizers("ZeroRedundancyOptimizer")]
        differences.check_replicas(old, zero)
        self._differing = differences.differing(old)
        self._choose_modules()
        self._choose_objects()
        for name in zero:
            self._repartition(name)
        self._average_gradients()
        self._merge_metrics()
        self.tree: Tree = self._read()
        self.stored = {id(view): stored._replace(name=name) for name, (view, stored) in self._made.items()}
        """The entry of each tensor in it, by id."""

    def _optimizers(self, kind: str) -> list[str]:
        return [name for name, each in self._things.optimizers.items() if is_a(each, "torch.distributed.optim", kind)]

    def _check_kinds(self) -> None:
        if self._optimizers("PostLocalSGDOptimizer"):
            raise StateMismatchError("with local SGD each rank trains a model of its own")
        for adapter in self._things.adapters.values():
            adapter.check_resize()

    def _choose_modules(self) -> None:
        """A module that only some ranks track, such as an average of the weights, goes to those that track it now."""
        for root in self._things.modules.keys() ^ self._tree["own"]["modules"]:
            holders = (each for each in self._old if root in each["own"]["modules"])
            holder = next(holders, None) if root in self._things.modules else None
            for kind in ("parameters", "buffers"):
                own, theirs = self._tree[SHARED][kind], holder[SHARED][kind] if holder else {}
                self._tree[SHARED][kind] = {
                    **{name: each for name, each in own.items() if not name.startswith(f"{root}.")},
                    **{name: each for name, each in theirs.items() if name.startswith(f"{root}.")},
                }

    def _choose_objects(self) -> None:
        for name in self._things.others.keys() - self._tree["own"]["objects"]["own"]["others"].keys():
            for holder in self._old:
                if name in (held := holder["own"]["objects"]["own"]["others"] | holder[SHARED]["objects"]):
                    self._tree[SHARED]["objects"][name] = held[name]
                    break
            else:
                self._warn(f"`{name}` begins anew, since no rank has tracked it before.")
            for moment in moments(self._tree["own"]):
                moment["objects"]["own"]["others"][name] = None
                moment["objects"]["large"].append(name)

    def _repartition(self, name: str) -> None:
        """ZeRO has given this rank other parameters."""
        names = self._tensors.names
        groups = [[names[id(each)] for each in group["params"]] for group in self._things.optimizers[name].param_groups]
        for moment in moments(self._tree["own"]):
            if len(saved := moment["settings"]["groups"][name]) != len(groups):
                raise StateMismatchError("the ZeroRedundancyOptimizer has got a parameter group after track()")
            for group, own in zip(saved, groups, strict=True):
                group["params"] = own
        wanted = {each for group in groups for each in group}
        state: Tree = {}
        self._tree[SHARED]["optimizers"][name] = state
        for holder in self._old:
            state |= {key: each for key, each in holder[SHARED]["optimizers"][name].items() if key in wanted}
            wanted -= {each for group in holder["own"]["settings"]["groups"][name] for each in group["params"]}
            if not wanted:
                break

    def _average_gradients(self) -> None:
        """Gradients that were accumulated under `no_sync()` still wait for their mean over the ranks."""
        old, gradients, averaged = self._old, self._tree[SHARED]["gradients"], set()
        for name, own in gradients.items():
            if not isinstance(own, Unread) or own.stored.dtensor:
                continue
            if not old.same(*(old[rank][SHARED]["gradients"].get(name) for rank in (0, old.size - 1))):
                parts = filter(None, (old[rank][SHARED]["gradients"].get(name) for rank in range(old.size)))
                self._made[own.stored.name] = sum(old.read(each) / old.size for each in parts), own.stored
                averaged.add(f"{name}.grad")
        self._differing -= averaged
        if averaged and not self._rank:
            self._warn(f"each rank takes the old ranks' mean of {differences.listed(averaged)}, as DDP would.")

    def _merge_metrics(self) -> None:
        """Each old rank's samples count once: on its heir."""
        metrics = {name: each for name, each in self._things.named_modules() if is_a(each, "torchmetrics", "Metric")}
        for name, metric in metrics.items():
            held = [self._old[rank]["own"]["objects"]["own"]["metrics"].get(name) for rank in self._old.inherited]
            states = list(filter(None, held))
            merged: Tree = {"_update_count": sum(each["_update_count"] for each in states)}
            for key, reduction in metric._reductions.items() if states else ():
                parts = [each[key] for each in states]
                merged[key] = first = parts[0]
                if isinstance(first, list):
                    merged[key] = [item for each in parts for item in each]
                elif merge := _MERGES.get(getattr(reduction, "__name__", "")):
                    self._made[self._name(first)] = functools.reduce(merge, map(self._old.read, parts)), first.stored
                elif len(parts) > 1 or self._size > self._old.size:
                    self._warn(f"the metric `{name}` is off until its next reset: its `{key}` cannot be merged.")
            for moment in moments(self._tree["own"]):
                moment["objects"]["own"]["metrics"].setdefault(name, {})
            self._tree["own"]["objects"]["own"]["metrics"][name] = merged

    def _name(self, tensor: Unread) -> str:
        return tensor.stored.name + ("" if tensor.rank == self._old.donor else f" of rank {tensor.rank}")

    def _read(self) -> Any:
        shared, live = self._tree[SHARED], self._tensors.contents()
        saved = {name: each for name, each in shared["parameters"].items() if isinstance(each, Unread)}
        pairs = {name: (each, live[name]) for name, each in saved.items() if name in live}
        self._resharding = Resharding(self._old, self._rank, self._size, dict(pairs.values()))

        def read(tensor: Unread, like: tuple[Unread, Tensor] | None = None) -> Tensor:
            if (name := self._name(tensor)) not in self._made:
                self._made[name] = self._resharding.shard(tensor, like)
            return self._made[name][0]

        for by_parameter in (shared["parameters"], shared["gradients"], *shared["optimizers"].values()):
            for name, each in by_parameter.items():
                mapped(each, functools.partial(read, like=pairs.get(name)), Unread)
        self._in_place, shared["in place"] = shared.get("in place", {}), {}  # see `fit_variables`
        return trees.completed(mapped(self._tree, read, Unread))

    def fit_variables(
        self, own: Tree, place: tuple[int, str], objects: Mapping[str, Any], watched: Mapping[str, Tensor]
    ) -> None:
        """A loop begins: add what it has changed in place. What the script sizes by the ranks stays as it is made.

        Args:
            own: The copy of this rank's part of the tree that is going to be loaded.
            place: The loop's depth and name.
            objects: What it reaches, by path.
            watched: The tensors among those that `InPlace` restores.

        Raises:
            StateMismatchError: A DTensor cannot be sharded anew.
        """
        saved = {key[2]: self._in_place.pop(key) for key in list(self._in_place) if key[:2] == place}
        for path in (path for path, each in watched.items() if is_dtensor(each) and path not in saved):
            # A rank saves only those shards that have changed.
            if found := next(filter(None, (each[SHARED]["in place"].get((*place, path)) for each in self._old)), None):
                saved[path] = found
        lost = set()
        for path, each in saved.items():
            if (live := watched.get(path)) is not None and whole_shape(each.stored) == [*live.shape]:
                view, stored = self._resharding.shard(each, (each, live), unchanged=local(live))
                self.tree[SHARED]["in place"][*place, path], self.stored[id(view)] = view, stored
            elif live is not None or not is_dtensor(objects.get(path)):
                lost.add(path)
        unfit = lost | set(own["lists by rank"].get(place, ())).intersection(lists_by_rank(objects, self._size))
        for changed in (each["changes"] for each in variables(own)):
            lost |= {path for path in unfit if changed.pop(path, None)}
        if named := lost & objects.keys() if self._rank >= self._old.size else lost:
            self._warn(f"the script gives another size to {differences.listed(named)}, so the contents begin anew.")

    def report(self, constants: Mapping[str, str]) -> None:
        """Name the state whose meaning only the script knows. constants: those of this start."""
        if not self._rank and (changed := changes(self.tree["own"]["constants"], constants)):
            self._warn(
                f"the set-up has computed other values for {changed}. A learning rate, a schedule or a number of steps "
                "that follows from one of these has changed too. Compute such things from len(loader) or the global "
                "batch size, and not from the world size."
            )
        if self._in_place:
            self._warn(f"no loop reaches {differences.listed(key[2] for key in self._in_place)}, which is lost.")
        fate = "That of the ranks which are gone is dropped" if self._size < self._old.size else "New ranks get a copy"
        if self._differing:
            self._warn(
                f"each rank keeps its own state where that differed: {differences.listed(self._differing)}. {fate}, "
                "so a sum or mean of it over the ranks is off until the script resets it."
            )
        # A count of samples is equal on all ranks, and yet each one's own.
        if self._rank == 1 % min(self._size, self._old.size) and (
            rest := differences.of_script(self._old[0]).keys() - self._differing - {"trainer.state"}
        ):
            self._warn(
                f"the ranks go on with {differences.listed(rest)} as saved. If one of these counts a rank's own "
                "samples, its sum over the ranks is off until the script resets it."
            )
