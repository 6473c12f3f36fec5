"""`help` and `inspect.signature` evaluate annotations, so those must not need what only type checkers import."""

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def unresolved(source):
    tree = ast.parse(source)
    guarded = [each for each in tree.body if isinstance(each, ast.If) and ast.unparse(each.test) == "TYPE_CHECKING"]
    imported = {each.asname or each.name for block in guarded for each in ast.walk(block) if type(each) is ast.alias}
    annotations = [getattr(node, field, None) for node in ast.walk(tree) for field in ("annotation", "returns")]
    used = {each.id for one in filter(None, annotations) for each in ast.walk(one) if type(each) is ast.Name}
    return set() if "from __future__ import annotations" in source else imported & used


def test_a_name_that_only_type_checkers_import_is_found():
    assert unresolved("if TYPE_CHECKING:\n    from torch import Tensor\ndef f() -> list[Tensor]: ...") == {"Tensor"}


@pytest.mark.slow
def test_a_module_that_annotates_with_such_a_name_postpones_its_annotations():
    files = [each for part in ("impl", "model", "traces") for each in (ROOT / part).rglob("*.py")]
    sources = {each: text for each in files if "TYPE_CHECKING" in (text := each.read_text(encoding="utf-8"))}
    assert [each for each, text in sources.items() if unresolved(text)] == []
