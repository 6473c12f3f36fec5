"""Random walks over the model, each determined by its seed, and their replay."""

import random
from collections.abc import Iterator
from itertools import count

from coxless_model.checker.system import Action, State, successors
from coxless_model.spec.environment import GRAY, STALE, Budgets, Hardened
from coxless_model.spec.step_table import moves
from coxless_traces.conformance.protocol.lockstep import Lockstep, reads_early
from coxless_traces.conformance.protocol.mapping import (
    ENVIRONMENT,
    OF_A_STALE_STORE,
    OF_GRAY_FAILURES,
    STEPS,
    VARIANTS,
    variants,
)
from coxless_traces.conformance.targets import Target

Step = tuple[State, Action, State]

ONE_OF_EACH = {name: 1 for name in Budgets._fields if name not in ("clock_skews", *STALE, *GRAY)}
"""Fault limits that allow each kind of fault once, except clock skews, stale reads and gray failures."""


def replayable(before: State, action: Action) -> bool:
    """Whether the library can take the model's `action` in state `before`.

    It cannot if the action reads heartbeats out of rank order, which only the model allows.
    """
    if action.name != "read_heartbeat":
        return True
    return not reads_early(before.ranks[action.rank].processes[1 if "second process" in action.note else 0], action)


def walk(system: Hardened, seed: int, length: int, start: State | None = None) -> Iterator[Step]:
    """Yield up to `length` steps of a random run of the model from `start`, or from the initial state.

    Each step draws a rank and then one of its actions, so a rank with many choices gets no extra turns. The fault
    probability is drawn once per run, so that the allowed faults do not always come in the first steps.
    """
    chance = random.Random(seed)
    fault = chance.choice((0.02, 0.1, 0.5))
    state = system.initial() if start is None else start
    for _ in range(length):
        usual: dict[int, list[tuple[Action, State]]] = {}
        faults: dict[int, list[tuple[Action, State]]] = {}
        for action, after in successors(system, state):
            if replayable(state, action):
                kind = faults if system.fair(action) is None else usual
                kind.setdefault(action.rank, []).append((action, after))
        if not usual and not faults:
            return
        by_rank = faults if faults and (not usual or chance.random() < fault) else usual
        action, after = chance.choice(by_rank[chance.choice(sorted(by_rank))])
        yield state, action, after
        state = after


def replay_walk(system: Hardened, target: Target, seed: int, length: int) -> int:
    """Replay a random run of the model, of at most `length` steps, on the library, and return its number of steps.

    Raises Mismatch if model and library differ.
    """
    lockstep = Lockstep(system, target)
    try:
        for before, action, after in walk(system, seed, length):
            lockstep.step(before, action, after)
        return lockstep.steps
    finally:
        lockstep.close()


# --- Walks chosen for variety: each action of the model, each of its variants, and a crash before each step of a rank

STEP_NAMES = tuple(row.step for row in STEPS)
EVERYTHING = frozenset(
    (
        *STEP_NAMES,
        *(row.step for row in ENVIRONMENT if row.step not in OF_A_STALE_STORE | OF_GRAY_FAILURES),
        *(f"[{note}]" for note in VARIANTS if note and note not in OF_A_STALE_STORE | OF_GRAY_FAILURES),
        *(f"crash before {name}" for name in STEP_NAMES),
    )
)
AFTERWARDS = 25
"""How many steps a walk has after the crash that it was chosen for."""


def standing_before(system: Hardened, state: State, rank: int, index: int) -> set[str]:
    """Return the names of the protocol steps that a process of `rank` may take next in the model's `state`.

    `index` selects the process, since an old and a restarted one of the same rank can run at once.
    """
    process = state.ranks[rank].processes[index]
    return {move.name for move in moves(system.setting, rank, process)}


def shown(system: Hardened, before: State, action: Action) -> set[str]:
    """Return the coverage labels of a model step, such as "arrive", "[reply lost]" or "crash before wake"."""
    found = {action.name, *(f"[{note}]" for note in variants(action.note))}
    if action.name == "crash":
        index = 1 if "second process" in action.note else 0
        found |= {f"crash before {name}" for name in standing_before(system, before, action.rank, index)}
    return found


def shown_by(system: Hardened, steps: tuple[Step, ...]) -> set[str]:
    return set().union(*(shown(system, before, action) for before, action, _ in steps))


def crash_before(system: Hardened, name: str, seed: int, length: int) -> Iterator[Step]:
    """Yield a random run in which a process crashes just before the step `name`, and the others then go on.

    The walk is empty if no process comes to this step.
    """
    steps: list[Step] = []
    for before, action, after in walk(system, seed, length):
        for crash, crashed in successors(system, before):
            if crash.name == "crash" and f"crash before {name}" in shown(system, before, crash):
                yield from steps
                yield before, crash, crashed
                yield from walk(system, seed, AFTERWARDS, crashed)
                return
        steps.append((before, action, after))


def chosen(
    system: Hardened, wanted: frozenset[str] = EVERYTHING, length: int = 40, tries: int = 3000
) -> list[tuple[Step, ...]]:
    """Return random runs of the model that together cover the actions, faults and crash points named in `wanted`.

    Each search gives up after `tries` seeds, so some may stay uncovered. The result is deterministic.
    """
    missing, walks = set(wanted), []
    for name in STEP_NAMES:
        for seed in range(tries):
            if f"crash before {name}" not in missing:
                break
            steps = tuple(crash_before(system, name, seed, length))
            if steps:
                walks.append(steps)
                missing -= shown_by(system, steps)
    for seed in count(tries):
        if not missing or seed == 2 * tries:
            return walks
        steps = tuple(walk(system, seed, length))
        new = [at for at, (before, action, _) in enumerate(steps, start=1) if shown(system, before, action) & missing]
        if new:
            walks.append(steps[: new[-1]])
            missing -= shown_by(system, walks[-1])
    return walks
