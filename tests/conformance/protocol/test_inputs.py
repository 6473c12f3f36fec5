"""The library reads valid and malformed texts as independent readers do: see inputs.py and readers.py."""

import re

import pytest

from coxless_traces.conformance.targets import Memory
from tests.conformance.protocol.inputs import differences_in_inputs
from tests.conformance.protocol.library_mutants import apply, mutant

pytestmark = pytest.mark.slow

BUGS = {
    r"the list '0\.1-a\.h,0\.9-b": (".values:parse_members", "sorted(set(ranks))", "sorted(ranks)"),
    "the size '64 MiB'": (".variables:size_variable", "1024", "1000"),
    "publishing 65536 characters": (".values:published_text", "0 < len(name) <= 200", "0 < len(name) < 200"),
}


def test_the_library_agrees_with_the_readers():
    assert list(differences_in_inputs(Memory())) == []


@pytest.mark.parametrize("named", BUGS)
def test_a_bug_is_reported_with_the_input_that_shows_it(named, monkeypatch):
    apply(mutant(named, BUGS[named]), monkeypatch)
    assert re.match(named, next(differences_in_inputs(Memory())).what)
