"""On a store that answers with old values the library does what the model does, and the real store shows the damage."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from coxless.errors import CorruptStoreError
from coxless.protocol import Operation
from coxless.protocol.operations import Read, Wait
from coxless_model.checker.results import Trace
from coxless_model.runs import itf
from coxless_model.runs import stale_read_runs as stale
from coxless_model.spec.environment import Hardened, hardened
from coxless_traces.cli.replay_command import replay
from coxless_traces.conformance.protocol.lockstep import Lockstep, Mismatch
from coxless_traces.conformance.protocol.stale_store import NEVER, Layer, damage
from coxless_traces.conformance.protocol.walks import walk
from coxless_traces.conformance.targets import Memory, Target, target

FOLDER = Path(__file__).parents[3] / "traces" / "stale"
TRACES = {each.name: FOLDER / f"{each.name}.itf.json" for each in stale.BROKEN}
DAMAGE = {
    "a_counter_from_before_another_process": (
        "the first process of rank 0 is 0.5-80 now, which is newer than its successor 0.2-80, "
        "and the store's counter is 5"
    ),
    "signatures_from_before_a_lost_state": "1.1-80 signed j at the barrier, but the list says that it holds the state",
    "signatures_from_before_a_failed_vote": (
        "1.1-80 signed j at the barrier of 1, but the register says that its update counts: c1 80 2 "
    ),
    "signatures_from_before_a_joiner": (
        "0.2-80 signed at the barrier of 1 and raised attention, but is not in the list of 2"
    ),
    "a_register_from_before_the_founding": "no rank will ever delete the key global_iteration_members:1-",
}


@pytest.fixture(scope="module")
def store() -> Iterator[Target]:
    with target("tcp") as opened:
        yield opened


def run_of(name: str) -> tuple[Hardened, Trace]:
    trace = itf.read(TRACES[name])
    system = trace.system
    assert isinstance(system, Hardened)
    return system, itf.executed(system, trace)


def replayed(name: str, store: Target, steps: int | None = None) -> list[str]:
    """The damage that is seen after the first `steps` steps of the trace, or after all of them."""
    system, run = run_of(name)
    lockstep = Lockstep(system, store)
    try:
        for before, action, after in run.steps[:steps]:
            lockstep.step(before, action, after)
        return damage(next(each.breaks for each in stale.BROKEN if each.name == name), store.contents(), lockstep.ranks)
    finally:
        lockstep.close()


def test_there_is_a_trace_for_each_promise_that_a_stale_read_breaks() -> None:
    assert sorted(FOLDER.glob("*.itf.json")) == sorted(TRACES.values())
    assert set(DAMAGE) == set(TRACES)


@pytest.mark.slow
def test_the_docstring_of_the_runs_names_each_trace_with_its_promise_and_its_length() -> None:
    rows = str(stale.__doc__).splitlines()
    for each in stale.BROKEN:
        steps = len(run_of(each.name)[1].actions)
        (row,) = (row for row in rows if f"`{each.name}.itf.json` ({steps} steps)" in row)
        assert row.startswith(f"- {each.breaks} ")


@pytest.mark.slow
@pytest.mark.parametrize("name", TRACES)
def test_the_library_breaks_the_promise_on_a_real_store_that_answers_so(store: Target, name: str) -> None:
    (seen,) = replayed(name, store)
    assert seen.startswith(DAMAGE[name])


@pytest.mark.parametrize("name", TRACES)
def test_before_the_last_step_there_is_nothing_to_be_seen(name: str) -> None:
    if "register" in name:  # the list's proposal lost the race; the founder still knows its key up to the last step
        assert replayed(name, Memory(), -1) == []
        return
    _, run = run_of(name)
    late = next(at for at, action in enumerate(run.actions) if "stale" in action.note)
    assert replayed(name, Memory(), late) == []


@pytest.mark.parametrize("name", TRACES)
def test_a_store_that_tells_the_truth_does_not_answer_so(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The stale answer is the cause of the damage. If the real store answers, that step differs from the trace."""
    memory = Memory()

    def honest(self: Layer, operation: Operation, wanted: object) -> object:
        return memory.perform(operation)

    monkeypatch.setattr(Layer, "once", honest)
    _, run = run_of(name)
    late = next(at for at, action in enumerate(run.actions, start=1) if "stale" in action.note)
    with pytest.raises(Mismatch, match=f"step {late}, .*\n  the reply:"):
        replayed(name, memory)


@pytest.mark.processes
def test_each_rank_may_be_a_process_of_its_own() -> None:
    result = CliRunner().invoke(replay, [str(TRACES["signatures_from_before_a_joiner"]), "--processes", "--quiet"])
    assert result.exit_code == 0, result.output
    assert "Seen on the store: 0.2-80 signed at the barrier of 1" in result.output


def test_the_story_and_the_damage_are_told() -> None:
    result = CliRunner().invoke(replay, [str(TRACES["signatures_from_before_a_failed_vote"]), "--target", "memory"])
    assert result.exit_code == 0, result.output
    assert "The store answers one read with what it held before. A rank whose step failed" in result.output
    assert "read(signatures after iteration 1) → nothing (this answer is old)" in result.output
    assert "20 steps, no difference\nSeen on the store: 1.1-80 signed j" in result.output


def test_a_trace_whose_damage_is_not_seen_is_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coxless_traces.cli.replay_command.damage_of", lambda *arguments: [])
    result = CliRunner().invoke(
        replay, [str(TRACES["a_register_from_before_the_founding"]), "--target", "memory", "--quiet"]
    )
    assert result.exit_code == 1
    assert "Seen on the store: nothing" in result.output


def test_the_layer_answers_with_nothing_that_the_store_never_held() -> None:
    layer = Layer()
    for contents in ({}, {"k": "1"}, {"k": "2"}, {}):
        layer.look(contents)
    read, wait = Read("read_register", "k"), Wait("await_full", "k")
    assert [layer.once(read, value) for value in (None, "1", "2", "3")] == [None, "1", "2", NEVER]
    assert layer.once(wait, True) is True
    assert layer.once(Read("read_register", "another"), "1") == NEVER
    one, other = object(), object()
    layer.look({"k": "4"})
    assert layer.fall_behind(one, "k") == "4"
    layer.look({"k": "5"})
    assert layer.behind(one, read, "4") == "4"
    assert layer.behind(one, read, "2") == NEVER and layer.behind(other, read, "4") == NEVER


FAULTS = {"crashes": 1, "restarts": 1, "failed_votes": 1, "lost_replies": 1, "suspicions": 1}


def late_answers(budgets: dict[str, int], seeds: int, lists: bool) -> int:
    """How many answers were stale in random walks that the library followed.

    With lists=False, a walk ends before the first stale answer about a members list.
    """
    system = hardened(2, 3, missing=(), **FAULTS, **budgets)
    late = 0
    for seed in range(seeds):
        lockstep = Lockstep(system, Memory())
        try:
            for before, action, after in walk(system, seed, 200):
                now = "stale" in action.note or "behind" in action.note
                if now and action.name == "read_members" and not lists:
                    break
                lockstep.step(before, action, after)
                late += now
        finally:
            lockstep.close()
    return late


@pytest.mark.long
@pytest.mark.slow
def test_the_library_goes_on_from_any_stale_answer_as_the_model_does() -> None:
    """The exception is a stale answer that a members list is missing.

    If the register still names the list, the library raises CorruptStoreError; if the register is older, the library
    joins at it. The model asks again in both cases.
    """
    assert late_answers({"stale_reads": 4}, 120, lists=False) > 20


@pytest.mark.long
def test_the_library_goes_on_from_answers_as_new_as_its_last_reply_as_the_model_does() -> None:
    assert late_answers({"monotonic_stale_reads": 8}, 160, lists=True) > 10


@pytest.mark.long
def test_a_list_that_is_missing_though_the_register_names_it_ends_the_library_with_an_error() -> None:
    """One stale answer is enough. It says that the list is missing, as before the write; the register is up to date."""
    system = hardened(2, 3, missing=(), crashes=1, restarts=1, stale_reads=1)
    errors = []
    for seed in range(120):
        lockstep = Lockstep(system, Memory())
        try:
            for before, action, after in walk(system, seed, 200):
                lockstep.step(before, action, after)
        except CorruptStoreError as error:
            errors.append(str(error))
        finally:
            lockstep.close()
    assert errors and all("is missing although the register names it" in error for error in errors)
