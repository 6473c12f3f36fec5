"""The proof's docstring quotes its invariant, and the manual links to what the proof assumes."""

from pathlib import Path

import pytest

from coxless_model import proof
from coxless_model.proof import CONJUNCTS

PAGE = Path(__file__).parents[3] / "docs" / "guarantees.md"


def test_the_page_links_to_what_is_assumed_and_what_is_not_proved() -> None:
    assert "(../model/coxless_model/proof/scope.py)" in PAGE.read_text(encoding="utf-8")


@pytest.mark.parametrize("name", ["attention_first", "record", "lists"])
def test_the_docstring_quotes_the_invariant(name: str) -> None:
    assert f"{CONJUNCTS[name].why} (`{name}`)" in " ".join(str(proof.__doc__).split())
