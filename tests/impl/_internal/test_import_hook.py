"""An action runs once, when no watched module is half imported."""

import sys
from importlib import import_module
from types import ModuleType

import pytest

from coxless._internal.import_hook import ImportHook


@pytest.fixture
def ran(tmp_path, monkeypatch):
    """Watches `inner`, which `outer` imports. For each run of the action: whether `outer` was whole."""
    (tmp_path / "outer.py").write_text("import inner\nwhole = True")
    (tmp_path / "inner.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("wrapt.importer._post_import_hooks", {})
    ran = []
    ImportHook({"inner": lambda: ran.append(hasattr(import_module("outer"), "whole"))}, ["outer"]).install()
    yield ran
    for name in ("inner", "outer"):
        del sys.modules[name]


@pytest.mark.parametrize("first", ["inner", "outer"])
def test_an_action_runs_once_and_finds_the_other_module_whole(ran, first):
    assert ran == []
    import_module(first)
    assert ran == [True]


def test_a_module_that_was_put_there_without_an_import_holds_up_no_action(ran):
    sys.modules["outer"] = ModuleType("outer")
    import_module("inner")
    assert ran == [False]
