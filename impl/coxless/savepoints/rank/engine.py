"""Counts the boundaries of a training, and leads the parts of its savepoints through their phases."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from functools import partial
from types import FrameType

import torch

from coxless._internal.state.values import Values
from coxless.errors import StateMismatchError
from coxless.launcher.source_snapshot.process import source_snapshot
from coxless.runtime.config import COLLECTIVE_TIMEOUT, Settings
from coxless.savepoints import trees
from coxless.savepoints._internal.observers import observing
from coxless.savepoints._internal.pytorch.timeouts import Timeouts
from coxless.savepoints.calls import GetExpected, Loaded, Timeout
from coxless.savepoints.messages import PAST_SET_UP
from coxless.savepoints.rank import checks
from coxless.savepoints.rank.client.client import Client
from coxless.savepoints.rank.client.devices import between_synchronizations
from coxless.savepoints.rank.extensions import extended
from coxless.savepoints.rank.extensions.layer import Layer, Training
from coxless.savepoints.rank.extensions.variables import Variables
from coxless.savepoints.rank.loops.engine import Moment, Tree
from coxless.savepoints.rank.loops.feeds import Feed, Opened
from coxless.savepoints.rank.loops.gradients import Gradients
from coxless.savepoints.rank.loops.position import RANGE
from coxless.savepoints.rank.parts.part import Draft, LoopStart, Part, Resume
from coxless.savepoints.rank.parts.tracked import GeneratorsPart, GradientsPart, ModelPart, ObjectsPart
from coxless.savepoints.rank.resizing.loaders import Loaders
from coxless.savepoints.rank.resizing.old_ranks import OldRanks
from coxless.savepoints.rank.resizing.resized import Resized
from coxless.savepoints.rank.resizing.streams import Streams
from coxless.savepoints.rank.resumes.check import Check, Context
from coxless.savepoints.rank.resumes.copies import Copies
from coxless.savepoints.rank.resumes.decorated import forget_lines, was_decorated
from coxless.savepoints.rank.resumes.edits import Edits
from coxless.savepoints.rank.resumes.names import Names
from coxless.savepoints.rank.resumes.numbers import NumbersAtLoops
from coxless.savepoints.rank.resumes.unplaced import Unplaced
from coxless.savepoints.rank.signals import Signals
from coxless.savepoints.rank.state import settings
from coxless.savepoints.rank.state.aliases import Aliases
from coxless.savepoints.rank.state.ddp import Wrappers
from coxless.savepoints.rank.state.objects import Objects
from coxless.savepoints.rank.state.tensors import Saved, Tensors
from coxless.savepoints.rank.state.things import Things
from coxless.savepoints.trees import SHARED

_LAST_SAVEPOINTS = 8
"""So many outermost loops end with a savepoint. A script with more of them has short ones."""
_FINISHED = (
    "The checkpoint holds a finished training. Its result is restored and no step has run, even if the script's "
    "arguments have changed. To train anew, give an empty checkpoint folder."
)
_FIRST_BOUNDARIES = 6
"""At so many of each start, the batches of an update are counted."""


class SlotEngine:
    """Takes the savepoints of one training, and restores one. Between two savepoints it only counts."""

    def __init__(
        self,
        client: Client,
        things: Things,
        values: Values,
        warn: Callable[..., None],
        installed: ExitStack,
        files: Part,
    ) -> None:
        """Look at the objects, and load the values and the loaders that this start resumes.

        installed: gets what removes its hooks. The caller closes it also if this constructor fails.
        files: the part that outlives this training.

        Raises:
            TypeError: An object has state that cannot be saved.
            StateMismatchError: The savepoint is of other objects.
        """
        self._client, self._things, self._warn = client, things, warn
        self.local_names, self.modules = client.local_names, list(things.modules.values())
        self._wrappers = wrappers = installed.enter_context(closing(Wrappers(things, warn)))
        self._signals = installed.enter_context(closing(Signals(client.row, things.given)))
        self._tensors = tensors = Tensors(things)
        devices = list(dict.fromkeys(each.device for each in tensors.parameters.values())) or [torch.device("cpu")]
        self._settings = settings.Settings(things, tensors)
        self._first_step, self._size_before = client.step, len(client.resume) or client.size
        self.resized = self._size_before != client.size
        may_differ = self.resized or client.is_new_launch
        aliases = Aliases(values, tensors.state_dict, warn, is_explicit=client.is_explicit, may_differ=may_differ)
        self.objects = Objects(things, values, devices, aliases)
        self._timeouts = Timeouts(Settings().duration(COLLECTIVE_TIMEOUT))
        self._apply_timeouts()
        try:
            trees.Flattened(tensors.state_dict() | self._settings.state_dict())
        except TypeError as error:
            raise TypeError(f"coxless.track cannot keep the state of these objects: {error}") from None
        self.count = 0
        """The boundaries so far."""
        self.has_later_weights = False
        """Whether `load_weights` has loaded any."""
        self._steps = self._last_savepoints = 0
        self._iterations: list[int] = []
        self._resumes_checkpoint = self._is_set_up = False

        self._loaders = installed.enter_context(closing(Loaders(client, things, warn)))
        self.feeds, self.gradients = self._loaders.feeds, Gradients(things.optimizers, warn)
        self.check = installed.enter_context(closing(Check(client, things.optimizers, tensors)))
        self.gradients.on_step = [self.check.update, wrappers.replicas.stepped]
        client.replicated = wrappers.replicas.replicated
        for feed in self.feeds.values():
            feed.on_batch = partial(self.check.batch, feed.name)
        built = self.moment()
        self.layer = layer = extended(Layer)(
            Training(client, things, tensors, self._settings, values, self.feeds, self._signals, warn, installed)
        )
        self.heads = layer.heads
        objects = ObjectsPart(things, self.objects)
        self._parts: list[Part] = [  # in the order of each phase
            Copies(client, built),
            Unplaced(client, things, built, warn),
            NumbersAtLoops(client, layer.durations),
            *layer.parts(Edits(layer, built), [ModelPart(things, tensors, self._settings, warn), objects]),
            GradientsPart(tensors, wrappers),
            self._loaders,
            GeneratorsPart(client, self.objects, Streams(things.generators, devices), warn),
            files,
        ]

        with self._refusing():
            self._resume = resume = self._open() if client.resume else None
        if resume is not None:
            with self._restoring():
                self._phase(lambda part: part.load(resume))
            if client.reads_remotely:
                client.call(Loaded())
        self._phase(lambda part: part.attach(resume))

    @property
    def resumed(self) -> Tree | None:
        """The small state to resume, until the script has come to the resume point."""
        return self._resume.own if self._resume else None

    @property
    def context(self) -> Context:
        """The findings of the resume so far. Up to the resume point, a framework adds its own edits and differences."""
        return self._resume.context if self._resume else Context()

    def _phase(self, call: Callable[[Part], None], *, observes: str = "") -> None:
        """observes: as `Part.observes`, for a phase in which no part changes state."""
        with self._refusing():
            for part in self._parts:
                if what := part.observes or observes:
                    with observing(what, partial(self._observer_failed, part)):
                        call(part)
                else:
                    call(part)

    def _observer_failed(self, part: Part) -> None:
        self.context.is_incomplete = True
        if part.observes:
            self._parts = [each for each in self._parts if each is not part]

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

    def _open(self) -> Resume:
        client, old, resized = self._client, None, None
        names = Names(self._settings.modules, self._tensors.parameters)
        if self.resized:
            old = OldRanks(client.resume, client.rank, client.size, names.translate)
            self._check_names(old[old.donor])
            resized = Resized(old, client.rank, client.size, self._things, self._tensors, self._warn)
            saved = Saved(resized.tree, resized.stored, foreign=True)
        else:
            saved = Saved.of_rank(client.resume, client.rank)
            self._check_names(saved.tree)
            names.translate(saved.tree)
        saved.use_meshes_of(self._tensors.parameters.values())
        own = saved.copied(saved.tree["own"])
        if was_decorated(client):
            forget_lines(own)
        return Resume(saved, own, old, resized, Context(self.resized))

    def _apply_timeouts(self) -> None:
        if (seconds := self._timeouts.apply()) is not None:
            self._client.call(Timeout(seconds))

    def carried(
        self, frame: FrameType, place: tuple[int, str], left_alone: Iterable[object], warn: Callable[..., None]
    ) -> Variables:
        """A loop begins in this frame: watch its variables. place: its depth, and its name within its body."""
        self._signals.wrap()
        self.gradients.in_epochs = place[0] > 0 and not place[1].startswith(RANGE)
        return self._begin_loop(self.layer.watch_loop(frame, place, list(left_alone), warn))

    def attributes(self, roots: Mapping[str, object], left_alone: Iterable[object]) -> Variables:
        """The loop of a framework begins: watch these objects and the tracked ones."""
        return self._begin_loop(self.layer.watch_roots(roots, [*self._things.given, *left_alone]))

    def _end_set_up(self) -> None:
        if not self._is_set_up:
            self._is_set_up = True
            self._phase(lambda part: part.end_set_up(self._resume))

    def _begin_loop(self, loop: LoopStart) -> Variables:
        self._end_set_up()
        self._client.row[PAST_SET_UP] = 1
        self._phase(lambda part: part.begin_loop(loop, self._resume))
        return loop.variables

    # --- Saving

    def reached(self, iterations: list[int], *, last: bool, wanted: bool = False, final: bool = False) -> bool:
        """Count a boundary. A step is an iteration with an update, or any iteration if nothing is optimized.

        iterations: of each active loop so far. last: the outermost loop ends here. Returns whether `take` is due.
        """
        unfit = False
        if self.count < _FIRST_BOUNDARIES:
            if not self.count:
                self._apply_timeouts()  # for the groups that were made after `track`
                checks.compare_datasets(self.feeds.values(), self._warn)
            with self._refusing():
                unfit = not self._loaders.check_accumulation() and not (last or wanted)
        if self._things.adapters and not self._things.adapters.can_save():
            unfit = True
        steps = self.gradients.steps
        stepped = steps != self._steps if self._things.optimizers else iterations[-1] > 1
        self.count, self._steps, self._iterations = self.count + 1, steps, iterations
        if stepped:
            self.check.step_ended()
        self._last_savepoints, self._client.is_over = self._last_savepoints + last, last
        final |= last and self._last_savepoints <= _LAST_SAVEPOINTS
        return self._client.reached(stepped=stepped, wanted=wanted or final, unfit=unfit, final=final)

    def let_objects_run_the_loop(self) -> None:
        """Prepare for a loop that a tracked object runs: save all its attributes, and do not load equal state again."""
        self.objects.skips_equal = True
        self.layer.carry_whole(self._things.others.keys() - self.moment().large.keys())

    def moment(self) -> Moment:
        """Copy the small state."""
        self._tensors.find()
        self._settings.find()
        with self._signals.undone():  # a stop flag may be an item of a named value
            objects, large = self.objects.state_dicts()
        return Moment(self._settings.state_dict(), objects, self.objects.generators(), large)

    def take(self, moment: Moment, position: Tree, loop: tuple[Feed, Opened] | None) -> None:
        """Write all state into a slot. position: where the script is. loop: the pass at whose `next` this is."""
        draft = Draft(dict(position), {}, moment, loop)
        with self._signals.uninterrupted(), self._signals.undone():
            self._phase(lambda part: part.save(draft))
            tree = {SHARED: draft.shared, "own": draft.own}
            differing = self._client.save(tree, self._tensors.weights(), self._iterations)
        if self._client.written is not None:
            self.check.saved(self._client.written)
        self._signals.wrap()
        self._wrappers.warn_of_divergence(differing, self._tensors.names)
        self._apply_timeouts()

    def loop_ended(self, *, outermost: bool) -> None:
        """Note the end of a range, or of a pass that has trained.

        Ranks with uneven inputs count alike again from here.
        """
        self._client.loop_ended(outermost=outermost)
        self.objects.aliases.end_loop()

    def check_end(self) -> None:
        """Give the last verdict and the warnings of a training that has run to its end."""
        self.check.training_ended()
        client = self._client
        if self._resumes_checkpoint and client.step <= self._first_step + 1 and not client.rank:
            has_stepped, is_cut = client.step > self._first_step, not (client.is_over or client.record.is_over)
            is_told = is_cut and self.layer.ended_at_once(has_stepped=has_stepped)
            if not (is_told or has_stepped or self.gradients.steps):
                self._warn(_FINISHED)
        if self._things.optimizers:
            checks.look_for_nan(self._tensors.parameters, self._warn)

    def save_last_weights(self) -> None:
        """The script has ended: give the last checkpoint its weights, wherever it has left its loops."""
        client, stepped = self._client, self.gradients.steps != self._steps
        if not client.checkpoint or client.replays or not (stepped or (self.count and client.step)):
            return
        with self._signals.uninterrupted(), observing("put the last weights into the checkpoint"):
            if not self._things.adapters or self._things.adapters.can_save():
                self._tensors.find()
                state = trees.Flattened(self._tensors.state_dict())
                weights = {key: each for key, each in self._tensors.weights().items() if state.name_of(each)}
                client.save_last_weights(weights, stepped=stepped)

    # --- Restoring

    def _restoring(self) -> AbstractContextManager[None]:
        """Another stream may still write the initial state, as with Lightning, which makes its DDP on one."""
        return between_synchronizations(self.objects.devices)

    def load_weights(self) -> None:
        """Load the large state once, as far as its objects exist, since the script runs before the resume point."""
        if not self.has_later_weights and (resume := self._resume) is not None:
            self._end_set_up()
            with self._restoring():
                self._phase(lambda part: part.preload(resume))
            self.has_later_weights = True

    def load_moment(self, moment: Moment) -> None:
        """Restore the small state, so that the head of an iteration can run again."""
        with self._refusing():
            self._settings.load_state_dict(moment.settings)
        with self._restoring():
            self.objects.load(moment.objects)
        self.objects.load_generators(moment.generators)
        self.heads.begin_head()

    def resume(self, loop: tuple[Feed, Opened] | None, load_variables: Callable[[], None]) -> None:
        """The script is at the resume point: undo what the code before it has changed. Raises StateMismatchError.

        load_variables: is called first, and again if a loader has changed something on its way to its position.
        """
        client, resume = self._client, self._resume
        assert resume is not None
        resume.loop, resume.load_variables = loop, load_variables
        with self._restoring():
            self._phase(lambda part: part.restore(resume))
            self._phase(lambda part: part.settle(resume))
        number = None if client.replays else client.resumed_number
        if number is not None:
            resume.context.recorded = client.call(
                GetExpected(number, resume.old.donor if resume.old else client.rank)
            ).entries
        self._phase(lambda part: part.verify(resume), observes="verify the restored state")
        self._phase(lambda part: part.amend(resume))
        resume.context.amended += [f"the file {path!r}" for path in source_snapshot().changed_inputs()]
        self._resume, self._resumes_checkpoint = None, client.is_new_launch and not client.replays
        self.count, self._steps, self.gradients.pending = 1, self.gradients.steps, False
        self.gradients.has_stepped |= client.step > 0
        self._apply_timeouts()
        client.running()
        if number is not None:
            self.check.resumed(number, resume.context)
