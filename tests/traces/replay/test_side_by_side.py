"""Hypothesis drives model and implementation side by side on a real TCPStore.

A mismatch shrinks to a smallest schedule, which is written to a trace file.
"""

import os
from pathlib import Path

import pytest
from click.testing import CliRunner
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from coxless.protocol import Operation
from coxless.protocol.operations import Append
from coxless_model.checker.results import Trace
from coxless_model.checker.system import Action, successors
from coxless_model.runs import itf
from coxless_model.spec.environment import hardened
from coxless_traces.cli.replay_command import replay
from coxless_traces.replay.lockstep import Lockstep, Mismatch
from coxless_traces.replay.targets import Memory, Target, target
from coxless_traces.replay.walks import ONE_OF_EACH, replayable, shown
from tests.fuzz.reach import reached, reaches
from tests.traces.replay.library_mutants import MUTANTS, apply

pytestmark = pytest.mark.slow

SYSTEM = hardened(2, 5, missing=(), **{**ONE_OF_EACH, "leaves": 0, "dead_marks": 0})
EXAMPLES = int(os.environ.get("COXLESS_EXAMPLES", "25"))
FAULT, NUMBERS = 116, 128


def drive(store: Target, choices: list[int], path: Path | None = None) -> int:
    """Each number chooses one of the enabled actions, from FAULT on a fault. Hypothesis shrinks towards 0.

    Most enabled actions are faults. An even choice would spend the budgets before the crew is founded.
    """
    lockstep = Lockstep(SYSTEM, store)
    states = [SYSTEM.initial()]
    actions: list[Action] = []
    try:
        for number in choices:
            before = states[-1]
            offered = [pair for pair in successors(SYSTEM, before) if replayable(before, pair[0])]
            if not offered:
                break
            offered = [pair for pair in offered if (SYSTEM.fair(pair[0]) is None) == (number >= FAULT)] or offered
            action, after = offered[number % len(offered)]
            states.append(after)
            actions.append(action)
            lockstep.step(before, action, after)
            reached(*shown(SYSTEM, before, action))
            founded = any(p.member for rank in before.ranks for p in rank.processes)
            reached(founded and SYSTEM.fair(action) is None and "a fault after the founding")
    except Mismatch:
        if path is not None:
            trace = Trace(tuple(states), tuple(actions))
            itf.write(path, itf.trace_file(SYSTEM, trace, title="model and implementation differ"))
        raise
    finally:
        lockstep.close()
    records = [p.record for state in states for rank in state.ranks for p in rank.processes if p.record]
    reached(*{f"iteration {record.iteration}" for record in records})
    return lockstep.steps


schedules = st.lists(st.integers(0, NUMBERS - 1), min_size=60, max_size=90)
without_faults = st.lists(st.integers(0, 15), min_size=20, max_size=90)  # these shrink faster


@reaches(
    "iteration 3", "a fault after the founding", "arrive", "propose_same_epoch", "raise_attention", "crash", "restart"
)
def test_model_and_implementation_side_by_side(tmp_path_factory: pytest.TempPathFactory) -> None:
    path: Path = tmp_path_factory.mktemp("mismatch") / "smallest.itf.json"
    with target("tcp") as store:

        @settings(max_examples=EXAMPLES, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
        @given(schedules)
        def check(choices: list[int]) -> None:
            drive(store, choices, path)

        check()


@pytest.mark.long
def test_a_mismatch_shrinks_to_a_smallest_schedule(tmp_path: Path) -> None:
    """The store forgets the first signature. The shortest schedule that shows it has two steps before the signature."""

    class Forgetful(Memory):
        def perform(self, operation: Operation) -> object:
            reply = super().perform(operation)
            if operation.step == "sign":
                assert isinstance(operation, Append)
                self.data.pop(operation.key)
            return reply

    path = tmp_path / "smallest.itf.json"

    @settings(max_examples=200, deadline=None, derandomize=True, database=None, suppress_health_check=list(HealthCheck))
    @given(without_faults)
    def check(choices: list[int]) -> None:
        drive(Forgetful(), choices, path)

    with pytest.raises(Mismatch, match="arrived"):
        check()
    trace = itf.read(path)
    assert itf.deviation(trace.system, trace) is None
    assert [action["name"] for action in trace.actions] == ["take_incarnation", "create_register", "sign"]


def test_a_defect_of_the_library_becomes_the_smallest_trace_that_shows_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The defect: the founder of the crew does not wait for the other rank."""
    path = tmp_path / "smallest.itf.json"
    (defect,) = (mutant for mutant in MUTANTS if mutant.guard == "founding")

    with target("tcp") as store:

        @settings(
            max_examples=100, deadline=None, derandomize=True, database=None, suppress_health_check=list(HealthCheck)
        )
        @given(without_faults)
        def check(choices: list[int]) -> None:
            drive(store, choices, path)

        with monkeypatch.context() as patch:
            apply(defect, patch)
            with pytest.raises(Mismatch):
                check()
    names = [action["name"] for action in itf.read(path).actions]
    assert names == ["take_incarnation", "create_register", "sign", "read_arrived"]
    command = [str(path), "--target", "tcp"]
    assert CliRunner().invoke(replay, command).exit_code == 0
    apply(defect, monkeypatch)
    told = CliRunner().invoke(replay, command)
    assert told.exit_code == 1
    assert f"step {len(names)}" in told.output
