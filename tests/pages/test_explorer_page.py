"""The pages of `coxless explore` in a real Chromium."""

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coxless_model.explorer.exploration import Exploration
from coxless_model.explorer.server import Explorer, server
from coxless_model.explorer.tree import Tree
from coxless_model.runs import itf
from coxless_model.spec.environment import hardened
from coxless_model.spec.naive import naive
from coxless_traces.explorer.real_store import RealStore
from tests.model.pictures.test_many_ranks import walk
from tests.pages.checked import LAPTOP, check

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def real_store() -> Iterator[RealStore]:
    store = RealStore()
    yield store
    store.close()


@pytest.fixture
def explorer(real_store: RealStore) -> Explorer:
    return Explorer(Exploration(Tree(naive(2, 1))), real_store)


@pytest.fixture
def own(explorer: Explorer) -> Iterator[str]:
    """How the addresses of the page begin."""
    with server(explorer) as serving:
        thread = threading.Thread(target=serving.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{serving.server_port}/"
        serving.shutdown()
        thread.join()


@pytest.mark.long
def test_a_run_is_taken_undone_found_and_saved(page: Any, own: str, explorer: Explorer, tmp_path: Path) -> None:
    page.goto(f"{own}explore?token={explorer.token}")
    page.click("text=send heartbeat")
    page.wait_for_selector("text=All steps as a list (1)")
    page.click("#undo")
    page.wait_for_selector("text=Other runs, loaded or tried")
    page.click("text=Next step of this run")
    page.wait_for_selector("text=All steps as a list (1)")
    check(page, own)

    page.select_option("#target", "S1")
    page.click("#reach")
    page.wait_for_selector("#broken >> text=iteration 1 has two winners")
    page.wait_for_function("() => document.querySelector('#picture img').naturalHeight > 400")
    check(page, own)

    with page.expect_download() as download:
        page.click("text=Save as a trace")
    download.value.save_as(tmp_path / "explored.itf.json")
    saved = itf.read(tmp_path / "explored.itf.json")
    assert (saved.broken, itf.deviation(saved.system, saved)) == ("S1", None)


@pytest.mark.long
def test_each_step_is_taken_on_a_real_store_too(page: Any, own: str, explorer: Explorer) -> None:
    page.goto(f"{own}explore?token={explorer.token}")
    page.check("text=Take each step on a real TCPStore")
    page.wait_for_selector("#sides >> text=The model and a TCPStore at 127.0.0.1")
    page.click("text=send heartbeat")
    page.wait_for_selector("#sides >> text=Both sides are the same.")
    assert page.locator("#sides td").all_text_contents() == ["set(heartbeat_0, beat)"] * 2 + ["beat"] * 4
    assert "heartbeat_1" in page.text_content("#sides")  # all ranks are running from the start
    check(page, own)


@pytest.mark.long
def test_a_tour_is_taken_left_and_taken_up_again_with_the_keyboard_alone(
    page: Any, own: str, explorer: Explorer
) -> None:
    page.goto(f"{own}?token={explorer.token}")
    check(page, own)
    page.keyboard.press("Tab")
    assert page.evaluate("document.activeElement.textContent") == "The naive protocol: six phases"
    page.keyboard.press("Enter")
    page.wait_for_selector("#tour >> text=21 steps")
    page.keyboard.press("n")
    page.wait_for_selector("#tour >> text=Step 1 of 21")
    page.keyboard.press("u")
    page.wait_for_selector("#tour >> text=21 steps")
    check(page, own)

    page.focus("#next")
    page.keyboard.press("Enter")
    page.wait_for_selector("#tour >> text=Step 1 of 21")
    page.focus(".action:not(.ahead)")
    page.keyboard.press("Enter")
    page.wait_for_selector("text=You have left the tour.")
    page.focus("text=Return to the tour")
    page.keyboard.press("Enter")
    page.wait_for_selector("#tour >> text=Step 1 of 21")


@pytest.mark.long
def test_a_page_without_the_token_shows_nothing(page: Any, own: str) -> None:
    page.goto(own)
    assert page.text_content("body") == "Open the address that `coxless explore` has printed."


@pytest.mark.long
def test_a_long_run_of_8_ranks_shows_all_lanes_its_last_step_and_whole_numbers(
    page: Any, real_store: RealStore
) -> None:
    system = hardened(8, 9)
    explorer = Explorer(Exploration(Tree(system, walk(system, 105)), 105), real_store)
    with server(explorer) as serving:
        thread = threading.Thread(target=serving.serve_forever)
        thread.start()
        try:
            page.set_viewport_size(LAPTOP)
            page.goto(f"http://127.0.0.1:{serving.server_port}/explore?token={explorer.token}")
            page.wait_for_selector("main.wide")
            page.click("text=All steps as a list (105)")
            assert page.evaluate("picture.scrollWidth - picture.clientWidth") == 0
            assert page.evaluate("picture.scrollHeight - picture.scrollTop - picture.clientHeight") < 2
            number = page.evaluate(
                "() => { const pen = new OffscreenCanvas(1, 1).getContext('2d'); "
                "pen.font = getComputedStyle(steps).font; return pen.measureText('105. ').width; }"
            )
            assert number < page.evaluate("parseFloat(getComputedStyle(steps).paddingLeft)")
        finally:
            serving.shutdown()
            thread.join()
