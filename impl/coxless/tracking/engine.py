"""What a savepoint in the launcher's slots holds, and when each part of it is restored."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from types import FrameType

import torch
from torch import Tensor

from coxless._internal.introspection.constants import changes, constants
from coxless._internal.introspection.restored import Restored
from coxless._internal.introspection.variables.attributes import Attributes
from coxless._internal.introspection.variables.carried import Carried
from coxless._internal.introspection.variables.carrier import Carrier
from coxless._internal.introspection.variables.in_place import InPlace, Reference
from coxless._internal.introspection.variables.uncarried import Uncarried
from coxless._internal.pytorch.private import mark_stepped
from coxless._internal.pytorch.switches import switches
from coxless._internal.pytorch.timeouts import Timeouts
from coxless._internal.state.values import Values
from coxless._internal.trees.mapping import mapped
from coxless.errors import StateMismatchError
from coxless.runtime.config import COLLECTIVE_TIMEOUT, Settings
from coxless.savepoints import trees
from coxless.savepoints.calls import Loaded, Timeout
from coxless.savepoints.client import SHARED, Client
from coxless.savepoints.messages import PAST_SET_UP
from coxless.tracking import checks
from coxless.tracking.loops.engine import OTHER_HOOKS, Moment, Tree, own_pass
from coxless.tracking.loops.feeds import Feed, Opened
from coxless.tracking.loops.gradients import Gradients
from coxless.tracking.loops.loops import RANGE
from coxless.tracking.resizing.loaders import Loaders
from coxless.tracking.resizing.old_ranks import OldRanks
from coxless.tracking.resizing.resized import Resized, lists_by_rank
from coxless.tracking.resizing.streams import Streams
from coxless.tracking.resumes.check import Check, Context
from coxless.tracking.resumes.set_up import SetUp
from coxless.tracking.signals import Signals
from coxless.tracking.state import settings
from coxless.tracking.state.ddp import Wrappers
from coxless.tracking.state.objects import Objects
from coxless.tracking.state.tensors import Saved, Tensors
from coxless.tracking.state.things import Things, is_a

_LAST_SAVEPOINTS = 8
"""So many outermost loops end with a savepoint. A script with more of them has short ones."""
_FINISHED = (
    "The checkpoint holds a finished training, so the script has got its result and made no step, whatever its "
    "arguments are now. To train anew, give an empty checkpoint folder."
)
_FIRST_BOUNDARIES = 6
"""At so many of each start, the batches of an update are counted."""


class SlotEngine:
    """The `Engine` of all front ends. Between two savepoints it only counts."""

    def __init__(
        self,
        client: Client,
        things: Things,
        values: Values,
        wrappers: Wrappers,
        warn: Callable[..., None],
        installed: ExitStack,
    ) -> None:
        """Look at the objects, and load the values and the loaders that this start resumes.

        installed: gets what removes its hooks. The caller closes it also if a fault ends this constructor.

        Raises:
            TypeError: An object has state that cannot be saved.
            StateMismatchError: The savepoint is of other objects.
        """
        self._client, self._things, self._wrappers, self._warn = client, things, wrappers, warn
        self._installed, self._signals = installed, installed.enter_context(closing(Signals(client.row, things.given)))
        self._tensors = Tensors(things)
        self._in_place = InPlace(self._tracked_tensors, Uncarried("The training", set(map(id, things.given)), warn))
        device = next((each.device for each in self._tensors.parameters.values()), torch.device("cpu"))
        self._settings = settings.Settings(things, self._tensors)
        self._objects = Objects(things, values, device)
        self._stateful = things.others | things.schedulers
        self._restored = Restored(self._stateful, [*things.given, *self._tensors.parameters.values()])
        self.gradients = Gradients(things.optimizers, warn)
        self._streams = Streams(things.generators, device)
        self._lists_by_rank: dict[tuple[int, str], list[str]] = {}
        self._constants: dict[str, str] | None = None
        """As the first tracked loop has found them."""
        self._constants_now: Callable[[], dict[str, str]] | None = None
        """Until the resume: reads them again."""
        self._timeouts = Timeouts(Settings().duration(COLLECTIVE_TIMEOUT))
        self._apply_timeouts()
        self.count = self._steps = self._last_savepoints = 0
        self._iterations: list[int] = []
        self.has_later_weights = self._resumes_checkpoint = False
        self._first_step = client.step
        self._stale: list[Callable[[], object]] = []
        self.stale: list[Callable[[], object]] = []
        """After `close`: weak references to what a loop has changed, and what cannot be put back."""
        try:
            trees.Flattened(self._tensors.state_dict() | self._settings.state_dict())
        except TypeError as error:
            raise TypeError(f"coxless.track cannot keep the state of these objects: {error}") from None
        self._built = self.moment()._replace(large={})
        self._set_up = SetUp(things, self._built.settings, vars(values), warn)
        self.check = Check(client, things.optimizers, self._tensors)
        self.gradients.on_step = [self.check.update, wrappers.replicas.stepped]
        client.replicated = wrappers.replicas.replicated
        self._size_before = len(client.resume) or client.size
        self.resized = self._size_before != client.size
        self._old = OldRanks(client.resume, client.rank, client.size) if self.resized else None
        self._resized: Resized | None = None
        self._saved: Saved | None = None
        with self._refusing():
            self.resumed: Tree | None = self._load() if client.resume else None
            self._loaders = installed.enter_context(closing(Loaders(client, things, warn)))
            if self.resumed:
                self._loaders.load(self.resumed, self._old)
        self.feeds = self._loaders.feeds
        for feed in self.feeds.values():
            feed.on_batch = partial(self.check.batch, feed.name)
        self._restored.find()
        if client.resume and client.reads_remotely:
            client.call(Loaded())
        wrappers.follow(self.resumed and self.resumed["ddp"])
        wrappers.replicas.local.update((self.resumed or {}).get("local updates", ()))

    @contextmanager
    def _refusing(self) -> Iterator[None]:
        """State that does not fit another number of ranks is no failure: the job can wait for the old number."""
        try:
            yield
        except StateMismatchError as error:
            if self.resized:
                then, now = self._size_before, self._client.size
                self._client.refuse(
                    f"The world size was {then} at the savepoint, and cannot become {now}: {error}. Resume with a "
                    f"world size of {then}."
                )
            raise

    def _check_names(self, tree: Tree) -> None:
        if (then := tree["own"]["tracked"]) != self._things.names():
            raise StateMismatchError(
                f"the state does not fit the tracked objects: it has {', '.join(then) or 'no optimizer'}, and the "
                f"script tracks {', '.join(self._things.names()) or 'no optimizer'}. Track the same objects in each "
                "start, or begin with an empty checkpoint folder"
            )

    def _load(self) -> Tree:
        client, old = self._client, self._old
        if old is None:
            saved = self._saved = Saved.of_rank(client.resume, client.rank)
            self._check_names(saved.tree)
        else:
            self._check_names(old[old.donor])
            self._resized = Resized(old, client.rank, client.size, self._things, self._tensors, self._warn)
            saved = self._saved = Saved(self._resized.tree, self._resized.stored, foreign=True)
        saved.use_meshes_of(self._tensors.parameters.values())
        resumed: Tree = saved.copied(saved.tree["own"])
        self._objects.load(resumed["objects"])
        for optimizer in self._things.optimizers.values():
            mark_stepped(optimizer)
        self._set_up.merge(resumed, client, resized=self.resized)
        return resumed

    def _apply_timeouts(self) -> None:
        if (found := self._timeouts.apply()) is not None:
            self._client.call(Timeout(*found))

    def _tracked_tensors(self) -> list[Tensor]:
        found: list[Tensor] = []
        mapped(self._tensors.state_dict(), found.append)
        return found

    def carried(
        self, frame: FrameType, place: tuple[int, str], left_alone: Iterable[object], warn: Callable[..., None]
    ) -> Carried:
        """A loop begins: watch its variables."""
        self._signals.wrap()
        left_alone = list(left_alone)
        self.gradients.in_epochs = place[0] > 0 and not place[1].startswith(RANGE)
        others, roots, undone = self._saved_otherwise(left_alone), self._roots(), self._signals.undone
        carried = Carried(frame, left_alone=others, warn=warn, roots=roots, alone=False, around=undone)
        if self._constants is None:
            self._constants = constants(frame, carried.objects, others)
            if self.resumed:
                self._constants_now = partial(constants, frame, carried.objects, others)
        self._watch(place, carried.carrier)
        return carried

    def attributes(self, roots: Mapping[str, object], left_alone: Iterable[object]) -> Attributes:
        """The loop of a framework begins: watch these objects and the tracked ones."""
        others, undone = self._saved_otherwise([*self._things.given, *left_alone]), self._signals.undone
        attributes = Attributes(
            self._roots() | {**roots}, left_alone=others, warn=self._warn, alone=False, around=undone
        )
        self._watch((0, ""), attributes.carrier)
        return attributes

    def _roots(self) -> dict[str, object]:
        """A loop changes these by calling them, also if no variable names them."""
        things = self._things
        accelerators = [each for each in things.given if is_a(each, "accelerate", "Accelerator")]
        others = (
            things.optimizers
            | things.loaders
            | self._stateful
            | {f"accelerator{number or ''}": each for number, each in enumerate(accelerators)}
        )
        return {name or "model": each for name, each in things.modules.items()} | others | switches()

    def _saved_otherwise(self, left_alone: list[object]) -> list[object]:
        of_cursors = [each for feed in self.feeds.values() for each in feed.cursor.left_alone()]
        return [*left_alone, *of_cursors, *self._restored.left_alone]

    def _watch(self, place: tuple[int, str], carrier: Carrier) -> None:
        objects, client = carrier.baseline.objects, self._client
        client.row[PAST_SET_UP] = 1
        with self._signals.undone():
            self._in_place.watch(*place, carrier.baseline)
        if not self.count:
            self._set_up.find_paths(objects)
        self._stale += carrier.stale * (not place[0])
        self._lists_by_rank[place] = lists_by_rank(objects, client.size)
        self._streams.begin(objects, self.resumed, self._old, client.rank, client.size)
        if self._resized is not None and self.resumed is not None:
            with self._refusing():
                self._resized.fit_variables(self.resumed, place, objects, self._in_place.watched(*place))
        self._load_in_place(strict=False)

    def _load_in_place(self, *, strict: bool) -> None:
        if (saved := self._saved) is not None and self.resumed is not None:

            def fits(tensor: Tensor, view: Tensor) -> bool:
                return trees.fits(tensor, saved.stored(view))

            self._in_place.load(saved.tree[SHARED]["in place"], self.resumed.get("items", {}), fits, strict=strict)

    # --- Saving

    def reached(self, iterations: list[int], *, last: bool, wanted: bool = False, final: bool = False) -> bool:
        """Count a boundary. A step is an iteration with an update, or any iteration if nothing is optimized."""
        unfit = False
        if self.count < _FIRST_BOUNDARIES:
            if not self.count:
                self._apply_timeouts()  # for the groups that were made after `track`
                checks.compare_datasets(self.feeds.values(), self._warn)
            with self._refusing():
                unfit = not self._loaders.check_accumulation() and not (last or wanted)
        steps = self.gradients.steps
        stepped = steps != self._steps if self._things.optimizers else iterations[-1] > 1
        self.count, self._steps, self._iterations = self.count + 1, steps, iterations
        if stepped:
            self.check.step_ended()
        self._last_savepoints, self._client.is_over = self._last_savepoints + last, last
        final |= last and self._last_savepoints <= _LAST_SAVEPOINTS
        return self._client.reached(stepped=stepped, wanted=wanted or final, unfit=unfit, final=final)

    def let_objects_run_the_loop(self) -> None:
        """Such an object goes on from the state that `track` has given it, and has more that its `state_dict` omits."""
        self._objects.skips_equal = True
        self._restored.find(carried=self._things.others.keys() - self.moment().large.keys())

    def moment(self) -> Moment:
        """Copy the small state."""
        self._tensors.find()
        self._settings.find()
        objects, large = self._objects.state_dicts()
        return Moment(self._settings.state_dict(), objects, self._objects.generators(), large)

    def generators(self) -> Tree:
        """Copy the random generators."""
        return self._objects.generators()

    def take(self, moment: Moment, position: Tree, loop: tuple[Feed, Opened] | None) -> None:
        """Write all state into a slot."""
        own = position | {
            "tracked": self._things.names(),
            "settings": moment.settings,
            "objects": moment.objects,
            "checksums": self._restored.state_dict(),
            "generators": moment.generators,
            "hooks": self._settings.hooks(),
            "ddp": self._wrappers.state_dict(),
            "local updates": sorted(self._wrappers.replicas.local),
            "loaders": self._loaders.state_dict(loop),
            "lengths": self._loaders.lengths.state_dict(),
            "constants": self._constants,
            "set-up": self._set_up.state_dict(),
            "modules": list(self._things.modules),
            "lists by rank": self._lists_by_rank,
            "streams": self._streams.state_dict(),
        }
        shared = self._tensors.state_dict()
        gradients = {name: each.grad for name, each in shared["parameters"].items() if each.grad is not None}
        shared |= {"gradients": gradients, "objects": moment.large}
        with self._signals.undone():
            shared["in place"], own["items"] = self._in_place.state_dict(len(position["loops"]))
            differing = self._client.save({SHARED: shared, "own": own}, self._tensors.weights(), self._iterations)
        if self._client.written is not None:
            self.check.saved(self._client.written)
        self._signals.wrap()
        self._wrappers.warn_of_divergence(differing, self._tensors.names)
        self._apply_timeouts()

    def loop_ended(self, *, outermost: bool) -> None:
        """Ranks with uneven inputs count alike again from here."""
        self._client.loop_ended(outermost=outermost)

    def check_end(self) -> None:
        """The training has run to its end."""
        if (
            self._resumes_checkpoint
            and self._client.step == self._first_step
            and not self.gradients.steps
            and not self._client.rank
        ):
            self._warn(_FINISHED)
        if self._things.optimizers:
            checks.look_for_nan(self._tensors.parameters, self._warn)

    # --- Restoring

    def load_generators(self, state: Tree) -> None:
        """Undo `generators`."""
        self._objects.load_generators(state)

    def load_weights(self) -> None:
        """Load the large state, as far as the script has made its objects."""
        if not self.has_later_weights:
            self._load_large(strict=False)
            self.has_later_weights = True

    def load_moment(self, moment: Moment) -> None:
        """Restore the small state, so that the head of an iteration can run again."""
        with self._refusing():
            self._settings.load_state_dict(moment.settings)
        self._objects.load(moment.objects)
        self.load_generators(moment.generators)

    def _load_large(self, *, strict: bool) -> None:
        saved, own = self._saved, self.resumed
        assert saved is not None and own is not None
        shared = saved.tree[SHARED]
        saved.begin_load()
        self._tensors.load_parameters(saved, shared, strict=strict)
        (self._settings.load_state_dict if strict else self._settings.load_numbers)(own["settings"])
        self._tensors.load_optimizers(saved, shared)
        self._objects.load_large(saved.copied(shared["objects"]))
        self._objects.load(own["objects"])

    def resume(self, loop: tuple[Feed, Opened] | None, load_variables: Callable[[], None]) -> None:
        """The script is at the resume point: undo what the code before it has changed. Raises StateMismatchError."""
        saved, own = self._saved, self.resumed
        assert saved is not None and own is not None
        load_variables()
        with self._refusing():
            self._load_large(strict=True)
        self._load_in_place(strict=True)
        suspicion = ""
        if (hooks := self._settings.hooks()) != own["hooks"]:
            self._warn(OTHER_HOOKS, hooks, own["hooks"])
            suspicion = f"the model has {hooks} hooks, and had {own['hooks']}. Register them where it is built."
        for name, parameter in self._tensors.parameters.items():
            parameter.grad = saved.copied(saved.tree[SHARED]["gradients"].get(name))
        self.gradients.pending = False
        self._wrappers.restored()
        for feed in self.feeds.values():
            if feed.name in own["loaders"]:
                feed.resume(own["loaders"][feed.name], own_pass(loop, feed))
        if any(feed.cursor.is_open for feed in self.feeds.values()):  # It has loaded batches again.
            load_variables()
            self._load_in_place(strict=True)
        self.load_generators(own["generators"])
        self._loaders.resumed()
        if self._resized is not None:
            self._resized.report(self._constants or {})
        elif lost := self._restored.check(own.get("checksums", {}), self._warn):
            suspicion = suspicion or f"load_state_dict has not restored {lost}."
        self._set_up.compare_paths(own, self._client.began if not self._client.rank else math.inf)
        context = Context(self.resized, suspicion, self._set_up.unapplied, self._set_up.applied, self._changed(own))
        donor = self._client.rank if self._old is None else self._old.donor
        self._resumes_checkpoint = self._client.is_new_launch and not self._client.replays
        self._saved = self.resumed = self._old = self._resized = None
        self.count, self._steps = 1, self.gradients.steps
        self._apply_timeouts()
        self._client.running()
        if (number := self._client.resumed_number) is not None and not self._client.replays:
            self.check.resumed(number, donor, context)

    def _changed(self, own: Tree) -> str:
        """The numbers that the set-up has computed differently, and that the loops use as they are."""
        then, built, read, self._constants_now = (
            own.get("constants") or {},
            self._constants or {},
            self._constants_now,
            None,
        )
        if read is None or self.resized:
            return self._set_up.other_layers
        now = read()
        restored = {name: each for name, each in built.items() if now.get(name, each) != each}
        if self._client.is_new_launch and not self._client.rank:
            self._set_up.tell_of_variables(changes(then, restored))
        changed = changes(then, {name: each for name, each in built.items() if name not in restored})
        if self._client.replays and not self._client.rank:
            self._set_up.tell_of_replay(changed)
        return ", ".join(filter(None, (changed, self._set_up.other_layers)))

    def close(self, *, completed: bool) -> None:
        """The training is over. Unless it is completed, the next call of its function finds the objects as built."""
        self.check.close()
        self._constants_now = None
        self._installed.close()
        if not completed:
            self._settings.as_built()
            for feed in self.feeds.values():
                feed.cursor.rewind()
            try:
                self._settings.load_numbers(self._built.settings)
                self._objects.rewind(self._built.objects, self._built.generators)
            except Exception:  # noqa: BLE001  A `load_state_dict` of the script's may need the groups, which are gone.
                self._stale += [Reference(each).get for each in self._stateful.values()]
        self.stale = self._stale + self._in_place.stale()
        self._saved = self.resumed = self._old = self._resized = None
