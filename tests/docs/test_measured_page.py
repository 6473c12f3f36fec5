"""The page of measurements is generated."""

from pathlib import Path

import pytest
from bench.publish import PAGE, README, RESULTS, SECTIONS, headline, page, readme

ROOT = Path(__file__).resolve().parents[2]


def test_the_page_is_what_the_results_give(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    assert PAGE.read_text(encoding="utf-8") == page(), "to write the page again: python -m bench.publish"


def test_the_headline_of_the_readme_is_what_the_results_give(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    assert README.read_text(encoding="utf-8") == readme(), "to write it again: python -m bench.publish"


def test_a_run_without_a_peer_gives_no_headline() -> None:
    with pytest.raises(ValueError, match="missing"):
        headline({"verdict": "met", "missing": {}, "systems": {"coxless": {}, "torchrun": {}}})


def test_every_result_is_on_the_page() -> None:
    shown = {name for section in SECTIONS for name in section.names}
    assert {path.stem for path in (ROOT / RESULTS).iterdir()} == shown
