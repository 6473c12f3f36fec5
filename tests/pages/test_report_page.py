"""The page of `coxless report` in a real Chromium."""

from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from coxless_traces.cli.report_command import report
from coxless_traces.report.notebook import show
from coxless_traces.report.run import read_run
from tests.pages.checked import LAPTOP, check
from tests.traces.report.long_run import long_run
from tests.traces.report.small_run import small_run, write
from tests.traces.report.test_savepoints import record

pytestmark = pytest.mark.slow

SCRIPT = "</script><script>document.title = 'stolen'</script><img src=x onerror=\"document.title='stolen'\">"


@pytest.fixture
def address(tmp_path: Path) -> str:
    """A page about a recording whose names and lines want to be a part of the page."""
    folder = tmp_path / SCRIPT.replace("/", "%2f")
    small_run(folder, step=SCRIPT)
    result = CliRunner().invoke(report, [str(folder), "-o", str(tmp_path / "report.html")])
    assert result.exit_code == 0, result.output
    return (tmp_path / "report.html").as_uri()


@pytest.mark.long
def test_the_page_shows_who_was_slow_and_each_operation(page: Any, address: str) -> None:
    page.goto(address)
    page.wait_for_selector("main:not([hidden])")
    assert "Rank 1 was slow: the others waited for it 29 ms" in page.text_content("#reason")
    assert "%2fscript" in page.text_content("#title")
    check(page, address)

    whole = page.text_content("#range")
    page.click("text=Next mark")
    page.wait_for_selector("#found >> text=Rank 1 ended by SIGKILL.")
    page.click("[aria-label='Zoom in']")
    assert page.text_content("#range") != whole
    page.click("text=Whole run")
    assert page.text_content("#range") == whole

    page.fill("#search", "2")  # an iteration
    page.keyboard.press("Enter")
    page.wait_for_selector("text=The others waited 37.0 ms for rank 1, which was not there.")
    page.fill("#search", "stolen")  # a text in the lines
    page.keyboard.press("Enter")
    page.click("#found button")
    page.wait_for_selector("#details pre >> text=stolen")

    check(page, address)

    page.focus("#lanes")  # the keyboard alone will do
    for key in "0", "n", "+", "ArrowRight", "ArrowDown", ".", ",", "-", "p":
        page.keyboard.press(key)
    page.click("text=Rank 1 ended by SIGKILL.")
    page.click("#verdict button")
    page.wait_for_selector("#details pre")

    assert page.title().endswith("a recorded run")
    check(page, address)


@pytest.mark.long
def test_a_notebook_shows_the_same_page(page: Any, tmp_path: Path) -> None:
    small_run(tmp_path / "run")
    page.set_content(f"<title>A notebook</title><main>{show(tmp_path / 'run')._repr_html_()}</main>")
    frame = page.frame_locator("iframe")
    frame.locator("text=Next mark").click()
    frame.locator("#found >> text=Rank 1 ended by SIGKILL.").wait_for()
    assert page.logged == []


@pytest.mark.long
def test_the_page_of_a_long_recording_shows_at_first_only_what_fits_on_it(page: Any, tmp_path: Path) -> None:
    """So the time until it can be used hardly grows with the recording."""
    long_run(tmp_path / "run", 1500)
    file = tmp_path / "report.html"
    assert CliRunner().invoke(report, [str(tmp_path / "run"), "--quick", "-o", str(file)]).exit_code == 0
    page.goto(file.as_uri())
    page.wait_for_selector("main:not([hidden])")
    assert page.evaluate("unpacked.size") == 0, "the lines of the recording are unpacked when somebody asks for one"
    recorded = read_run(tmp_path / "run")
    turn = recorded.turns[3][-1]
    place, began, _, length = page.evaluate("lanes[3].turns.at(-1)")
    assert (place, began) == (turn.iteration.number - 1, (turn.began - recorded.began) // 1000)
    assert length == (turn.done - turn.began) // 1000
    number, line = next((number, line) for number, line in reversed(recorded.files[3].lines) if "e" in line)
    last = page.evaluate("[run.files[3].lines.at(-1), run.files[3].begins.at(-1)]")
    assert last == [number, (line["b"] - recorded.began) // 1000]

    marks = page.locator("#marks tbody tr")
    assert marks.count() == 100
    page.focus("#marks >> text=49 more")
    page.keyboard.press("Enter")
    assert marks.count() == 149
    assert page.evaluate("document.activeElement.id") == "marks", "the keyboard stays where it was"
    assert page.locator("text=49 more").count() == 1, "that of the recoveries"
    assert page.logged == []


@pytest.mark.long
def test_the_lanes_of_128_ranks_fit_a_screen_and_what_all_do_is_said_once(page: Any, tmp_path: Path) -> None:
    long_run(tmp_path / "run", 12, ranks=128)
    for path in (tmp_path / "run").iterdir():
        write(path, {"t": "left", "b": 200})
    file = tmp_path / "report.html"
    assert CliRunner().invoke(report, [str(tmp_path / "run"), "--quick", "-o", str(file)]).exit_code == 0
    page.set_viewport_size(LAPTOP)
    page.goto(file.as_uri())
    page.wait_for_function("() => canvas.style.height")
    assert page.evaluate("canvas.getBoundingClientRect().top + below()") < LAPTOP["height"]
    assert page.locator("#marks tbody tr").all_text_contents()[1:] == [
        "0:00.2Rank 0 left the crew. The same for ranks 1-127."
    ]
    page.click("#lanes", position={"x": 400, "y": page.evaluate("TOP + 77.5 * (LANE + GAP)")})
    page.wait_for_selector("#details >> text=the crew is ranks 0-127.")
    assert page.text_content("#details tbody td") == "77"
    assert page.logged == []


@pytest.mark.long
def test_the_page_of_a_job_with_savepoints_shows_each_fault(page: Any, tmp_path: Path) -> None:
    result = CliRunner().invoke(report, [str(record(tmp_path / "job")), "-o", str(tmp_path / "report.html")])
    assert result.exit_code == 0, result.output
    page.goto(address := (tmp_path / "report.html").as_uri())
    assert (page.locator("#faults tbody tr").count(), page.title()) == (3, "job: a recorded run")
    check(page, address)
