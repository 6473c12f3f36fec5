"""Readable phrases for the kinds of fault and the rare situations, keyed by their short names."""

from collections.abc import Mapping

from coxless_model.narration.values import singular

_NOUNS: Mapping[str, tuple[str, str]] = {
    "suspicions": ("wrong suspicion", "wrong suspicions"),
    "failed_votes": ("failed training step", "failed training steps"),
    "second_processes": ("second process of a rank", "second processes of a rank"),
    "leaves": ("rank that leaves", "ranks that leave"),
    "dead_marks": ("death that a supervisor reports", "deaths that a supervisor reports"),
    "spared_wakes": ("winner that wakes nobody", "winners that wake nobody"),
    "stale_reads": ("read of an old value", "reads of an old value"),
    "monotonic_stale_reads": ("read from a lagging replica", "reads from a lagging replica"),
    "link_faults": ("cut link", "cut links"),
    "wrong_blames": ("rank wrongly blamed for a cut link", "ranks wrongly blamed for a cut link"),
    "skews": ("clock skew", "clock skews"),
}
HAPPENS: Mapping[str, str] = {
    "crashes": "{} crashes",
    "restarts": "{} restarts",
    "suspicions": "{} takes a live rank for dead",
    "skews": "{} takes a live rank for dead",
    "clock_skews": "{} takes a live rank for dead",
    "failed_votes": "the training step of {} fails",
    "lost_replies": "the connection of {} breaks",
    "store_losses": "the store loses its data",
    "second_processes": "{} is started a second time",
    "leaves": "{} leaves",
    "dead_marks": "{} is reported dead",
    "join_timeouts": "the join timeout of {} passes",
    "spared_wakes": "{} wakes nobody",
    "stale_reads": "{} reads an old value",
    "monotonic_stale_reads": "{} reads an old value",
    "hangs": "{} hangs",
    "link_faults": "a link of {} is cut",
    "wrong_blames": "{} is wrongly blamed for a cut link",
}
"""Each fault of the store protocols as a clause about a rank."""
_SITUATIONS: Mapping[str, str] = {
    "a lost race": "a rank that loses the race to decide",
    "a fast close": "a decision on the fast path",
    "a failed vote": "an update that does not count",
    "an attention close": "a decision that has to read the signatures",
    "a slow close": "a decision without all ranks",
    "a fenced zombie": "a rank that learns that it was taken for dead",
    "a superseded process": "a process that gives way to a newer one",
    "a recovered proposal": "a winner whose reply was lost",
    "a spared wake": "a winner that wakes nobody",
    "an answer from behind": "an answer of a lagging replica",
    "a founding without everyone": "a start without all ranks",
}


def noun(kind: str, number: int = 2) -> str:
    """Return the noun for a kind of fault or a bound, singular if `number` is 1: `crash` or `crashes`."""
    one, many = _NOUNS.get(kind) or (singular(kind).replace("_", " "), kind.replace("_", " "))
    return one if number == 1 else many


def counted(number: int, kind: str) -> str:
    """Return the number with its noun, such as `1 crash` or `2 lost replies`."""
    return f"{number} {noun(kind, number)}"


def situation(name: str) -> str:
    return _SITUATIONS.get(name, name)
