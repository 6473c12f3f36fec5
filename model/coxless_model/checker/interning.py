"""Interning: a state is one integer, and a step is the difference between two states.

The specification works on nested immutable tuples, which are slow to hash and take much memory. So each shared part
and each local part gets a small number when it first appears. A state is packed as

    shared number | local number of rank n-1 | ... | local number of rank 0

The shared number has the highest bits, without a limit. It stands for the code of the shared part (collapse.py).

The steps of a rank depend only on some components of the shared part and on its local part. So the specification is
called once for each such combination. The result is kept as two differences, one of the code and one of the local
number.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from coxless_model.checker.collapse import WHOLE, Collapse, Layout
from coxless_model.checker.mapping import TooMany
from coxless_model.checker.step_cache import ReadMasks
from coxless_model.checker.system import Action, State, Step, StepKind, System

LOCAL_BITS = 18
"""Room for a quarter of a million different local parts. With two ranks and 16 million shared parts a state takes 60
bits, which CPython keeps in 32 bytes. A single rank gets the room of two.
"""


class TooManyLocals(TooMany):
    """More different local parts than LOCAL_BITS can number."""


class ActorSteps(NamedTuple):
    """What one actor (a rank, or the environment) may do in one state."""

    differences: tuple[int, ...]
    actions: tuple[Action, ...]


class Steps(NamedTuple):
    """The steps of one actor, wherever the components in `read_masks` and its local part are the same."""

    read_masks: ReadMasks
    onto_shared: tuple[int, ...]
    onto_local: tuple[int, ...]
    actions: tuple[Action, ...]

    @property
    def mask(self) -> int:
        return sum(self.read_masks)


class Packed:
    """The interned form of a system.

    Numbers are given in order of appearance, so that they are the same in every run.
    """

    def __init__(self, system: System) -> None:
        self.system = system
        initial = system.initial()
        layout: Layout = getattr(system, "layout", WHOLE)
        self.collapse = Collapse(layout, initial.shared)
        self.codes: list[int] = []
        self.numbers: dict[int, int] = {}
        self.locals: list[Any] = []
        self._local_numbers: dict[Any, int] = {}
        self.ranks = len(initial.ranks)
        self.local_bits = LOCAL_BITS * (2 if self.ranks == 1 else 1)
        self.shift = self.local_bits * self.ranks
        self.places = tuple(range(0, self.shift, self.local_bits))
        self.local_mask = (1 << self.local_bits) - 1
        # The bits of a state that decide what an actor may do: the shared part, and for a rank its own local part.
        top = -1 << self.shift
        self.masks = (*(top | self.local_mask << (self.local_bits * rank) for rank in range(self.ranks)), top)
        self.initial = self.pack(initial)

    def number_of_code(self, code: int) -> int:
        number = self.numbers.setdefault(code, len(self.codes))
        if number == len(self.codes):
            self.codes.append(code)
        return number

    def number_of_shared(self, shared: Any) -> int:
        return self.number_of_code(self.collapse.code(shared))

    def shared(self, number: int) -> Any:
        return self.collapse.whole(self.codes[number])

    def number_of_local(self, local: Any) -> int:
        number = self._local_numbers.setdefault(local, len(self.locals))
        if number == len(self.locals):
            if number > self.local_mask:
                raise TooManyLocals(f"more than {self.local_mask + 1} different local parts")
            self.locals.append(local)
        return number

    def pack(self, state: State) -> int:
        key = self.number_of_shared(state.shared)
        for local in reversed(state.ranks):
            key = key << self.local_bits | self.number_of_local(local)
        return key

    def unpack(self, key: int) -> State:
        return State(self.shared(key >> self.shift), self.local_parts(key))

    def local_parts(self, key: int) -> tuple[Any, ...]:
        locals_, mask = self.locals, self.local_mask
        return tuple([locals_[key >> place & mask] for place in self.places])

    def ask(self, actor: int, code: int, own: int, kind: StepKind) -> Steps:
        """What the actor (a rank, or `self.ranks` for the environment) may do, asked of the specification.

        `kind`: of a rank only such steps.
        """
        shared, reads = self.collapse.tracked(code)
        onto_shared: list[int] = []
        onto_local: list[int] = []
        actions: list[Action] = []
        if actor == self.ranks:
            for action, after in self.system.shared_steps(shared):
                onto_shared.append(self.collapse.difference(shared, after, reads))
                onto_local.append(0)
                actions.append(action)
        else:
            step: Step
            for step in kind(actor, shared, self.locals[own]):
                onto_shared.append(self.collapse.difference(shared, step.shared, reads))
                onto_local.append((self.number_of_local(step.local) - own) << (self.local_bits * actor))
                actions.append(step.action)
        return Steps(self.collapse.read_masks(reads), tuple(onto_shared), tuple(onto_local), tuple(actions))

    def steps(self, actor: int, key: int) -> ActorSteps:
        """The steps of the actor in this state, from the specification."""
        number = key >> self.shift
        code = self.codes[number]
        own = key >> (self.local_bits * actor) & self.local_mask if actor < self.ranks else 0
        steps = self.ask(actor, code, own, self.system.local_steps)
        differences = tuple(
            ((self.number_of_code(code + onto) - number) << self.shift) + difference
            for onto, difference in zip(steps.onto_shared, steps.onto_local, strict=True)
        )
        return ActorSteps(differences, steps.actions)

    def successors(self, key: int) -> Iterator[tuple[Action, int]]:
        """Every action that is enabled, with the state after it: for rebuilding traces, not for searching."""
        for actor in range(self.ranks + 1):
            pair = self.steps(actor, key)
            for action, difference in zip(pair.actions, pair.differences, strict=True):
                yield action, key + difference
