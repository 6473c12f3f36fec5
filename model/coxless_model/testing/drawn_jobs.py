"""A Hypothesis strategy for the job itself: its size, its `min_ranks`, its length, and the faults that it may have."""

from hypothesis import strategies as st

from coxless_model.registry.protocols import EVERY_FAULT
from coxless_model.spec.environment import Hardened, hardened

MOST_RANKS, MOST_ITERATIONS, MOST_OF_A_KIND = 5, 5, 3
_RANKS = st.sampled_from((3, 2, 3, 2, 4, 1, MOST_RANKS))
_ITERATIONS = st.sampled_from((MOST_ITERATIONS, 1, 2, 3, 4))
_KINDS = st.lists(st.sampled_from(sorted(EVERY_FAULT.keys() - {"restarts", "join_timeouts"})), max_size=4)


@st.composite
def jobs(draw: st.DrawFn) -> Hardened:
    """Draw a model of the library's protocol.

    It allows each fault once, or a few kinds several times (swarm testing). With few kinds, a fault often strikes while
    the job still recovers from the last one.
    """
    ranks = draw(_RANKS)
    min_ranks, iterations = draw(st.integers(1, ranks)), draw(_ITERATIONS)
    faults = {kind: draw(st.integers(1, MOST_OF_A_KIND)) for kind in draw(_KINDS)} or dict(EVERY_FAULT)
    if "dead_marks" in faults:
        faults.setdefault("crashes", faults["dead_marks"])
    faults["restarts"] = faults.get("crashes", 0)
    if not draw(st.booleans()):
        faults["join_timeouts"] = ranks
    return hardened(ranks, iterations, min_ranks, missing=(), **faults)
