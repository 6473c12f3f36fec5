"""The Hypothesis machine goes deep with every fault, kills the mutants, and leaves short traces that replay."""

import statistics
from random import Random

import pytest
from hypothesis import Phase, settings
from hypothesis.database import InMemoryExampleDatabase

from coxless_model import CounterexampleError, Model, Scenario
from coxless_model.checker.system import violations
from coxless_model.hypothesis_machine import CI, EVERY_FAULT, FIND, check, state_machine
from coxless_model.runs import itf
from coxless_model.runs.opening import open_trace
from coxless_model.spec.environment import hardened
from coxless_model.spec.mutants import MUTANTS, by_name
from coxless_model.spec.naive import naive
from coxless_model.spec.two_phase_commit import TwoPhaseCommit
from coxless_model.testing.reach import count, nothing_yet, report
from coxless_model.testing.run import Run

pytestmark = pytest.mark.slow


def counterexample(system, folder, profile=FIND, **options):
    with pytest.raises(CounterexampleError) as caught:
        check(system, profile, folder, **options)
    return caught.value


def test_the_hardened_protocol_stands_in_runs_that_go_deep_with_every_fault(tmp_path):
    reach = check(hardened(3, 3, **EVERY_FAULT), settings(max_examples=2 * settings().max_examples), tmp_path)
    print(reach)
    assert reach.iterations[3] > reach.runs / 2
    assert [name for name in EVERY_FAULT if not reach.faults[name]] == []
    assert reach.rejoins > 0
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("stale_reads", [0, 1])
def test_the_steps_of_some_budgets_are_the_models_steps_without_the_other_faults(stale_reads):
    system, met = hardened(2, 3, stale_reads=stale_reads, **EVERY_FAULT), set()
    for seed in range(6):
        chance, run = Random(seed), Run(system)
        while (everything := run.options()) and len(run.actions) < 60:
            # Where a process may fall behind depends on whether it may lose a reply, so these two go together.
            paid_by = {*chance.sample(sorted(EVERY_FAULT), 4), "lost_replies"}
            some = run.options(paid_by)
            assert some == tuple(each for each in everything if each.budget in ("", *paid_by))
            assert {*run.options(["monotonic_stale_reads"])} <= {*everything}
            met |= {each.budget for each in some}
            usual = [each for each in everything if not each.budget]
            run.take(chance.choice(usual if usual and chance.random() < 0.9 else everything))
    assert len(met) > 10


def test_the_reach_counts_what_a_known_run_has_done():
    scenario = Scenario(3).advance(2).crash(1).restart(1).suspect(2).advance().lose_reply(0).advance()
    reach = nothing_yet(scenario._system)
    count(reach, scenario._run)
    assert (reach.runs, reach.steps) == (1, len(scenario.states) - 1)
    assert reach.iterations == {1: 1, 2: 1, 3: 1, 4: 1}
    assert +reach.faults == {"crashes": 1, "restarts": 1, "suspicions": 1, "lost_replies": 1}
    assert reach.rejoins == 2
    assert str(reach).endswith("not reached: failed training steps, store losses, join timeouts")
    assert "situations:" not in str(reach) and "a start without all ranks" in report(reach, verbose=True)


@pytest.mark.parametrize(
    "system", [naive(2, 2, crashes=1), by_name("founding").system, by_name("votes").system], ids=lambda each: each.name
)
def test_a_failure_is_shrunk_to_a_trace_that_replays(system, tmp_path):
    error = counterexample(system, tmp_path)
    assert f"To replay:   coxless replay {error.path}" in str(error)
    _, file, system, run = open_trace(str(error.path))
    assert (file.broken, len(run.actions)) == (error.property, error.steps)
    assert (file.broken, file.wrong) in violations(system, run.states[-1])


def test_a_system_without_budgets_runs_too(tmp_path):
    assert check(TwoPhaseCommit(3), settings(CI, max_examples=3), tmp_path).steps > 20


def test_the_machine_also_runs_as_a_test_case(tmp_path):
    case = state_machine(by_name("commit").system, tmp_path).TestCase
    case.settings = FIND
    with pytest.raises(CounterexampleError, match="S8 is violated"):
        case().runTest()


def everybody_takes_part(job):
    return job.iteration == 0 or len(job.participants) == 2


@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 20), marks=pytest.mark.long)], ids=str)
def test_a_false_property_is_refuted_within_50_examples_with_any_seed(seeds, tmp_path):
    model = Model(2, 3, crashes=1, restarts=1, join_timeouts=0, properties=[everybody_takes_part])
    with pytest.raises(CounterexampleError) as shortest:
        model.search(output=tmp_path)
    for seed in seeds:
        with pytest.raises(CounterexampleError, match="everybody_takes_part is violated") as found:
            model.run_hypothesis(max_examples=50, seed=seed, output=tmp_path)
        assert shortest.value.steps <= found.value.steps <= 2 * shortest.value.steps


@pytest.mark.parametrize(
    "other",
    [Model(3, 2), Model(2, 3, crashes=1), Model(2, 3, crashes=1, properties=[lambda job: True])],
    ids=["other bounds", "no property", "another property"],
)
def test_the_database_keeps_the_failure_of_one_model_while_another_passes(other, tmp_path):
    database = InMemoryExampleDatabase()
    kept = settings(CI, database=database, derandomize=False, max_examples=300)

    def failing():
        return Model(2, 3, crashes=1, properties=[everybody_takes_part])._system

    counterexample(failing(), tmp_path, kept)
    check(other._system, settings(kept, max_examples=1), tmp_path)
    counterexample(failing(), tmp_path, settings(kept, phases=[Phase.reuse]))


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_it_kills_61_of_the_65_safety_mutants_with_short_counterexamples(tmp_path):
    """bench.model.strength measures the CPU time. The corpus has a shortest counterexample of each mutant."""
    mutants = [each for each in MUTANTS if not each.liveness]
    ratios = {}
    rare = ("outnumber", "void_eviction", "clean_up_late", "clean_up_overruled")
    for mutant in sorted(mutants, key=lambda each: each.guard in rare):
        if len(ratios) == 61:  # the four that take longest come last, and run only if another has survived
            break
        try:
            check(mutant.system, settings(CI, max_examples=1000), tmp_path)
        except CounterexampleError as error:
            ratios[mutant.guard] = error.steps / len(open_trace(mutant.name).run.actions)
    assert (len(mutants), len(ratios)) == (65, 61), {each.guard for each in mutants} - ratios.keys()
    assert statistics.median(ratios.values()) <= 2


def test_a_seed_makes_the_same_runs_again_and_another_makes_others(tmp_path):
    model = Model(2, 2, crashes=1, restarts=1)
    first, again, other = (model.run_hypothesis(max_examples=4, seed=seed, output=tmp_path) for seed in (1, 1, 2))
    assert first == again != other


def test_an_error_that_does_not_come_again_is_raised_itself(tmp_path):
    system, runs = hardened(2, 2), iter(range(1000))

    def new_run():
        if next(runs) == 5:
            raise ConnectionError("once")
        return Run(system)

    with pytest.raises(ConnectionError, match="once"):
        check(system, CI, tmp_path, new_run=new_run)


def test_a_folder_that_cannot_be_written_does_not_hide_the_failure(tmp_path):
    (tmp_path / "file").touch()
    error = counterexample(by_name("founding").system, tmp_path / "file")
    assert (error.property, error.path) == ("S3", None)
    assert "Not saved" in str(error) and not list(tmp_path.glob(f"*{itf.SUFFIX}"))
