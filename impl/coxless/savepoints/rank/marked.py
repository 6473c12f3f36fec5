"""Savepoints in the loop of a framework or a library, which marks its boundaries and finds its own way back to them."""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from coxless._internal.state.values import Values
from coxless.savepoints.rank.engine import SlotEngine
from coxless.savepoints.rank.extensions.variables import Variables
from coxless.savepoints.rank.loops.engine import Tree
from coxless.savepoints.rank.loops.feeds import Feed, Opened
from coxless.savepoints.rank.loops.iterators import Link
from coxless.savepoints.rank.loops.loops import Loops
from coxless.savepoints.rank.loops.position import with_parts, without_parts
from coxless.savepoints.rank.session import Session
from coxless.savepoints.rank.state.things import Things

POSITION = "marked"
"""The key of the framework's own state in a rank's tree."""


class MarkedLoop:
    """The savepoints of a training whose loop a framework runs. All ranks make the same calls."""

    def __init__(
        self,
        session: Session,
        things: Iterable[Any],
        roots: Mapping[str, object] | None = None,
        left_alone: Iterable[object] = (),
    ) -> None:
        """After a resume it is a collective, and the small objects are loaded at once.

        Args:
            session: From `attach`.
            things: As for `coxless.track`, with the model wrapped, and before its first backward pass.
            roots: Objects without a `state_dict`, by name. What changes within them from now on is carried, as within
                the modules and loaders among the things.
            left_alone: Objects that the framework saves itself, or `Without` for some attributes of one.

        Raises:
            TypeError: Something cannot be saved.
            StateMismatchError: The state to resume does not fit these objects.
        """
        self._things = Things()
        self._things.add(list(things))
        self._things.drop_parts_of_loaders()
        self.engine = session.engine(self._things, Values())
        self.feeds = self.engine.feeds
        """For each tracked loader, by its id. A pass that goes through `Feed.open` and `Feed.next` resumes."""
        self.resumed: Any = self.engine.resumed and self.engine.resumed[POSITION]
        """What `position` has returned at the savepoint to resume; None at the start, and after `restore`."""
        self._attributes = self.engine.attributes(roots or {}, left_alone)
        own = self.engine.resumed
        self._saved_attributes = own and own["variables"] and with_parts(own["variables"], own["rare"])
        self._has_ended = False
        session.is_running = lambda: not self._has_ended
        self._hook = register_optimizer_step_post_hook(self._stepped)
        session.at_end.callback(self._hook.remove)

    def _stepped(self, optimizer: Optimizer, *_: object) -> None:
        if any(optimizer is each for each in self._things.optimizers.values()):
            self.engine.gradients.stepped(optimizer)

    def got_batch(self, loader: str, number: int, batch: object) -> None:
        """Show the check of a resume a batch that has not come through `feeds`. number: within its epoch."""
        self.engine.check.batch(loader, number, batch)

    def load_roots(self) -> None:
        """Load only the attributes, if this start resumes. It can be repeated until the next boundary."""
        if self._saved_attributes:
            self._attributes.load_state_dict(self._saved_attributes)

    def restore(self, loop: tuple[Feed, Opened] | None = None) -> None:
        """Load all state and the RNG states, at the place where the savepoint was. loop: as for `reached`."""
        self.engine.resume(loop, self.load_roots)
        self.resumed = None

    def reached(
        self,
        place: list[int],
        position: Callable[[], Any],
        loop: tuple[Feed, Opened] | None = None,
        *,
        wanted: bool = False,
        final: bool = False,
    ) -> None:
        """Mark a boundary, at which no gradients accumulate. It costs next to nothing unless a savepoint is due.

        Args:
            place: Numbers that say where this is, equal on all ranks.
            position: Returns the framework's own state, as a tree of containers, numbers, strings and tensors.
            loop: The pass over a tracked loader that is open here.
            wanted: Take a savepoint even if none is due, as after the framework's own save and at the end.
            final: This is the end, so the rank waits until a slow mirror or write has freed a slot.
        """
        self._saved_attributes = None
        if self.engine.reached(place, last=False, wanted=wanted, final=final):
            _take(self.engine, position(), self._attributes, loop)  # `position` may refresh the roots

    def end(self) -> None:
        """Remove the hook on the optimizers, since the training is over."""
        self._has_ended = True
        self._hook.remove()
        self.engine.loop_ended(outermost=True)


class Marks:
    """The calls of `coxless.savepoint` in one training of `track`. The first one is the resume point."""

    def __init__(self, engine: SlotEngine, loops: Loops, link: Link) -> None:
        self._engine, self._loops, self._link = engine, loops, link
        self._attributes: Variables | None = None
        self._steps = 0
        """At the last call."""

    def reached(self) -> None:
        """See `coxless.savepoint`."""
        engine, loops = self._engine, self._loops
        if self._link.get() is None or loops.stack:
            return
        if self._attributes is None:
            self._attributes = self._begin()
            if (own := engine.resumed) is not None:
                if not loops.is_marked:
                    raise loops.lost("it calls coxless.savepoint() before that loop")
                engine.resume(
                    None, partial(self._attributes.load_state_dict, with_parts(own["variables"], own["rare"]))
                )
                loops.at_resume_point()
                return
            loops.is_marked = True
        else:
            engine.gradients.iteration_ended(self._steps)
        self._steps = engine.gradients.steps
        loops.before_savepoint()
        if not engine.gradients.pending and engine.reached([2 if engine.count else 1], last=False):
            _take(engine, None, self._attributes, None)

    def _begin(self) -> Variables:
        engine = self._engine
        if engine.gradients.steps or any(
            each.cursor.is_open and each.cursor.consumed for each in engine.feeds.values()
        ):
            raise RuntimeError(
                "the first call of coxless.savepoint() comes after a batch or an update, which a resume would make "
                "before its state is restored. Call it before each batch is fetched: with ignite, at "
                "Events.GET_BATCH_STARTED. Give an earlier phase of the training a coxless.track() of its own"
            )
        roots = engine.layer.script_variables()
        engine.let_objects_run_the_loop()
        return engine.attributes(roots, self._loops.left_alone)


def _take(engine: SlotEngine, position: Any, attributes: Variables, loop: tuple[Feed, Opened] | None) -> None:
    changes = attributes.state_dict()
    own: Tree = {"loops": [], POSITION: position, "variables": without_parts(changes), "rare": changes["rare"]}
    engine.take(engine.moment(), own, loop)
