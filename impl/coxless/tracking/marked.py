"""Savepoints in the loop of a framework, which marks its boundaries and finds its own way back to them."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from coxless.tracking.session import Session
from coxless.training.elastic.tracked.engine import Tree
from coxless.training.elastic.tracked.feeds import Feed, Opened
from coxless.training.elastic.tracked.parts.things import Things
from coxless.training.elastic.tracked.position import with_parts, without_parts
from coxless.training.state.values import Values

POSITION = "marked"
"""The key of the framework's own state in a rank's tree."""


class MarkedLoop:
    """One training. All ranks make the same calls."""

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
        session.at_exit.append(lambda completed: None if completed else self._attributes.rewind())
        self._hook = register_optimizer_step_post_hook(self._stepped)
        session.at_exit.append(lambda _: self._hook.remove())

    def _stepped(self, optimizer: Optimizer, *_: object) -> None:
        if any(optimizer is each for each in self._things.optimizers.values()):
            self.engine.gradients.stepped(optimizer)

    def got_batch(self, loader: str, number: int, batch: object) -> None:
        """Show the check of a resume a batch that has not come through `feeds`. number: within its epoch."""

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
    ) -> None:
        """Mark a boundary, at which no gradients accumulate. It costs next to nothing unless a savepoint is due.

        Args:
            place: Numbers that say where this is, equal on all ranks.
            position: Returns the framework's own state, as a tree of containers, numbers, strings and tensors.
            loop: The pass over a tracked loader that is open here.
            wanted: Take a savepoint even if none is due, as after the framework's own save and at the end.
        """
        self._saved_attributes = None
        if self.engine.reached(place, last=False, wanted=wanted):
            own: Tree = {"loops": [], POSITION: position()}  # It may refresh the roots.
            attributes = self._attributes.state_dict()
            own |= {"variables": without_parts(attributes), "rare": attributes["rare"]}
            self.engine.take(self.engine.moment(), own, loop)

    def end(self) -> None:
        """The training is over."""
        self._hook.remove()
        self.engine.loop_ended(outermost=True)
