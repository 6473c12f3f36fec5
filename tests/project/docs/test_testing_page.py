"""The list of real faults in tests/impl/runtime/failures/__init__.py names, for each fault, a test that there is."""

import ast
import re
from pathlib import Path

import pytest

from tests.impl.runtime import failures

pytestmark = pytest.mark.slow

HERE = Path(__file__).parents[2]
NAME = re.compile(r"^ +([a-z0-9_/]+\.py)\n +([a-z0-9_]+)$", re.MULTILINE)


def functions_of(file: Path) -> set[str]:
    return {node.name for node in ast.parse(file.read_text(encoding="utf-8")).body if isinstance(node, ast.FunctionDef)}


def test_each_fault_names_a_test_that_there_is() -> None:
    rows = str(failures.__doc__).split("\n- ")[1:]
    assert len(rows) > 15
    for row in rows:
        named = NAME.findall(row)
        assert named, row
        for file, test in named:
            assert test in functions_of(HERE / file), f"{file}::{test}"
