"""A picture says why its run fails, who holds what, and which links are cut."""

import pytest

from coxless_model import JobScenario
from coxless_model.cli.trace_files import opened_trace
from coxless_model.pictures.mermaid import mermaid
from coxless_model.pictures.scene import scene
from coxless_model.pictures.svg import svg
from coxless_model.spec.naive import FLAWS, NAMES
from tests.model.pictures.test_pictures import TRACES, near, texts


def scene_named(name):
    return scene(opened_trace(name).file)


def test_the_vote_without_a_mirror_is_marked_long_before_the_loss():
    run = scene_named("mirrors:mirror_first")
    assert run.steps[run.cause.step - 1].said == "votes for savepoint 1" and run.cause.step < run.broken.after
    assert run.steps[-1].holds == (("gone",), ("no checkpoint",), ("savepoint 1: part 1 (open)",))
    assert run.broken.wrong == "a part of savepoint 1 is on no member"
    for drawn in (" ".join(each.words for each in texts(svg(run))), mermaid(run)):
        assert "lacks the guard mirror_first" in drawn and run.cause.what in drawn and "gone" in drawn


def test_a_mutant_that_only_fails_to_act_shows_the_missing_step():
    cause = scene_named("mirrors:setup_deadline").cause
    assert "a step is missing" in cause.what and "gives its set-up up at the deadline" in cause.instead


def test_a_mutant_of_the_protocol_shows_the_sound_operation():
    run = scene_named("compare_set")
    assert run.steps[run.cause.step - 1].said.startswith("set(register") and "compare_set(" in run.cause.instead


def test_a_changed_intention_is_marked_where_it_shows():
    run = scene_named("founding")
    assert run.steps[run.cause.step - 1].said == "set(members since iteration 1, rank 0 without the model)"
    assert "wait(signal at the start)" in run.cause.instead


def test_a_partition_is_drawn_and_a_quorum_has_its_reason():
    run = scene_named("failover:break_ties")
    assert run.cuts_after(2) == ((0, 2),) and 'class="cut"' in svg(run) and "p0--xp2: the link is cut" in mermaid(run)
    assert "quorum: 1 of 2 voters, with the tie broken in its favour" in run.steps[run.cause.step - 1].news


def test_a_sound_run_of_many_machines_has_no_mark_and_can_be_read(tmp_path):
    run = scene_named(str(JobScenario(7).cut(3).save(tmp_path / "job.json")))
    assert (run.missing, run.cause, run.steps[-1].cuts) == ("", None, ((3, run.store),))
    assert not [(one, other) for one, other in near(svg(run)) if one.hides(other)]


@pytest.mark.parametrize("name", [each.name for each in FLAWS])
def test_each_flaw_of_the_naive_protocol_has_its_faults_its_mark_and_its_section(name):
    trace = opened_trace(name)
    assert not any(trace.run.states[-1].shared.budgets)
    assert scene(trace.file).cause is not None
    page = (TRACES.parent / "docs/naive-protocol.md").read_text(encoding="utf-8")
    assert f"coxless replay {name}\n" in page and f"naive/{name}.svg" in page


def test_the_page_of_the_naive_protocol_names_each_step():
    page = (TRACES.parent / "docs/naive-protocol.md").read_text(encoding="utf-8")
    phases = page.partition("## The six phases")[2].partition("\n## ")[0]
    assert [name for name in NAMES if f"`{name}`" not in phases] == []


def test_a_users_text_stays_text_in_mermaid():
    run, text = scene_named("two_winners"), "<b>a</b> &amp;\nend %%{init}%% $$x$$"
    diagram = mermaid(run._replace(title=text, broken=run.broken._replace(wrong=text)))
    assert len(diagram.splitlines()) == len(mermaid(run).splitlines())
    assert diagram.count("#60;b#62;a#60;/b#62; #38;amp#59; end #37;#37;") == 2 and "$" not in diagram
