"""The tracked loops that are active, and the replay that leads a restarted script back into them.

The replay skips the loops that were completed. Of each loop around the resume point it runs the head of one iteration
again, from the small state that this iteration began with. At the resume point all state is restored.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING, Any

from coxless._internal.introspection.frames import line_of, site_of, statement_of
from coxless.errors import StateMismatchError
from coxless.savepoints._internal.introspection.first_use import FirstUse
from coxless.savepoints.rank.engine import SlotEngine
from coxless.savepoints.rank.extensions.variables import Variables
from coxless.savepoints.rank.inexact import Inexact
from coxless.savepoints.rank.loops.engine import Tree, moment_of, opening_of
from coxless.savepoints.rank.loops.feeds import Feed, Opened
from coxless.savepoints.rank.loops.position import RANGE, Address, Body, Replay, replay_of, with_parts, without_parts

if TYPE_CHECKING:  # only explicit state loads them
    from coxless._internal.introspection.carried.rule import Watch
    from coxless.savepoints.rank.loops.untracked import Untracked

_OPENINGS = 4
"""So many iterations of a range copy their small state in case a loop within needs it. Later ones do once one has."""
LATER_WEIGHTS = Inexact(
    "The script uses, copies or saves its model before a tracked loop, at the start of an epoch or after another loop. "
    "A resume runs that code again on later weights, so its results can differ. Move it before the first loop, or to "
    "the end of an iteration over state.range(). Or make the inner loop a plain one, which takes no savepoints."
)


@dataclass(eq=False)
class Loop:
    """One run of a `for` statement over something tracked."""

    address: Address
    statement: tuple[int, int]
    """The id of its frame, and the instruction there."""
    where: str
    is_pass: bool
    steps_at_start: int
    steps_before: int
    """`Gradients.steps` at the start of this iteration."""
    carried: Variables | None = None
    """None within an iteration that cannot be replayed."""
    replay: Replay | None = None
    iterations: int = 0
    place: int = 0
    """Of a range: the number that this iteration has."""
    body: Body = field(default_factory=Body)
    entered: Tree = field(default_factory=dict)
    """Its variables when the last loop within it began, as entries of the rare state."""
    nests: bool = False
    """Of a range: a loop within it has come to a boundary, in any iteration."""
    can_replay: bool = True
    """Of a range: the head of this iteration can run again, so the loops within it can have savepoints."""
    held_back: list[tuple[Any, ...]] = field(default_factory=list)
    """Warnings that do not matter unless it trains."""
    watch: Watch | None = None
    """With explicit state: looks for variables that a savepoint would miss."""


class Loops:
    """The stack of the active tracked loops of one training."""

    def __init__(
        self, engine: SlotEngine, left_alone: Iterable[object], untracked: Untracked | None, warn: Callable[..., None]
    ) -> None:
        self.engine, self.untracked, self.warn = engine, untracked, warn
        self.left_alone = list(left_alone)
        """What the loops' variables need not carry."""
        self._function = Loop({}, (0, 0), "", False, 0, 0)
        self.stack: list[Loop] = []
        self.steps_at_savepoint = 0
        self.resumed_training = False
        """Whether the script has resumed in a loop that had made updates."""
        self.has_begun = False
        """Whether any loop has."""
        self.is_marked = bool(engine.resumed and not engine.resumed["loops"])
        """Whether the script marks the boundaries of a library's loop, in place of loops of its own."""
        self.before_savepoint: Callable[[], None] = lambda: None
        self.at_resume_point: Callable[[], None] = lambda: None
        self._first_use = FirstUse(engine.modules, self._model_is_used)

    @property
    def replays(self) -> bool:
        """Whether the script is still on its way to the resume point."""
        return self.engine.resumed is not None

    @property
    def can_resume_at_end(self) -> bool:
        """Whether the end of the innermost loop is a boundary.

        After a resume there, the code behind the loop would miss the variables of its last iteration, such as `loss`.
        """
        return self.engine.layer.restores_variables or len(self.stack) == 1

    @property
    def _steps(self) -> int:
        return self.engine.gradients.steps

    def has_trained(self, loop: Loop) -> bool:
        """Whether an optimizer has stepped in it, in this start or before."""
        return self._steps > loop.steps_at_start

    def _model_is_used(self) -> None:
        """Before the first loop that is completed, a resume still has the initial weights."""
        loop = self.stack[-1] if self.stack else self._function
        loop.body.uses_model = not self.replays and bool(self.stack or loop.body.completed)

    def can_begin(self, frame: FrameType) -> bool:
        """Whether a loop that begins in this frame can have savepoints.

        Within a pass it cannot: the batch would have to be loaded again. Nor can the second member of a `zip`, nor any
        loop where a library's is marked.
        """
        if self.is_marked:
            return False
        return not self.stack or not (self.stack[-1].is_pass or self.stack[-1].statement == statement_of(frame))

    def begin(self, frame: FrameType, kind: str, *, goes_on: bool = False) -> Loop:
        """A `for` statement asks for its first item. If the loop's `replay` is SKIP, it is over already.

        goes_on: a generator hands the passes on, so none of the script's code lies between them.

        Raises:
            StateMismatchError: The loop was not there on the way to the savepoint.
        """
        self._first_use.stop()
        outer, self.has_begun = self.stack[-1] if self.stack else self._function, True
        address = outer.body.begin(f"{kind} at {site_of(frame)}", kind)
        where = line_of(frame)
        loop = Loop(address, statement_of(frame), where, kind != RANGE, self._steps, self._steps)
        resumed, depth = self.engine.resumed, len(self.stack)
        if resumed is not None:
            body = resumed["rare"][f"body {depth}"]
            loop.replay, variables = replay_of(address, body, resumed["loops"][depth]["address"])
            if loop.replay is Replay.UNKNOWN and not loop.is_pass:
                raise self.lost(f"the loop at {where} was not there before")
            innermost = loop.replay is Replay.RESUME and depth + 1 == len(resumed["loops"])
            if loop.replay in (Replay.RESUME, Replay.SKIP) and not innermost:
                self.engine.load_weights()
            if loop.replay is Replay.RESUME:
                restore = partial(self._load_entered, outer, resumed["rare"], depth)
                self.engine.heads.end_head(depth, restore, has_skipped=bool(outer.body.completed))
            if loop.replay is Replay.SKIP:
                variables = with_parts(variables, resumed["rare"])
        site = next(iter(address))
        if loop.is_pass and not (depth or goes_on) and any(site in done for done, _ in outer.body.completed):
            self.warn(
                "The loop at %s trains again, and no tracked loop counts its epochs. After a fault, the code between "
                "the passes would run again for each epoch, on later weights: use state.range() for the epochs.",
                where,
            )
        if not outer.can_replay:  # No savepoint can be taken within this iteration, so there is nothing to watch.
            loop.can_replay = False
            self.stack.append(loop)
            return loop
        if outer.carried is not None:
            entered = outer.carried.state_dict()
            outer.entered = entered["rare"] | {f"entered {depth}": without_parts(entered)}
        warn = (lambda *words: loop.held_back.append(words)) if loop.is_pass else self.warn
        loop.carried = self.engine.carried(frame, (depth, f"{kind} {address[kind]}"), self.left_alone, warn)
        if loop.replay is Replay.SKIP:
            self._skip(loop, outer, variables, body["generators"])
            return loop
        loop.watch = None if self.untracked is None else self.untracked.watch()
        self.stack.append(loop)
        if loop.is_pass and loop.replay is None:  # it may be an evaluation
            self._first_use.start()
        return loop

    def _load_entered(self, outer: Loop, rare: Tree, depth: int) -> None:
        if outer.carried is not None:
            entered = with_parts(rare[f"entered {depth}"], rare)
            outer.carried.load_state_dict(entered, only_carried=self.engine.resized)

    def _skip(self, loop: Loop, outer: Loop, variables: Tree, generators: Tree) -> None:
        assert loop.carried is not None
        loop.carried.load_state_dict(variables)
        loop.carried.close()
        self.engine.objects.aliases.end_loop()  # for the named lists, dicts and tensors that were just restored
        self.engine.objects.load_generators(generators)
        outer.body.complete(loop.address, variables, generators)

    def place_to_resume(self) -> int:
        """The number of the iteration at which the innermost loop resumes."""
        assert self.engine.resumed is not None
        return int(self.engine.resumed["loops"][len(self.stack) - 1]["place"])

    def resume(self, loop: Loop, opened: tuple[Feed, Opened] | None) -> None:
        """Restore a loop that was active at the savepoint, at its first `next`."""
        resumed, depth = self.engine.resumed, len(self.stack)
        assert resumed is not None and loop.carried is not None
        loop.iterations = 1
        if resumed["loops"][depth - 1]["trained"]:
            loop.steps_at_start = -1
        if depth < len(resumed["loops"]):
            opening = resumed["rare"][f"body {depth}"]["opening"]
            opening |= {"variables": with_parts(opening["variables"], resumed["rare"])}
            loop.carried.load_state_dict(opening["variables"])
            self.engine.load_moment(moment_of(opening))
            loop.body, loop.steps_before, loop.nests = Body(opening), -1, True
            return
        variables = with_parts(resumed["variables"], resumed["rare"])
        self.engine.resume(opened, partial(loop.carried.load_state_dict, variables))
        loop.steps_before = self.steps_at_savepoint = self._steps
        self.resumed_training = self.has_trained(loop)
        self.at_resume_point()
        if not loop.is_pass:
            opening = opening_of(self.engine.moment()) | {"variables": loop.carried.state_dict()}
            loop.body = Body(opening)

    def advance(self, loop: Loop, place: int, *, last: bool = False) -> None:
        """Go to the iteration `place` of a range, or if `last` to its end, and take a savepoint there if one is due."""
        if self.stack[-1] is not loop:
            self._leave_inner(loop)
        if self._first_use.thread:
            self._first_use.stop()
        if self.replays:
            raise self.lost(f"an iteration of the loop at {loop.where} has ended without the loop within it")
        gradients = self.engine.gradients
        if loop.iterations and gradients.steps == loop.steps_before:
            gradients.iteration_ended(loop.steps_before)
        loop.can_replay = loop.carried is not None and (loop.nests or loop.iterations < _OPENINGS)
        loop.place, loop.steps_before = place, gradients.steps
        loop.iterations += 1
        can_save = not gradients.pending and (not last or self.can_resume_at_end)
        due = can_save and self._reached(last=last and len(self.stack) == 1)
        if self.untracked and loop.watch and (due or loop.watch.found):
            self.untracked.check(loop.watch)
        if not (due or loop.can_replay):
            loop.body = Body()
            return
        assert loop.carried is not None
        moment, variables = self.engine.moment(), loop.carried.state_dict()
        loop.body = Body(opening_of(moment) | {"variables": variables})
        if due:
            self.engine.take(moment, self._position(variables), None)
        if loop.can_replay:
            self._first_use.start()

    def _reached(self, *, last: bool = False) -> bool:
        """The innermost loop is at a boundary. Returns whether a savepoint is due."""
        can_replay, uses_model, iterations = True, self._function.body.uses_model, []
        for outer in self.stack[:-1]:
            outer.nests = True
            can_replay = can_replay and outer.can_replay
            uses_model = uses_model or outer.body.uses_model
            iterations.append(outer.iterations)
        if self._first_use.thread:
            self._first_use.stop()
        if not can_replay:
            return False
        if uses_model:
            self.warn(LATER_WEIGHTS)
        self.before_savepoint()
        self.steps_at_savepoint = self.engine.gradients.steps
        return self.engine.reached([*iterations, self.stack[-1].iterations], last=last)

    def advance_pass(self, loop: Loop, opened: tuple[Feed, Opened], can_resume: Callable[[Loops], bool]) -> None:
        """Go to the next batch of a pass. Only an update allows a savepoint: one rank may make an evaluation alone."""
        gradients = self.engine.gradients
        has_stepped = gradients.steps > loop.steps_before
        if has_stepped or self.has_trained(loop):
            if self.replays:
                raise self.lost(f"the loop at {loop.where} did not train before")
            if not has_stepped:
                gradients.iteration_ended(loop.steps_before)
        loop.steps_before = gradients.steps
        loop.iterations += 1
        if has_stepped and not gradients.pending and can_resume(self):
            variables = loop.carried.state_dict() if self._reached() and loop.carried else None
            if self.untracked and loop.watch and (variables is not None or loop.watch.found):
                self.untracked.check(loop.watch)
            while loop.held_back:
                self.warn(*loop.held_back.pop(0))
            if variables is not None:
                self.engine.take(self.engine.moment(), self._position(variables), opened)

    def _position(self, variables: Tree) -> Tree:
        rare = dict(variables["rare"])
        for depth, outer in enumerate([self._function, *self.stack[:-1]]):
            rare |= {f"body {depth}": outer.body.state_dict()} | outer.body.parts() | outer.entered
        return {
            "loops": [
                {"address": loop.address, "place": loop.place, "where": loop.where, "trained": self.has_trained(loop)}
                for loop in self.stack
            ],
            "variables": without_parts(variables),
            "rare": rare,
        }

    def end(self, loop: Loop, *, exhausted: bool) -> None:
        """Take a loop off the stack, since it is exhausted or the script has left it."""
        if loop not in self.stack:
            return
        self._leave_inner(loop)
        self._first_use.stop()
        self.stack.pop()
        outer = self.stack[-1] if self.stack else self._function
        if not self.replays and (self.has_trained(loop) or not loop.is_pass):
            if loop.watch is not None:
                loop.watch.end()
            if not exhausted:
                self.engine.gradients.iteration_ended(loop.steps_before)
            if loop.carried is not None:
                outer.body.complete(loop.address, loop.carried.state_dict(), self.engine.objects.generators())
            for feed in self.engine.feeds.values():
                feed.has_trained |= feed.kind in loop.address
            self.engine.loop_ended(outermost=not self.stack)
        elif loop.body.uses_model:  # a resume repeats this pass
            self._model_is_used()
        if loop.carried is not None:
            loop.carried.close()
        if outer.can_replay and not outer.body.uses_model:
            self._first_use.start()

    def _leave_inner(self, loop: Loop) -> None:
        while self.stack[-1] is not loop:  # the script has left them, and holds their iterators
            self.end(self.stack[-1], exhausted=False)

    def check_return(self) -> None:
        """The training is over. Raises StateMismatchError if it has not come to the resume point."""
        if self.replays:
            raise self.lost("it has ended without coming to that loop")

    def lost(self, reason: str) -> StateMismatchError:
        """The error for a replay that does not lead to the resume point."""
        assert self.engine.resumed is not None
        where = [each["where"] for each in self.engine.resumed["loops"]] or ["coxless.savepoint()"]
        return StateMismatchError(
            f"the script cannot resume in the loop that was at {where[-1]}: "
            f"{reason}. Each start must come to the same tracked loops in the same order. If the script has changed, "
            "start with an empty checkpoint folder"
        )

    def close(self) -> None:
        """The training is over, so let go of the loops' objects."""
        self._first_use.close()
        for loop in self.stack:
            if loop.carried is not None:
                loop.carried.close()
        self.stack, self.left_alone = [], []
