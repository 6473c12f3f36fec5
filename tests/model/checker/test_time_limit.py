"""Each phase of a search keeps the time limit. The clock is virtual: each check of a property takes a second."""

from functools import partial
from types import SimpleNamespace

import pytest

from coxless_model.checker import search
from coxless_model.checker.liveness import check_liveness
from coxless_model.checker.results import Limits, Verdict
from coxless_model.checker.simulation import simulate
from coxless_model.checker.system import Goal, Invariant
from coxless_model.spec.two_phase_commit import TwoPhaseCommit


@pytest.mark.parametrize(
    ("check", "seconds", "overrun"),
    [(search.explore, 500, 2 * search.SLICE), (partial(simulate, seed=1, walks=9), 2, 2), (check_liveness, 50, 1)],
    ids=["safety", "walks", "liveness"],
)
def test_a_search_with_costly_properties_ends_just_after_its_limit(check, seconds, overrun, monkeypatch):
    checked = []
    monkeypatch.setattr(search, "time", SimpleNamespace(monotonic=lambda: len(checked)))

    def costly(state):
        checked.append(state.ranks[0])

    class Slow(TwoPhaseCommit):
        invariants = (Invariant("slow", costly),)
        goals = (Goal("slow goal", costly, lambda _: True),)

    assert check(Slow(4), limits=Limits(seconds=seconds)).verdict is Verdict.UNDETERMINED
    assert seconds <= len(checked) <= seconds + overrun
