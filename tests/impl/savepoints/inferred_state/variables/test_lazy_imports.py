"""A `lazy import` that a loop resolves. The baseline cannot know what its module held before."""

import sys

import pytest

from tests.impl.savepoints.inferred_state.variables.replay import Entry

HELPER = "RATE = 0.5\nSEEN = []\ndef count(): SEEN.append(1)\n"
FORMS = {
    "top level": "{imports}\nfor step in entry.range(3): {body}",
    "function": "{imports}\ndef main():\n    for step in entry.range(3): {body}\nmain()",
}


@pytest.fixture(params=FORMS.values(), ids=FORMS)
def warnings_of(request, tmp_path, monkeypatch):
    (tmp_path / "helper.py").write_text(HELPER)
    monkeypatch.syspath_prepend(tmp_path)

    def run(imports, body):
        entry, source = Entry(), request.param.format(imports=imports, body=body)
        exec(compile(source, tmp_path / "train.py", "exec"), {"__name__": "__main__", "entry": entry})
        return entry.warnings

    yield run
    sys.modules.pop("helper", None)


@pytest.mark.parametrize(
    ("imports", "body", "name"),
    [
        ("lazy import helper", "helper.SEEN.append(step)", "helper"),
        ("lazy from helper import SEEN", "SEEN.append(step)", "SEEN"),
        ("lazy from helper import count", "count()", "count"),
    ],
)
def test_state_behind_a_lazy_import_is_named_with_the_way_out(warnings_of, imports, body, name):
    (warning,) = warnings_of(imports, body)
    assert f"`__main__.{name}` (a lazy import that the loop has resolved: use it before the loop" in warning


@pytest.mark.parametrize(
    ("imports", "body"),
    [
        ("lazy import json", "json.dumps(step)"),
        ("lazy from math import sqrt", "sqrt(step)"),
        ("lazy from helper import RATE", "RATE * step"),
        ("lazy from helper import SEEN; SEEN.clear()", "SEEN.append(step)"),
        ("lazy import missing", "step > 9 and missing.call()"),
    ],
)
def test_no_warning_for_what_has_no_state_was_used_before_or_is_never_imported(warnings_of, imports, body):
    assert warnings_of(imports, body) == []
