"""Tells the user of a healthy job that a resume would spend long on reading a stream again. It does no I/O."""

from typing import NamedTuple

LONG = 10.0
"""Seconds."""


class Rereading(NamedTuple):
    """What a resume would read again."""

    seconds: float
    """That loading the pass has taken."""
    elapsed: float
    """Seconds of training meanwhile."""
    reason: str
    """Why it would read all of it, as a clause; "" if it would not."""
    has_place: bool
    """Whether it could go on at a place that is not exact."""
    in_shards: float = 0.0
    """Seconds that the open shards have taken."""


def notice(cost: Rereading) -> str | None:
    """Return the warning, if one is due."""
    if cost.reason and cost.seconds >= LONG:
        loss = "goes on near its place, and some samples may differ"
        return (
            f"A resume reads the stream's whole pass again, since {cost.reason}. That takes about {cost.seconds:.0f} s "
            f"by now, and {min(60 * cost.seconds / cost.elapsed, 60):.2g} min more for each hour of training. To skip "
            "it, set dataset.coxless_replay = False; then the stream "
            f"{loss if cost.has_place else 'begins anew after a fault, and repeats its samples'}."
        )
    if not cost.reason and cost.in_shards >= LONG:
        return (
            f"A resume reads the stream's open shards from their start. That takes about {cost.in_shards:.0f} s by "
            "now, and grows until they end. To shorten it, divide the data into more shards, as by dataset.reshard()."
        )
    return None
