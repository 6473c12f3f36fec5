"""A scenario runs on real processes, which call `coxless.join` and are killed with SIGKILL."""

from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from hypothesis import HealthCheck, given, reject, settings

from coxless_model import CounterexampleError, Scenario, scenarios
from coxless_traces import Library
from coxless_traces.cli import replay_command
from coxless_traces.conformance.processes import run
from coxless_traces.conformance.processes.plan import plan
from coxless_traces.conformance.protocol.lockstep import in_this_process
from tests.conformance.protocol.printed import assert_replays


@pytest.fixture
def library(coxless_processes):
    with Library("tcp") as opened, pytest.MonkeyPatch.context() as patch:
        patch.setattr(opened, "_processes", coxless_processes)  # it has imported torch already
        yield opened


def story(processes, scenario):
    """What has happened, in lines. The ranks have to do what the model does."""
    lines = []
    failure = run.run_on_processes(processes, *scenario._finished(), lines.append)
    assert failure is None, failure.why
    return lines


@pytest.mark.processes
def test_the_others_go_on_without_a_killed_rank(coxless_processes, tmp_path, monkeypatch):
    shared = SimpleNamespace(
        **{name: getattr(coxless_processes, name) for name in ("start", "ended", "signal", "kill")}
    )
    shared.close = lambda: None
    monkeypatch.setattr(replay_command, "ForkServer", lambda: shared)  # it has imported torch already
    saved = Scenario(ranks=3).advance(to=42).crash(1).advance().save(tmp_path / "crash.itf.json")
    done = CliRunner().invoke(replay_command.replay, ["--processes", str(saved)])
    assert done.exit_code == 0, done.output
    assert (
        "rank 1 is killed with SIGKILL\n"
        "iteration 43: participants [0, 2], holders [0, 2], the last update is committed\n"
        "43 iterations on real processes, no difference\n"
    ) in done.output


@pytest.mark.processes
def test_a_rank_that_restarts_before_the_others_advance_takes_part_without_the_state(coxless_processes):
    assert story(coxless_processes, Scenario(ranks=3).advance(to=42).crash(1).restart(1).advance())[-3:] == [
        "rank 1 is killed with SIGKILL",
        "rank 1 asks to join",
        "iteration 43: participants [0, 1, 2], holders [0, 2], the last update is committed",
    ]


@pytest.mark.processes
@pytest.mark.long_after_first
@pytest.mark.parametrize(
    "faults",
    [
        lambda job: job.crash(2, before="propose_same_epoch").advance(2).crash(1, before="wake").advance(2),
        lambda job: job.crash(2).advance().restart(2).crash(2).advance(2).fail_step(0).lose_reply(1).advance(),
        lambda job: job.suspect(1).advance(2).lose_store().crash(0).advance().restart(0).advance(),
        lambda job: job.crash(0).crash(1).crash(2).restart(2).restart(0).advance(),
    ],
    ids=["killed within an advance", "a dead joiner, a failed step, a lost reply", "frozen, store lost", "all killed"],
)
def test_each_kind_of_fault_has_the_result_that_the_model_gives(coxless_processes, faults):
    scenario = faults(Scenario(ranks=3).advance())
    assert story(coxless_processes, scenario)[-1].startswith(f"iteration {scenario.state.iteration}:")


@pytest.mark.long
@pytest.mark.processes
def test_a_replay_that_passes_prints_nothing_of_its_kills(library, capsys):
    library.replay(Scenario(2).advance().crash(1).advance(), processes=True)
    assert capsys.readouterr().out == ""


def without_the_kill(system, trace):
    return {step: event for step, event in plan(system, trace).items() if not isinstance(event, run.Kill)}


@pytest.mark.processes
def test_other_participants_than_the_model_s_are_a_difference(library, monkeypatch, tmp_path):
    monkeypatch.setattr(run, "plan", without_the_kill)
    scenario = Scenario(2, output=tmp_path).advance()
    assert library.replay(scenario, processes=True) == len(scenario.states) - 1
    with pytest.raises(CounterexampleError) as caught:
        library.replay(scenario.crash(1).advance(2), processes=True)
    assert "model    iteration 2: participants [0]," in str(caught.value)
    assert "library  iteration 2: participants [0, 1]," in str(caught.value)
    assert caught.value.path.parent == tmp_path
    assert "coxless replay --processes " in str(caught.value)


@pytest.mark.long
@pytest.mark.processes
def test_the_printed_command_shows_a_difference_of_real_processes_again(library, monkeypatch, tmp_path):
    monkeypatch.setattr(run, "plan", without_the_kill)
    with pytest.raises(CounterexampleError) as caught:
        library.replay(Scenario(2, output=tmp_path).advance().crash(1).advance(2), processes=True)
    assert_replays(str(caught.value), monkeypatch)


@pytest.mark.parametrize(
    ("faults", "said"),
    [
        (
            lambda job: job.fail_step(1).crash(0, before="read_arrived"),
            "whether rank 0 comes to the step 'read_arrived'",
        ),
        (lambda job: job.lose_reply(0, of="propose_same_epoch"), "rank 0 has a fault at the step 'propose_same_epoch'"),
        (lambda job: job.crash(1).restart(1).lose_store(), "rank 1 asks to join in iteration 1, in which the store"),
        (lambda job: job.lose_reply(1).crash(0, before="propose_same_epoch"), "rank 0 crashes at the barrier of it"),
    ],
)
def test_a_scenario_whose_result_depends_on_a_race_is_refused_before_any_process_starts(faults, said):
    with pytest.raises(ValueError, match=f"cannot run on real processes: .*{said}.* Replay it without processes"):
        run.run_on_processes(None, *faults(Scenario(2).advance()).advance()._finished())


def test_the_command_schedules_each_operation_of_a_scenario_that_a_race_would_decide(tmp_path, monkeypatch):
    """Release 0.6.0 replayed every scenario with --processes."""
    monkeypatch.setattr(replay_command, "in_processes", lambda address: in_this_process)
    racing = Scenario(2).advance().lose_reply(0, of="propose_same_epoch").advance()
    done = CliRunner().invoke(replay_command.replay, ["--processes", str(racing.save(tmp_path / "a.itf.json"))])
    assert done.exit_code == 0, done.output
    assert "one store operation at a time, since rank 0 has a fault at the step 'propose_same_epoch'" in done.output
    assert "steps, no difference" in done.output


def test_the_library_refuses_what_it_cannot_run(tmp_path):
    with Library("memory") as library:
        with pytest.raises(ValueError, match="starts a TCPStore of its own"):
            library.replay(Scenario(1).advance(), processes=True)
        with pytest.raises(ValueError, match="takes a Scenario"):
            library.replay(Scenario(1).advance().save(tmp_path / "a.itf.json"), processes=True)


@pytest.mark.long
@settings(max_examples=10, deadline=None, suppress_health_check=list(HealthCheck))
@given(scenario=scenarios(ranks=3, max_iterations=5))
def test_a_generated_scenario_runs_as_in_the_model_unless_it_is_refused(coxless_processes, scenario):
    try:
        plan(*scenario._finished())
    except ValueError:
        reject()
    lines = story(coxless_processes, scenario)
    assert sum(line.startswith("iteration") for line in lines) == scenario.state.iteration
