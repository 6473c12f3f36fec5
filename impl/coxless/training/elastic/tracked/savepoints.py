"""Takes the savepoints of the tracked objects, and restores them from one."""

from __future__ import annotations

import weakref
import zlib
from collections.abc import Callable, Iterable
from types import FrameType
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from coxless.errors import NoProgressError, StateMismatchError
from coxless.training.divergence.digests import weights_digest
from coxless.training.elastic.buffers import Buffers, has_watched_this_script, watcher
from coxless.training.elastic.entry import Entry, TornSavepointError
from coxless.training.elastic.sharded.shards import is_dtensor
from coxless.training.elastic.tracked.callers import has_handler
from coxless.training.elastic.tracked.engine import OTHER_HOOKS, Moment, Tree, own_pass
from coxless.training.elastic.tracked.feeds import Feed, Opened
from coxless.training.elastic.tracked.parts.gradients import Gradients
from coxless.training.elastic.tracked.parts.objects import LARGE, Objects, refuse_unfit, size_of
from coxless.training.elastic.tracked.parts.settings import Settings
from coxless.training.elastic.tracked.parts.things import Things, steps_for_each_rank
from coxless.training.elastic.tracked.parts.trees import copied, mapped
from coxless.training.elastic.tracked.parts.weights import OBJECTS, KeptWeights, Weights
from coxless.training.elastic.tracked.steady import Steady, lowered
from coxless.training.elastic.unwinding import forget_reenter, is_reentering
from coxless.training.elastic.variables import Carried
from coxless.training.state.placement import moved, paths_on_device
from coxless.training.state.values import Values

_STEADY_IN_A_CURSOR = (("layout",), ("pass", "start"))

_unvoted: weakref.WeakKeyDictionary[Any, tuple[int, Tree, Tree]] = weakref.WeakKeyDictionary()
"""For a model or optimizer that outlives an entry which has failed before its first savepoint: position and state."""
_seen: weakref.WeakSet[Any] = weakref.WeakSet()
"""The first model or optimizer of each entry so far."""


class Kept(NamedTuple):
    """A savepoint."""

    weights: KeptWeights
    buffers: Buffers
    rest: Tree

    def state_dict(self) -> Tree:
        """See `entry.Savepoint`."""
        if unseen := self.buffers.changed_unseen():
            raise TornSavepointError(
                f"the script has written the buffer {unseen[0]!r} through .data for the first time"
            )
        shared = self.weights.state_dict() | self.rest
        if self.rest["objects"]:
            shared["model"][OBJECTS] = torch.tensor(weights_digest(self._large_tensors()) >> 1)
        return shared

    def compared(self) -> list[Any]:
        """What the ranks compare while they train. Unlike `state_dict`, it reads no large tensor."""
        return [self.weights.state_dict()["model"], self._large_tensors()]

    def _large_tensors(self) -> list[torch.Tensor]:
        tensors: list[torch.Tensor] = []
        mapped(self.rest["objects"], tensors.append)
        return tensors


class Savepoints:
    """All tracked objects of one entry: the `Engine` of an elastic function."""

    every_step = True

    def __init__(self, entry: Entry, things: Things, values: Values) -> None:
        """Look at the objects.

        Raises:
            TypeError: An object has state that cannot be sent.
            StateMismatchError: No other replica could replace a shard.
        """
        forget_reenter()
        self._entry, self._things = entry, things
        self._weights = Weights(things, entry.replica_size)
        self._device = next((each.device for each in self._weights.parameters.values()), torch.device("cpu"))
        self._settings = Settings(things, self._weights)
        self._objects = Objects(things, values, self._device)
        self._buffers = Buffers(things.modules)
        self.gradients = Gradients(things.optimizers.values(), self._weights)
        place = entry.rank, entry.size, entry.full_size, entry.warn_once
        self.feeds = {id(loader): Feed(name, loader, *place) for name, loader in things.loaders.items()}
        self._steady = Steady(
            [("generators", "process", "python"), ("generators", "process", "numpy"), ("buffers", "layout")]
            + [("loaders", name, "cursor", *path) for name in things.loaders for path in _STEADY_IN_A_CURSOR]
        )
        self.kept: Kept | None = None
        self.count = 0
        """The savepoints of this entry."""
        self._before_any: Tree | None = None
        self._anchor = next(iter([*things.modules.values(), *things.optimizers.values()]), None)
        self._foreign = self._has_received = self.has_later_weights = False
        self.resized = entry.resumed is not None and entry.resumed.size != entry.size
        """Whether the savepoint to resume had another number of ranks."""
        self.resumed: Tree | None = None
        """The private state to resume, until the script has come to that point."""
        for name, state in self._settings.state_dict()["schedulers"].items():
            refuse_unfit(name, state)
        if entry.size != entry.full_size and any(map(steps_for_each_rank, things.schedulers.values())):
            entry.warn_once(
                "A scheduler that accelerate has prepared makes one step for each rank, so it now runs slower. Give "
                "Accelerator step_scheduler_with_optimizer=False, or wait for the missing ranks."
            )

    def load(self) -> None:
        """Load the values and the loaders that the entry resumes, and the weights if they cannot wait."""
        resumed, unvoted = self._entry.resumed, None if self._anchor is None else _unvoted.pop(self._anchor, None)
        outlives = self._anchor in _seen
        if self._anchor is not None:
            _seen.add(self._anchor)
        if resumed is None:
            if unvoted is not None and unvoted[0] == self._entry.position:
                self._load_early(*unvoted[1:])
                self.gradients.load((), {})
            return
        if resumed.shared.get("tracked") != self._things.names():
            then = ", ".join(resumed.shared.get("tracked", ["the state of a Trainer"])) or "no optimizer"
            raise StateMismatchError(
                f"the state does not fit the tracked objects: it has {then}, and the script tracks "
                f"{', '.join(self._things.names()) or 'no optimizer'}. Track the same objects in each call, or start "
                "with an empty checkpoint folder"
            )
        # A slot that has rested has missed all that has happened since.
        self._foreign = resumed.private is None or self._entry.rank >= resumed.size
        self.resumed = lowered(resumed.private_of(0) if self._foreign else resumed.private)
        self._objects.load(self.resumed["objects"])
        # After a forward pass FSDP2 keeps unsharded weights, which a later load would not reach.
        if any(map(is_dtensor, self._weights.parameters.values())):
            self.load_weights()
        # No collective: a restarted rank cannot know that the others' model has outlived an entry.
        elif outlives and not any(getattr(each, "is_meta", False) for each in resumed.shared["model"].values()):
            self._load_resumed()
        for feed in self.feeds.values():
            if feed.name in self.resumed["loaders"]:
                feed.cursor.load_state_dict(self.resumed["loaders"][feed.name]["cursor"])

    def load_weights(self) -> None:
        """Load the large state, once. Until then a new model is as it was at first, for a teacher or a baseline.

        All ranks call it at the same place. Raises Reenter.
        """
        if not self._has_received:
            self._entry.receive(self._weights.receivable())
            self._has_received = True
        self._load_resumed()

    def _load_resumed(self) -> None:
        if not self.has_later_weights:
            assert self._entry.resumed is not None and self.resumed is not None
            self._load_early(self._entry.resumed.shared, self.resumed)
            self.has_later_weights = True

    def _load_early(self, shared: Tree, private: Tree) -> None:
        self._weights.load_parameters(shared, strict=False)
        self._weights.load_optimizers(shared)
        self._settings.load_numbers(shared["settings"])
        self._load_private(shared, private)

    def _load_private(self, shared: Tree, private: Tree, *, strict: bool = False) -> None:
        self._buffers.restore(shared["buffers"], private["buffers"], strict=strict)
        self._objects.load_large(moved(copied(shared["objects"]), shared["on_device"], self._device))
        self._objects.load(private["objects"])

    def carried(
        self, frame: FrameType, place: tuple[int, str], left_alone: Iterable[object], warn: Callable[..., None]
    ) -> Carried:
        """A loop begins: watch its variables."""
        return Carried(frame, left_alone=left_alone, warn=warn)

    def reached(self, iterations: list[int], *, last: bool) -> bool:
        """Each boundary has a savepoint."""
        return True

    def moment(self, *, boundary: bool) -> Moment:
        """Copy the small state. boundary: the script may have changed the model's structure since the last one."""
        self._weights.refresh(thoroughly=boundary)
        if boundary:
            self._settings.find()
        objects, large = self._objects.state_dicts()
        return Moment(self._settings.state_dict(), objects, self._objects.generators(), large)

    def generators(self) -> Tree:
        """Copy the generators."""
        return self._objects.generators()

    def load_generators(self, state: Tree) -> None:
        """Undo `generators`."""
        self._objects.load_generators(state, foreign=self._foreign)

    def load_moment(self, moment: Moment) -> None:
        """Restore the small state, so that the head of an iteration can run again."""
        self._settings.load_state_dict(moment.settings)
        assert self._entry.resumed is not None
        self._weights.load_optimizers(self._entry.resumed.shared)  # for the groups that there are now
        self._objects.load(moment.objects)
        self.load_generators(moment.generators)

    def take(self, moment: Moment, position: Tree, loop: tuple[Feed, Opened] | None, *, boundary: bool) -> None:
        """Vote, and keep the savepoint. Raises Reenter."""
        buffers = self._buffers.snapshot()
        private = position | {
            "objects": moment.objects,
            "generators": moment.generators,
            "buffers": buffers.private,
            "hooks": self._settings.hooks(),
            "gradients": self.gradients.state_dict(),
            "loaders": {feed.name: feed.state_dict(own_pass(loop, feed)) for feed in self.feeds.values()},
        }
        if self.kept is not None:
            self._weights.learn(self.kept.weights)
        if self.count == 0:
            self._compare_datasets()
        if self.count % 64 == 0 and (size := size_of(moment.objects)) > 8 * LARGE:
            self._entry.warn_once(
                "The tracked values and metrics have grown beyond %d MB, and go to all ranks at each step. Keep a copy "
                "of the weights in a tracked module, or in a file.",
                8 if size < 100 * LARGE else 100,
            )
        self._entry.vote(self._steady.hoisted(private))
        self.count, self._before_any = self.count + 1, None
        self.kept = None  # its copies are freed before new ones are made
        self.kept = self._keep(moment, buffers.shared, boundary=boundary)
        self._weights.count += 1
        self._entry.keep(self.kept)

    def resume(self, loop: tuple[Feed, Opened] | None, *, boundary: bool) -> None:
        """The script is at the resume point: undo what the code before it has changed.

        Raises:
            StateMismatchError: The state does not fit the objects.
        """
        assert self._entry.resumed is not None and self.resumed is not None
        self._entry.receive(self._weights.receivable())
        shared, private = self._entry.resumed.shared, self.resumed
        self._weights.load_parameters(shared, strict=True)
        self._settings.load_state_dict(shared["settings"])
        self._weights.load_optimizers(shared, last=True)
        self._load_private(shared, private, strict=True)
        if self._foreign:
            self._objects.reset_metrics()
        elif (hooks := self._settings.hooks()) != private["hooks"]:
            self._entry.warn_once(OTHER_HOOKS, hooks, private["hooks"])
        self.gradients.load(shared["gradients"], private["gradients"])
        for feed in self.feeds.values():
            if feed.name in private["loaders"]:
                feed.resume(private["loaders"][feed.name], own_pass(loop, feed))
        self.load_generators(private["generators"])
        self.count, self.resumed = 1, None
        if has_watched_this_script(shared.get("watcher"), self._entry.run_id):
            self._weights.go_on_from(shared["watched"])
        self.kept = self._keep(self.moment(boundary=True), self._buffers.snapshot().shared, boundary=boundary)
        self._weights.count += 1
        self._entry.restored(self.kept)

    def before_first(self) -> None:
        """Updates may come before the first savepoint. Prepare to undo them in objects that outlive the entry."""
        if self.kept is None and self.resumed is None:
            moment, buffers = self.moment(boundary=True), self._buffers.snapshot()
            self._before_any = {"objects": moment.objects, "buffers": buffers.private}
            self.kept = self._keep(moment, buffers.shared, boundary=False)

    def _keep(self, moment: Moment, buffers: Tree, *, boundary: bool) -> Kept:
        rest = {
            "tracked": self._things.names(),
            "settings": moment.settings,
            "buffers": buffers,
            "objects": copied(moment.large),
            "on_device": paths_on_device(moment.large),
            "gradients": self.gradients.present(),
            "written": sorted(self._weights.written),
            "watcher": watcher(self._entry.run_id),
            "watched": self._weights.count,
        }
        return Kept(self._weights.keep(boundary=boundary), self._buffers, rest)

    def _compare_datasets(self) -> None:
        """Ranks that divide different datasets train on some samples twice, or on each other's held-out ones."""
        if not dist.is_initialized() or (size := dist.get_world_size()) == 1:
            return
        samples = "".join(feed.cursor.divided_samples for feed in self.feeds.values())
        device = torch.device("cuda") if self._device.type == "cpu" and dist.get_backend() == "nccl" else self._device
        mine = torch.tensor([zlib.crc32(samples.encode())], device=device)
        dist.all_gather(gathered := [torch.empty_like(mine) for _ in range(size)], mine)
        if len({int(each) for each in gathered} - {0}) > 1:
            raise StateMismatchError(
                "a DistributedSampler divides a dataset that has other samples, or another order, on each rank. Give "
                "random_split and the like a generator with a fixed seed, and sort lists of files"
            )

    def loop_ended(self, *, trained: bool, outermost: bool) -> None:
        """The code after a loop that has trained may write anything.

        A fault ends the loops, too. Then only the script's handlers can run, so without one nothing is copied.
        """
        if trained and self.kept is not None and (not is_reentering() or has_handler()):
            if outermost and not is_reentering():
                self._entry.compare_whole()
            self.kept.weights.before_anything()

    def before_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Copy what the optimizer is about to write."""
        if self.kept is not None:
            self.kept.weights.before_step(optimizer)

    def before_load(self, module: torch.nn.Module) -> None:
        """Copy what `load_state_dict` is about to write."""
        if self.kept is not None:
            self.kept.weights.before_load(module)

    def check_progress(self, *, resumed_training: bool) -> None:
        """Raises NoProgressError if the function has skipped the rest of its training with fewer ranks."""
        gradients = self.gradients
        skipped = gradients.steps == 0 and gradients.idle > 1 and not gradients.state_dict()
        if self.resized and resumed_training and skipped:
            raise NoProgressError(
                "the loops have made no update since the number of ranks changed. A script that skips batches which "
                "do not fit into memory has skipped them all: forbid fewer ranks with --min-ranks"
            )

    def check_finite(self) -> None:
        """Raises NoProgressError if the training has ended with NaN."""
        if self._things.optimizers and (name := self._weights.not_a_number()) is not None:
            raise NoProgressError(
                f"the function has returned with NaN in the parameter {name!r}. Remove the cause, and go on from a "
                "checkpoint that is older"
            )

    def close(self, *, completed: bool) -> None:
        """The entry is over."""
        for feed in self.feeds.values():
            feed.close()
        if not completed:
            if self.kept is not None and self._before_any is not None and self._anchor is not None:
                self._leave_unvoted(self.kept, self._before_any)
            self._settings.as_built()
        self.kept = self.resumed = None

    def _leave_unvoted(self, kept: Kept, private: Tree) -> None:
        try:
            _unvoted[self._anchor] = self._entry.position, copied(kept.state_dict()), private
        except TornSavepointError as error:
            self._entry.warn_once("A model that was made outside of the function keeps a failed step: %s", str(error))
