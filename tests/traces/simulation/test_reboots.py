"""A job without a run_id loses its store together with a rank, which comes back before the others."""

import pytest

from coxless_traces.simulation.faults import REBOOTS, plan
from coxless_traces.simulation.world import Setup, is_unnamed
from coxless_traces.validate.verdict import validate
from tests.traces.simulation.apart import apart
from tests.traces.simulation.mutants import MUTANTS, OF_REBOOTS, found_by, rebooted
from tests.traces.simulation.test_gray import said

SEED = 4
"""Its job has no name, its steps are short, and the newcomers reach the store first."""


def test_the_seeds_without_a_name_have_the_reboots():
    having = [seed for seed in range(40) if any(fault.kind in REBOOTS for fault in plan(seed, Setup(), 60.0))]
    assert having == [seed for seed in range(40) if is_unnamed(seed)] and 10 < len(having) < 20


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(
    ("setup", "kind"),
    [*((Setup(4), kind) for kind in REBOOTS), (Setup(4, "etcd"), "reboot"), (Setup(4, loop="training"), "reboot host")],
    ids=str,
)
def test_the_newcomers_follow_the_survivors_and_the_model_admits_it(setup, kind):
    outcome = apart(rebooted(SEED, setup, kind).run)
    assert (outcome.wrong, outcome.void, outcome.faults) == ([], False, {kind: 1})
    assert len(said(outcome, "gives up run")) == (1 if kind == "reboot" else 2)


@pytest.mark.slow
@pytest.mark.long
def test_a_run_that_was_given_up_is_no_run_to_the_validator(tmp_path):
    apart(rebooted(SEED).run, tmp_path)
    verdict = validate(tmp_path)
    assert len(list(tmp_path.glob("rank0.*"))) == 3, "the first process, and the newcomer in each of its runs"
    assert verdict.holds and verdict.runs == ()


def found(name: str) -> bool:
    return found_by(MUTANTS[name], MUTANTS[name].task(SEED))


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("name", OF_REBOOTS)
def test_each_mistake_is_found(name):
    assert apart(found, name)
