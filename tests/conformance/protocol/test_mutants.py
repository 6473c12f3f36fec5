"""For each guard of the model, the library without this guard is caught.

Lockstep with the intact model finds a difference. Lockstep with the model's mutant finds none: both lack the same guard
and do the same harm.
"""

import random
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from coxless.errors import CorruptStoreError
from coxless_model.checker.system import Action, State, successors
from coxless_model.runs import itf
from coxless_model.spec import mutants
from coxless_model.spec.environment import Hardened, hardened
from coxless_traces.cli.replay_command import INVISIBLE
from coxless_traces.conformance.protocol.lockstep import Lockstep, Mismatch
from coxless_traces.conformance.protocol.walks import Step, replay_walk, replayable
from coxless_traces.conformance.targets import Memory
from tests.conformance.protocol.library_mutants import MUTANTS, NONE_IN_THE_LIBRARY, Mutant, apply

FOLDER = Path(__file__).parents[3] / "traces" / "mutants"
KILLED = {
    path.name.removesuffix(".itf.json").removeprefix("without_"): path for path in sorted(FOLDER.glob("*.itf.json"))
}
FURTHER = 40

NOT_TO_THE_END = {
    "attention_first": (
        "the library is counted and waits in one operation, so it signs when the barrier ends, not before it begins"
    ),
    "timeout_decides_nothing": "the driver would ignore the timeout, after the generator has ended",
    "content_addressed": "the lists of the library's mutant have other names than those of the model's mutant",
    "restore_list": "if its list is missing, a rank of the library raises an error; the model's rank reads it for ever",
    "spare_the_list": "as for restore_list: the library raises an error, and the model's rank reads for ever",
}
"""The counterexamples of the model that the library's mutant does not follow to the end, with the reason."""


def steps_of(guard: str) -> tuple[Hardened, tuple[Step, ...]]:
    """The counterexample of the model without this guard."""
    trace = itf.read(KILLED[guard])
    assert isinstance(trace.system, Hardened)
    return trace.system, itf.executed(trace.system, trace).steps


def intact(system: Hardened) -> Hardened:
    return system._replace(setting=system.setting._replace(missing=()), name="hardened")


def beside(system: Hardened, mutated: Iterable[Step], seed: int) -> Iterator[Step]:
    """A run of the intact model that is as close as possible to the run of its mutant.

    It takes the same steps as long as it can. Where they differ it takes its own step, and then FURTHER steps without
    faults.
    """
    chance, state = random.Random(seed), system.initial()
    for _, wanted, _ in mutated:
        action, after = here(system, state, wanted)
        if action is None:
            break
        yield state, action, after
        state = after
        if action != wanted:
            break
    for _ in range(FURTHER):
        usual: dict[int, list[tuple[Action, State]]] = {}
        for action, after in successors(system, state):
            if system.fair(action) is not None and replayable(state, action):
                usual.setdefault(action.rank, []).append((action, after))
        if not usual:
            return
        action, after = chance.choice(usual[chance.choice(sorted(usual))])
        yield state, action, after
        state = after


def here(system: Hardened, state: State, wanted: Action) -> tuple[Action | None, State]:
    """The wanted action, or else another one of that rank with the same note."""
    own = [pair for pair in successors(system, state) if pair[0].rank == wanted.rank and replayable(state, pair[0])]
    instead = [
        pair
        for pair in own
        if pair[0].op and pair[0].note == wanted.note and pair[0].name not in ("clean_up", "leave", "mark_dead")
    ]
    same = [pair for pair in own if pair[0] == wanted]
    return next(iter(same + instead), (None, state))


def follow(system: Hardened, steps: Iterable[Step]) -> None:
    """Replay the steps in lockstep. Raises Mismatch."""
    lockstep = Lockstep(system, Memory())
    try:
        for before, action, after in steps:
            lockstep.step(before, action, after)
    finally:
        lockstep.close()


def parts_from_the_model(guard: str) -> bool:
    """Whether replay finds a difference between the library, as it is patched now, and the intact model."""
    try:
        if guard in KILLED:
            system, mutated = steps_of(guard)
            for seed in range(5):
                follow(intact(system), beside(intact(system), mutated, seed))
        else:
            for seed in range(100):
                replay_walk(hardened(2, 2, crashes=1, restarts=1), Memory(), seed, 200)
    except Mismatch, CorruptStoreError:
        return True
    return False


def test_each_guard_of_the_model_has_a_mutant_in_the_library() -> None:
    guards = {each.guard for each in (*mutants.MUTANTS, *mutants.EQUIVALENT)}
    ours = {each.guard for each in MUTANTS}
    assert ours | set(NONE_IN_THE_LIBRARY) == guards
    assert not ours & set(NONE_IN_THE_LIBRARY)
    assert set(KILLED) == {each.guard for each in mutants.MUTANTS}


@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.guard)
def test_a_mutant_is_caught_by_replay(mutant: Mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    assert not parts_from_the_model(mutant.guard), "the intact library differs from the model already"
    apply(mutant, monkeypatch)
    assert parts_from_the_model(mutant.guard)


@pytest.mark.slow
@pytest.mark.parametrize("mutant", [each for each in MUTANTS if each.guard in KILLED], ids=lambda mutant: mutant.guard)
def test_a_mutant_does_the_harm_that_the_same_mutant_of_the_model_does(
    mutant: Mutant, monkeypatch: pytest.MonkeyPatch
) -> None:
    system, steps = steps_of(mutant.guard)
    apply(mutant, monkeypatch)
    if mutant.guard in NOT_TO_THE_END:
        with pytest.raises((Mismatch, CorruptStoreError)):
            follow(system, steps)
    else:
        follow(system, steps)


@pytest.mark.slow
@pytest.mark.parametrize("guard", KILLED)
def test_the_intact_library_parts_from_each_mutant_of_the_model(guard: str) -> None:
    system, steps = steps_of(guard)
    if guard in INVISIBLE:
        follow(system, steps)
    else:
        with pytest.raises(Mismatch):
            follow(system, steps)
