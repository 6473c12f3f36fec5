"""One Chromium for all pages: to start it takes longer than most of the tests.

Without Chromium or its driver, these tests are skipped with the reason.
"""

import os
import shutil
from collections.abc import Iterator
from typing import Any

import pytest

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")


@pytest.fixture(scope="package")  # and not longer: its driver has an event loop that other tests would meet
def browser() -> Iterator[Any]:
    driver = pytest.importorskip("playwright.sync_api", reason="playwright is not installed")
    if CHROMIUM is None:
        pytest.skip("Chromium is not installed: apt-get install chromium")
    with driver.sync_playwright() as playwright:
        sandbox = os.geteuid() != 0  # Chromium refuses to have one as root
        yield playwright.chromium.launch(executable_path=CHROMIUM, chromium_sandbox=sandbox)


@pytest.fixture
def page(browser: Any) -> Iterator[Any]:
    """An empty page. What it logs, and the addresses that it asks for, are in `page.logged` and `page.asked`."""
    opened = browser.new_page()
    opened.set_default_timeout(120_000)
    opened.logged, opened.asked = [], []
    opened.on("console", lambda message: opened.logged.append(message.text))
    opened.on("pageerror", lambda error: opened.logged.append(str(error)))
    opened.on("request", lambda request: opened.asked.append(request.url))
    yield opened
    opened.close()
