"""The protocol under Hypothesis: it survives crashes and restarts, the library follows it, and the naive design fails.

Read the machine first: model/coxless_model/testing/protocol_machine.py.
"""

from collections import Counter

import pytest
from hypothesis import seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import invariant, rule, run_state_machine_as_test

from coxless_model import CounterexampleError, Model, ProtocolMachine
from coxless_traces import Library

pytestmark = [pytest.mark.slow, pytest.mark.quick]

FAULTS = {"crashes", "restarts", "suspicions", "failed_votes", "lost_replies", "store_losses"}


@pytest.fixture(autouse=True)
def traces_in_a_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(machine, examples):
    """Let Hypothesis try the machine. Returns the faults that have struck, since a pass shows no more than those."""
    struck = Counter()

    class Counting(machine):
        def teardown(self):
            super().teardown()
            struck.update(self.job.faults)

    run_state_machine_as_test(Counting, settings=settings(machine.TestCase.settings, max_examples=examples))
    return set(+struck)


# --- The protocol


def test_every_guarantee_holds_whatever_happens():
    assert run(ProtocolMachine, examples=80) >= FAULTS


@pytest.mark.processes
def test_the_library_takes_the_same_steps_on_a_real_tcpstore():
    class OnATCPStore(ProtocolMachine):
        library = Library("tcp")

    with OnATCPStore.library:  # or its server would stay until the last test has run
        assert run(OnATCPStore, examples=20)

        state = OnATCPStore()  # and each rule once, whatever Hypothesis has drawn
        state.start_in(iteration=1)
        state.fail_step(rank=0)
        state.lose_reply(rank=1, applied=True)
        state.take_steps(rank=2, operations=3)
        state.crash(rank=2)
        state.time_passes()
        state.all_advance()
        state.restart(rank=2)
        state.freeze(rank=1)
        state.all_advance()
        state.all_advance()
        state.clean_up(rank=0)
        state.lose_store()
        state.teardown()
    assert (state.job.iteration, state.job.participants) == (5, (0, 1, 2))
    assert all(state.job.faults[each] for each in FAULTS)


def test_a_rank_that_restarts_in_iteration_42_takes_part_again_and_is_sent_the_model():
    class LongJob(ProtocolMachine):
        model = Model(ranks=3, iterations=50, crashes=1, restarts=1)

    state = LongJob()
    state.start_in(iteration=42)
    state.crash(rank=1)
    state.restart(rank=1)
    state.all_advance()
    assert (state.job.iteration, state.job.participants, state.job.holders) == (43, (0, 1, 2), (0, 2))
    state.teardown()


def test_a_subclass_adds_a_rule_and_an_invariant():
    class Rebooting(ProtocolMachine):
        model = Model(ranks=2, iterations=4, crashes=3, restarts=3)

        @rule(rank=st.integers(0, 1))
        def reboot(self, rank):
            self.crash(rank)
            self.restart(rank)

        @invariant()
        def a_committed_update_has_a_holder(self):
            assert self.job.holders or not self.job.committed

    assert run(Rebooting, examples=20) >= {"crashes", "restarts"}


# --- The naive design


class TwoWinners(ProtocolMachine):
    model = Model(protocol="naive", ranks=2, iterations=1)
    no_iteration_is_skipped_or_repeated = the_job_never_hangs = None  # two winners lead to these


class SkippedIteration(ProtocolMachine):
    model = Model(protocol="naive", ranks=2, iterations=1)
    all_agree_on_one_decision = the_job_never_hangs = None


class Deadlock(ProtocolMachine):
    model = Model(protocol="naive", ranks=2, iterations=1)
    all_agree_on_one_decision = no_iteration_is_skipped_or_repeated = None


@pytest.mark.parametrize(
    ("machine", "flaw"),
    [
        (TwoWinners, "iteration 1 has two winners"),
        (SkippedIteration, "the winner of iteration 1 moved the counter to 2"),
        (Deadlock, "no more faults happen, but rank . cannot go on"),
    ],
    ids=["two winners", "a skipped iteration", "a deadlock"],
)
def test_the_naive_design_fails_with_a_short_program_that_fails_again_when_pasted(machine, flaw):
    brief = settings(machine.TestCase.settings, max_examples=300, stateful_step_count=6)
    with pytest.raises(CounterexampleError, match=flaw) as found:
        run_state_machine_as_test(seed(0)(machine), settings=brief)  # with some seeds, shrinking stops a line short
    program = [line for note in found.value.__notes__ for line in note.splitlines() if line.startswith("state")]
    print(*program, sep="\n")
    assert len(program) <= 8

    with pytest.raises(CounterexampleError) as pasted:
        exec("\n".join(program))
    assert str(pasted.value) == str(found.value)
