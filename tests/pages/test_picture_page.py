"""The page that `coxless picture` writes."""

from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from coxless_model.cli.picture import picture
from coxless_model.pictures.page import page as html
from coxless_model.pictures.scene import MOST_RANKS, scene_of
from coxless_model.spec.environment import hardened
from tests.model.pictures.test_many_ranks import walk
from tests.pages.checked import LAPTOP, PHONE, check

TRACES = Path(__file__).parents[2] / "traces"

pytestmark = pytest.mark.slow


@pytest.mark.long
def test_the_picture_of_a_trace_can_be_read_on_a_phone_and_moved_with_the_keyboard(page: Any, tmp_path: Path) -> None:
    file = tmp_path / "picture.html"  # of four lanes: on a phone they do not fit side by side
    trace = TRACES / "clause" / "the_only_rank_that_knew_is_replaced.itf.json"
    result = CliRunner().invoke(picture, [str(trace), "-o", str(file)])
    assert result.exit_code == 0, result.output
    page.goto(file.as_uri())
    assert page.text_content("h1") == "The only rank that knew is replaced"
    check(page, file.as_uri())

    page.set_viewport_size(PHONE)
    page.keyboard.press("Tab")
    page.keyboard.press("ArrowRight")
    page.wait_for_function("() => document.querySelector('.picture').scrollLeft > 0")


@pytest.mark.long
@pytest.mark.parametrize("ranks", [8, MOST_RANKS])
def test_a_laptop_shows_all_lanes(page: Any, ranks: int) -> None:
    system = hardened(ranks, 1)
    page.set_viewport_size(LAPTOP)
    page.set_content(html(scene_of(system, walk(system, 5))))
    ends = page.locator("svg .name").evaluate_all("(all) => all.map((name) => name.getBoundingClientRect().right)")
    assert len(ends) == ranks + 1
    assert max(ends) <= page.evaluate("document.querySelector('.picture').getBoundingClientRect().right")
