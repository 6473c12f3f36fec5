"""The properties that one stale read can break, each with the faults that are needed besides, and an explanation.

These reads are stale in the stronger sense: the answer may be any that the store had at an earlier time
(stale_reads.py). No violation was found with reads that are never older than the last reply to the reader; those are
rows of `coxless verify`. The store contract in `coxless.stores.kinds` therefore asks for such reads.

The shortest counterexamples are in traces/stale. `coxless replay` shows their damage on a real TCPStore.

- S6 one incarnation of a rank: `a_counter_from_before_another_process.itf.json` (10 steps)
- S7 a holder holds the state: `signatures_from_before_a_lost_state.itf.json` (20 steps)
- S8 an update counts exactly if all voted ok: `signatures_from_before_a_failed_vote.itf.json` (20 steps)
- L2 who comes back takes part: `signatures_from_before_a_joiner.itf.json` (25 steps)
- L3 no key stays behind: `a_register_from_before_the_founding.itf.json` (11 steps)

A stale read can also hide a member list, which ends the rank with CorruptStoreError. Small searches
(`coxless check --stale-reads 1`) find no violation of S1 to S5 or L1.
"""

from collections.abc import Mapping
from typing import NamedTuple

from coxless_model.spec.environment import Hardened, hardened


class Broken(NamedTuple):
    """A promise, and how a stale read breaks it."""

    name: str
    """Of the trace file: what happens."""
    breaks: str
    """The promise."""
    story: str
    suffers: str
    """What this means for a training job."""
    ranks: int
    iterations: int
    faults: Mapping[str, int]
    """Besides the stale read."""

    @property
    def budgets(self) -> dict[str, int]:
        return {"stale_reads": 1, **self.faults}

    @property
    def system(self) -> Hardened:
        return hardened(self.ranks, self.iterations, lag=0, missing=(), **self.budgets)

    @property
    def prose(self) -> str:
        return f"The store answers one read with what it held before. {self.story} {self.suffers}"


UNSEEN = (
    "A rank whose step failed signs so and raises attention, so that whoever closes looks at the "
    "signatures first; and the store"
)
BROKEN: tuple[Broken, ...] = (
    Broken(
        "a_counter_from_before_another_process",
        "S6",
        "A second process of a rank has taken the next number and signed. The first one sees it, asks "
        "the counter, and is told that there is none, as "
        "before both of them started. So it takes the counter for lost with the store, and a number "
        "above that of its successor.",
        "The old process throws out the new one that was started in its place, and there are two "
        "processes that hold themselves for the rank.",
        2,
        2,
        {"second_processes": 1},
    ),
    Broken(
        "signatures_from_before_a_lost_state",
        "S7",
        f"{UNSEEN} says that nobody has signed. Closing with a full barrier it takes everybody for a "
        "holder of the model state, the rank "
        "without it included.",
        "A rank with a fresh model averages its gradients with the others, or is asked to send them its state.",
        2,
        2,
        {"failed_votes": 1},
    ),
    Broken(
        "signatures_from_before_a_failed_vote",
        "S8",
        f"{UNSEEN} says that nobody has signed. The update counts, though a rank voted that its step failed.",
        "The job keeps an update that one of its ranks never made.",
        2,
        2,
        {"failed_votes": 1},
    ),
    Broken(
        "signatures_from_before_a_joiner",
        "L2",
        "A restarted rank signs and raises attention; whoever closes looks at the signatures, and the "
        "store answers as if the joiner had not yet signed. "
        "It is not in the next list.",
        "In a fast job with such a store a restarted rank can wait for ever.",
        2,
        2,
        {"crashes": 1, "restarts": 1},
    ),
    Broken(
        "a_register_from_before_the_founding",
        "L3",
        "The founder has written the list, and its proposal is lost on the way. It looks at the "
        "register, and is told that there is none, as before the "
        "job began. So it takes the store for lost, starts from the beginning, and forgets the list that it wrote.",
        "A key stays in the store for good. With a list of many ranks, again and again, that is its memory.",
        2,
        2,
        {"lost_replies": 1},
    ),
)


def by_name(name: str) -> Broken:
    return next(each for each in BROKEN if each.name == name)
