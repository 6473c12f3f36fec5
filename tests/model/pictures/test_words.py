"""A stranger can read a run: quiet iterations are folded, a title says what happens, and no notation is left."""

import re
from xml.etree import ElementTree

import pytest

from coxless_model import CounterexampleError, Model, Scenario
from coxless_model.checker.system import violations
from coxless_model.narration.faults import HAPPENS
from coxless_model.pictures.mermaid import mermaid
from coxless_model.pictures.scene import scene
from coxless_model.pictures.svg import svg
from coxless_model.registry.entry import Bounds
from coxless_model.registry.listing import listing
from coxless_model.registry.lookup import MODELS, entry_of, taken_by
from coxless_model.registry.titles import property_name
from coxless_model.runs import itf
from coxless_model.runs.configuration import BUDGETS
from coxless_model.runs.opening import named_traces, open_trace
from coxless_model.runs.random_faults import fault_scenarios
from tests.model.pictures.test_pictures import texts

pytestmark = pytest.mark.slow
NOTATION = re.compile(r"PROBE|genesis|\d\*|\d\.\d|\d by \d|come about|votes [ofj]\b|drawn|\[\]|\w\(\(|None")


def test_the_quiet_iterations_before_and_between_two_faults_are_one_line_each(tmp_path):
    scenario = Scenario(2).advance(to=12).crash(1).restart(1).advance(to=24).fail_step(0).advance()
    what = scene(itf.read(scenario.save(tmp_path / "a.itf.json")))
    assert what.title.startswith("Rank 1 crashes and restarts in iteration 12; the training step of rank 0 fails in")
    assert [each.words.rpartition("gets to ")[2] for each in what.folds] == ["iteration 12.", "iteration 24."]
    picture = svg(what, heading=True)
    assert next(each.base for each in texts(picture) if each.words == "crashes") < 500
    assert float(ElementTree.fromstring(picture).attrib["height"]) < 5000
    shown = {int(each) for each in re.findall(r"(\d+)\. ", mermaid(what))}
    hidden = {number for first, last, _ in what.folds for number in range(first, last + 1)}
    assert sorted([*shown, *hidden]) == list(range(1, len(scenario.states)))
    faults = [at for at, each in enumerate(scenario.states) if at and each.faults != scenario.states[at - 1].faults]
    assert len(faults) == 3 and shown.issuperset(faults)


@pytest.mark.parametrize("name", ["stale_ready", "winner_dies_after_winning", "wake_by_the_wrong_round"])
def test_the_race_before_a_violation_is_not_folded(name):
    assert scene(open_trace(name).file).folds == ()


def test_a_random_run_has_a_sentence_as_its_title():
    ((_, file),) = fault_scenarios(["crash"], ranks=3, iterations=3, length=60, seed=0, count=1)
    assert scene(file).title == "Rank 1 crashes in iteration 2; the job gets to iteration 3"
    assert {*BUDGETS["hardened"], *BUDGETS["naive"]} == HAPPENS.keys()


def test_a_variant_that_changes_only_a_reply_is_blamed_at_that_step(tmp_path):
    variants = {"take_incarnation": lambda step: step.replace(reply=lambda _: 1)}
    with pytest.raises(CounterexampleError) as raised:
        Model(crashes=1, restarts=1, variants=variants).search(output=tmp_path)
    (marked,) = (line for line in str(raised.value).splitlines() if "←" in line)
    assert marked == "   4  rank 0: add(process counter of rank 0, 1) → 2  ← changed by the variant"
    assert "the variant of take_incarnation changes. The rank acts as if the reply were 1." in str(raised.value)


@pytest.mark.parametrize("model", [each.name for each in taken_by("hypothesis")])
def test_each_property_has_a_name(model):
    system = MODELS[model].system_for("hypothesis", "", Bounds())
    assert [each.id for each in (*system.invariants, *system.goals) if not property_name(system, each.id)] == []


@pytest.mark.parametrize(
    ("trace", "name"), [("without_joiner_attention", "admission"), ("without_restore_list", "rejoin")]
)
def test_the_two_parts_of_one_number_have_two_names(trace, name):
    _, _, system, run = open_trace(trace)
    assert ("L2" in dict(violations(system, run.states[-1]))) == (name == "admission")
    assert property_name(system, "L2", run.states[-1]) == name


@pytest.mark.long_after_first
@pytest.mark.parametrize("which", ["ask_counter|founder|patience|votes", "."])
def test_no_named_trace_is_told_in_the_notation_of_the_model(which):
    for name in filter(re.compile(which).search, named_traces()):
        _, file, system, run = open_trace(name)
        lines = (entry_of(system).sentence(file.wrong), *listing(system, run, loop=file.loop))
        assert [each for each in lines if NOTATION.search(each)] == [], name
