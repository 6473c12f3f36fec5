"""Pictures of many ranks and many steps: all lanes fit a screen, and every number can be read."""

import random
from xml.etree import ElementTree

import pytest

from coxless_model.checker.results import Trace
from coxless_model.checker.system import System, successors
from coxless_model.pictures.scene import MOST_RANKS, NotDrawable, Scene, Step, scene_of
from coxless_model.pictures.svg import size, svg, width
from coxless_model.spec.environment import hardened
from coxless_model.spec.naive import naive
from tests.model.pictures.test_pictures import SVG, near, texts


def walk(system: System, length: int) -> Trace:
    chance, states, actions = random.Random(1), [system.initial()], []
    for _ in range(length):
        action, state = chance.choice(list(successors(system, states[-1])))
        states.append(state)
        actions.append(action)
    return Trace(tuple(states), tuple(actions))


@pytest.mark.parametrize("ranks", [2, 6, 7, 8, MOST_RANKS])
def test_all_lanes_fit_a_laptop_and_no_text_hides_another(ranks: int) -> None:
    system = hardened(ranks, 9, second_processes=ranks - 1)
    what = scene_of(system, walk(system, 45))
    picture = svg(what)
    across = float(ElementTree.fromstring(picture).attrib["width"])
    assert size(what)[0] < 960
    assert picture.count(">store</text>") == (6 if len(what.lanes) > 7 else 3), "45 steps: the names stand there again"
    assert {f"rank {rank}" for rank in range(ranks)} <= {text.words for text in texts(picture)}
    assert [text.words for text in texts(picture) if not 0 <= text.left < text.right <= across] == []
    assert [(one.words, other.words) for one, other in near(picture) if one.hides(other)] == []


def test_every_number_of_a_step_lies_within_its_badge() -> None:
    what = Scene("", "", "", ("rank 0", "store"), 1, (Step(0, "read(x)", sent=True),) * 1000, None, None)
    parts = list(ElementTree.fromstring(svg(what)))
    badges = {part.text: parts[at - 1] for at, part in enumerate(parts) if part.get("class") == "number"}
    assert len(badges) == 1000
    for number, badge in badges.items():
        across = 2 * float(badge.get("r")) if badge.tag == f"{SVG}circle" else float(badge.get("width"))
        assert width(number, 10) + 5 <= across, number


@pytest.mark.parametrize("protocol", [naive, hardened])
def test_more_ranks_are_refused(protocol) -> None:
    system = protocol(MOST_RANKS + 1, 1)
    with pytest.raises(NotDrawable, match="a picture has room for 16 ranks, and this run has 17: 'coxless replay'"):
        scene_of(system, walk(system, 0))
