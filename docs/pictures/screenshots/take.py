"""Takes the screenshots of README.md: `python docs/pictures/screenshots/take.py`, which takes about a minute.

They show real runs, so each time they differ a little. It needs Chromium.
"""

import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from playwright.sync_api import Page, sync_playwright

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
COXLESS = Path(sys.executable).with_name("coxless")
SIZE = {"width": 1200, "height": 768}


def record(folder: Path) -> None:
    """Record a training run of four ranks, and kill one of them."""
    command = [sys.executable, "-m", "examples.digits", "--kill", "barrier@100:2:late", "--out", str(folder)]
    subprocess.run(command, cwd=ROOT, check=True)


def report(page: Page, folder: Path) -> None:
    """Open the page of a recorded run."""
    record(folder / "run")
    subprocess.run([COXLESS, "report", folder / "run" / "record", "-o", folder / "report.html"], check=True)
    page.goto((folder / "report.html").as_uri())
    page.wait_for_selector("main:not([hidden])")


def picture(page: Page, folder: Path) -> None:
    """Open the picture of a run that breaks the first design of the protocol, at its end."""
    trace = ROOT / "traces" / "two_winners.itf.json"
    subprocess.run([COXLESS, "picture", trace, "-o", folder / "trace.html"], check=True)
    page.goto((folder / "trace.html").as_uri())
    page.evaluate("scrollTo(0, document.body.scrollHeight)")


@contextmanager
def explorer() -> Iterator[str]:
    """The address of `coxless explore`."""
    with subprocess.Popen([COXLESS, "explore"], stdout=subprocess.PIPE, text=True) as serving:
        assert serving.stdout is not None
        yield serving.stdout.readline().removeprefix("Open ").strip()
        serving.send_signal(signal.SIGINT)


def tour(page: Page, address: str, steps: int) -> None:
    """Take the first steps of a guided tour."""
    page.goto(address)
    page.click("text=The naive protocol: six phases")
    for step in range(1, steps + 1):
        page.click("#next")
        page.wait_for_selector(f"#tour >> text=Step {step} of")
    page.wait_for_function("() => document.querySelector('#picture img').complete")


def main() -> None:
    with sync_playwright() as driver, TemporaryDirectory() as folder, explorer() as address:
        browser = driver.chromium.launch(executable_path=shutil.which("chromium"))
        page = browser.new_page(viewport=SIZE, color_scheme="light")
        report(page, Path(folder))
        page.screenshot(path=HERE / "report.png")
        tour(page, address, steps=8)
        page.screenshot(path=HERE / "explorer.png")
        picture(page, Path(folder))
        page.screenshot(path=HERE / "trace.png")


if __name__ == "__main__":
    main()
