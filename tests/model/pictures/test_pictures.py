"""Traces as pictures: what is drawn, that one can read it, and that it does not change by itself."""

import base64
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner, Result

from coxless_model.checker.liveness import check_liveness
from coxless_model.checker.search import explore
from coxless_model.cli.picture import picture
from coxless_model.pictures.mermaid import mermaid
from coxless_model.pictures.notebook import ShownResult, show, show_result
from coxless_model.pictures.page import page
from coxless_model.pictures.scene import NotDrawable, Scene, scene
from coxless_model.pictures.svg import LINE, svg, width
from coxless_model.runs import itf
from coxless_model.spec.environment import hardened
from coxless_model.spec.mutants import by_name
from coxless_model.spec.naive import naive as naive_protocol
from coxless_model.spec.two_phase_commit import TwoPhaseCommit

HERE = Path(__file__).parent
TRACES = HERE.parents[2] / "traces"
SVG = "{http://www.w3.org/2000/svg}"


def drawn(name: str) -> Scene:
    return scene(itf.read(TRACES / f"{name}.itf.json"))


def run_picture(*arguments: object) -> Result:
    return CliRunner().invoke(picture, tuple(map(str, arguments)), prog_name="picture", catch_exceptions=False)


class Text(NamedTuple):
    """A text in a picture, and the room that it takes."""

    words: str
    left: float
    right: float
    base: float

    def hides(self, other: Text) -> bool:
        beside = self.right <= other.left or other.right <= self.left
        return not beside and abs(self.base - other.base) < LINE - 3


def texts(picture: str) -> Iterator[Text]:
    for each in ElementTree.fromstring(picture).iter(f"{SVG}text"):
        x, across = float(each.attrib["x"]), width(each.text or "")
        left = x - across * {"start": 0, "middle": 0.5, "end": 1}[each.attrib["text-anchor"]]
        yield Text(each.text or "", left, left + across, float(each.attrib["y"]))


def near(picture: str) -> Iterator[tuple[Text, Text]]:
    """The pairs of texts at about the same height."""
    ordered = sorted(texts(picture), key=lambda text: text.base)
    for place, one in enumerate(ordered):
        for other in ordered[place + 1 :]:
            if other.base >= one.base + LINE:
                break
            yield one, other


def test_a_picture_does_not_change_by_itself() -> None:
    """To accept a change: coxless picture traces/two_winners.itf.json -o tests/model/pictures/two_winners.svg."""
    assert svg(drawn("two_winners"), heading=True) == (HERE / "two_winners.svg").read_text(encoding="utf-8")


@pytest.mark.long
@pytest.mark.slow
def test_every_trace_has_a_picture_that_can_be_read() -> None:
    files = sorted(TRACES.rglob("*.itf.json"))
    assert len(files) > 80
    for file in files:
        what = scene(itf.read(file))
        assert what.story, file
        assert what.remedy, f"{file}: coxless_model/pictures/remedies.py does not say why the library has it not"
        assert what.broken is not None, file
        assert what.cause is not None or not what.missing, file
        hidden = [f"{one.words!r} and {other.words!r}" for one, other in near(svg(what)) if one.hides(other)]
        assert not hidden, f"{file}: these overlap: {hidden}"


def test_the_step_that_breaks_the_property_is_marked_with_its_meaning() -> None:
    what = drawn("two_winners")
    assert what.broken is not None
    assert (what.broken.after, what.broken.property) == (12, "S1")
    assert what.broken.wrong == "iteration 1 has two winners"
    assert what.broken.meaning.startswith("At most one rank decides an iteration.")
    assert what.steps[11].news == ("thinks that it has won",)


def test_a_lost_reply_comes_back_only_half_of_its_way() -> None:
    steps = drawn("mutants/without_add_once").steps
    (lost,) = (step for step in steps if not step.returns)
    assert (lost.said, lost.reply, lost.arrives) == (
        "barrier(count after iteration 1, 2 ranks)",
        "the reply is lost",
        True,
    )


def test_the_store_dies_and_a_process_notices_it() -> None:
    steps = drawn("clause/the_only_rank_that_knew_crashes").steps
    death = next(number for number, step in enumerate(steps) if step.said == "dies, and comes back empty")
    assert steps[death].ends
    assert steps[death].begins
    assert "the connection breaks" in [step.reply for step in steps[death:]]


def test_a_second_process_of_a_rank_has_a_lane_of_its_own() -> None:
    what = drawn("clause/the_only_rank_that_knew_is_replaced")
    assert what.lanes == ("rank 0", "rank 1", "store", "rank 1 again")
    started = next(number for number, step in enumerate(what.steps) if step.said == "is started a second time")
    assert {what.lanes[step.lane] for step in what.steps[started:]} == {"rank 0", "rank 1 again"}


def test_a_restarted_process_takes_over_the_lane() -> None:
    what = drawn("mutants/without_incarnation")
    assert what.lanes == ("rank 0", "store", "rank 1")
    crash = next(number for number, step in enumerate(what.steps) if step.ends)
    assert what.steps[crash].lane in {step.lane for step in what.steps[crash + 1 :] if step.begins}


def test_a_run_without_end_says_where_it_goes_round() -> None:
    what = drawn("mutants/without_suspicion")
    assert what.loop == 17
    assert "again and again" in svg(what)
    diagram = mermaid(what).splitlines()
    assert diagram.index("    loop again and again") < diagram.index("    end") == len(diagram) - 1


def test_a_long_picture_names_its_lanes_again() -> None:
    what = drawn("clause/left_out_by_mistake_and_unaware")
    assert len(what.steps) == 62
    assert svg(what).count(">store</text>") == 3  # at the top, and before the steps 21 and 41


def test_a_mermaid_diagram_has_an_arrow_for_each_message() -> None:
    what = drawn("mutants/without_add_once")
    diagram = mermaid(what)
    messages = sum(step.sent for step in what.steps) + sum(step.answered for step in what.steps)
    assert len(re.findall(r"^    p\d(?:->>|-x|-->>|--x)p\d: ", diagram, re.MULTILINE)) == messages
    assert "p1--xp0: the reply is lost" in diagram or "p1--xp2: the reply is lost" in diagram


def test_a_notebook_shows_a_trace_as_its_picture() -> None:
    shown = show(TRACES / "two_winners.itf.json")
    assert shown._repr_svg_() == (HERE / "two_winners.svg").read_text(encoding="utf-8")


def words_in_pictures(shown: ShownResult) -> list[str]:
    """The words in each of its pictures."""
    found = re.findall('<img src="data:image/svg[+]xml;base64,([^"]+)"', shown._repr_html_())
    return [" ".join(text.words for text in texts(base64.b64decode(each).decode())) for each in found]


@pytest.mark.slow
def test_a_notebook_shows_the_result_of_a_search_with_the_shortest_way_to_each_broken_property() -> None:
    system = naive_protocol(2, 1)
    shown = show_result(system, explore(system, properties=["S1"]))
    assert "violated" in shown.verdict
    (picture,) = words_in_pictures(shown)
    assert "S1 is violated: iteration 1 has two winners." in picture
    sound = hardened(2, 1)
    fine = show_result(sound, explore(sound))
    assert "holds" in fine.verdict
    assert words_in_pictures(fine) == []


@pytest.mark.slow
def test_a_deadlock_is_drawn_with_the_goal_that_it_keeps_the_run_from() -> None:
    system = naive_protocol(2, 1, crashes=1)
    (picture,) = words_in_pictures(show_result(system, explore(system, properties=["deadlock"])))
    assert "L1 is violated: deadlock: " in picture


@pytest.mark.long
def test_a_notebook_shows_where_a_run_without_end_goes_round() -> None:
    mutant = by_name("suspicion")
    (picture,) = words_in_pictures(show_result(mutant.system, check_liveness(mutant.system, [mutant.killed_by])))
    assert "the same happens again and again" in picture


def test_a_result_about_another_protocol_has_no_picture() -> None:
    system = TwoPhaseCommit(2, "hasty")
    with pytest.raises(NotDrawable, match="have pictures, not those of two-phase-commit"):
        show_result(system, explore(system))


@pytest.mark.parametrize("ending", ["svg", "html", "mmd"])
def test_the_ending_of_the_file_says_which_picture(ending: str, tmp_path: Path) -> None:
    file = tmp_path / f"picture.{ending}"
    assert run_picture(TRACES / "two_winners.itf.json", "-o", file).exit_code == 0
    text = file.read_text(encoding="utf-8")
    assert text.startswith({"svg": "<svg", "html": "<!doctype html>", "mmd": "sequenceDiagram"}[ending])
    assert "http" not in text.replace('xmlns="http://www.w3.org/2000/svg"', "")


def test_the_page_shows_the_names_of_keys_as_code() -> None:
    assert "<p>Both ranks set <code>consensus</code>, one after the other" in page(drawn("two_winners"))


def test_what_cannot_be_drawn_is_refused_in_one_sentence(tmp_path: Path) -> None:
    good = TRACES / "two_winners.itf.json"
    wrong = run_picture(good, "-o", tmp_path / "picture.png")
    assert wrong.exit_code == 2
    assert "a picture ends in .svg, .html, .mmd, not in .png" in wrong.output
    broken = tmp_path / "broken.itf.json"
    broken.write_text("{", encoding="utf-8")
    refused = run_picture(broken, "-o", tmp_path / "picture.svg")
    assert (refused.exit_code, refused.output.count("\n")) == (2, 1)
    broken.write_text(good.read_text(encoding="utf-8").replace('"name": "set_consensus"', '"name": "wins"'))
    refused = run_picture(broken, "-o", tmp_path / "picture.svg")
    assert refused.exit_code == 2
    assert "this is no run of the model: state 7: wins of rank 0 is not enabled" in refused.output
    assert run_picture(good, "-o", tmp_path / "nowhere" / "picture.svg").exit_code == 2
