"""Compares what a job has learned with the same updates in plain torch."""

from tests.gpu.jobs import assert_same_bits

ROUNDING = 1e-3
"""As a part of how far a tensor has moved. One update more or less is several per cent."""


def assert_close_to_plain(state, states, position, tolerance=ROUNDING):
    """states: those of plain torch, before each update and after the last."""
    assert state.keys() == states[position].keys()
    for name, expected in states[position].items():
        error, moved = ((each.double() - expected.double()).norm() for each in (state[name], states[0][name]))
        assert error <= tolerance * moved, f"{name} at position {position}: {error / moved:.1e} of its change"


def assert_weights_of_plain_torch(job, ranks, tolerance=ROUNDING):
    assert (job.code, sorted(job.results)) == (0, list(range(ranks)))
    for each in job.results.values():
        assert_same_bits(each["state"], job.results[0]["state"])
    assert_close_to_plain(job.results[0]["state"], job.results[0]["plain"]["states"], -1, tolerance)
