"""`coxless hypothesis` with a store also compares what no run of the model shows: bad inputs, and rare replies."""

import pytest

from coxless_model import CounterexampleError
from coxless_traces.conformance.protocol.explicit_examples import compare_inputs_and_replies
from coxless_traces.conformance.targets import Memory
from tests.conformance.protocol.library_mutants import apply, mutant

pytestmark = pytest.mark.slow

BUGS = {
    r"the list '0\.1-a\.h,0\.9-b": (".values:parse_members", "sorted(set(ranks))", "sorted(ranks)"),
    "the size '64 MiB'": (".variables:size_variable", "1024", "1000"),
    "publishing 65536 characters": (".values:published_text", "0 < len(name) <= 200", "0 < len(name) < 200"),
    "rank 1, at": (".joining:parse_register", "record.iteration <= state.record.iteration", "False"),
}


def test_the_library_agrees_with_the_references_and_leaves_the_store_empty():
    compare_inputs_and_replies(store := Memory())
    assert store.contents() == {}


@pytest.mark.parametrize("named", BUGS)
def test_a_bug_is_reported_with_the_input_or_the_step_that_shows_it(named, monkeypatch):
    apply(mutant(named, BUGS[named]), monkeypatch)
    with pytest.raises(CounterexampleError, match=rf"(?s)differs from its reference.*{named}.*- expected .*\+ found "):
        compare_inputs_and_replies(Memory())
