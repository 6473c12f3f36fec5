"""Merges the updates of all processes into one history, ordered by the decisions and not by any clock."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from coxless.protocol.values import Record
from coxless_traces.conformance.data_parallel.recorded.entries import DisagreementError, Entry
from coxless_traces.recordings.files import Flaw


class Update(NamedTuple):
    """A committed optimizer update that a process applied, which took its progress counter from `start` to `end`."""

    start: int
    end: int
    steps: tuple[int, ...]
    """The number of steps that each optimizer made."""

    def __str__(self) -> str:
        return f"from position {self.start} to {self.end} with {'+'.join(map(str, self.steps[:10]))} steps"


@dataclass(eq=False, slots=True)
class Iteration:
    """One iteration of a recorded run: its decision, and what the processes did until the next decision."""

    number: int
    orphaned: bool
    """Whether no member holds the state, so that it comes from a checkpoint or from the start."""
    before: Iteration | None = None
    """The previous iteration; known only if some process has recorded both."""
    counts: tuple[bool, Entry] | None = None
    """Whether the decision commits an update, and the first event that showed it."""
    update: tuple[Update, Entry] | None = None
    """The update that was applied when the iteration began, and the event that recorded it."""
    loaded: bool = False
    """Whether the script of a rank that holds the state has loaded another state in this iteration."""
    met: set[int] = field(default_factory=set)
    """The ranks that recorded this iteration's rendezvous."""
    holders_met: set[int] = field(default_factory=set)
    """The ranks that held the state at the rendezvous. One without a recording may have loaded anything."""


class History:
    """The iterations of a recorded run and their optimizer updates, merged from the recordings of all processes.

    Iterations are keyed by their decision, since two can have the same number after the store has lost its data.
    """

    def __init__(self) -> None:
        self._iterations: dict[Record, Iteration] = {}

    def iteration(self, record: Record, *, orphaned: bool) -> Iteration:
        """Return the iteration that the crew's decision `record` begins, and add it to the history if it is new.

        `orphaned` says that no member of that iteration has an up-to-date model.
        """
        key = record._replace(attention=False)
        if key not in self._iterations:
            self._iterations[key] = Iteration(record.iteration, orphaned)
        return self._iterations[key]

    def follows(self, iteration: Iteration, before: Iteration, counts: bool, entry: Entry) -> None:
        """Record that a process went from the iteration `before` to `iteration`, and whether that committed an update.

        `counts` is true if it did. `entry` is the recorded event, which error messages cite. Raises DisagreementError
        if another process recorded the opposite.
        """
        if iteration.counts is None:
            iteration.counts = counts, entry
            iteration.before = before if before.number + 1 == iteration.number else None
        elif iteration.counts[0] != counts:
            here, there = ("an", "none") if counts else ("no", "one")
            raise DisagreementError(
                f"iteration {iteration.number - 1} has {here} update for this process, and {there} in "
                f"{_place(iteration.counts[1])}"
            )

    def applied(self, iteration: Iteration, update: Update, entry: Entry) -> None:
        """Record that a process applied the optimizer update `update` at the start of `iteration`.

        `entry` is the recorded event, which error messages cite. Raises DisagreementError if another process applied a
        different update there.
        """
        if iteration.update is None:
            iteration.update = update, entry
        elif iteration.update[0] != update:
            raise DisagreementError(
                f"the update of iteration {iteration.number - 1} goes {update}, and in {_place(iteration.update[1])} "
                f"{iteration.update[0]}"
            )

    def counts(self) -> tuple[int, int]:
        """Return how many updates were applied, and how many of them repeated an earlier one after a rollback."""
        starts = [each.update[0].start for each in self._iterations.values() if each.update is not None]
        return len(starts), len(starts) - len(set(starts))

    def disagreements(self) -> Iterator[Flaw]:
        """Yield an error for each optimizer update that does not continue from where the previous one left training.

        A jump is allowed after the ranks may have loaded another state, such as a checkpoint.
        """
        last: dict[Iteration | None, tuple[Update, Entry] | None] = {}
        """For each iteration the latest update, if the holders are known to be at its end."""
        for each in sorted(self._iterations.values(), key=lambda each: each.number):
            earlier = last.get(each.before)
            if each.update is not None and earlier is not None and each.update[0].start != earlier[0].end:
                (update, entry), end = each.update, earlier[0].end
                yield Flaw(
                    entry.file,
                    entry.line,
                    f"the update of iteration {each.number - 1} begins at position {update.start}, and the one before "
                    f"it, in {_place(earlier[1])}, ends at {end}",
                )
            if not (each.orphaned or each.loaded or each.holders_met - each.met):
                last[each] = each.update if each.counts is None or each.counts[0] else earlier


def _place(entry: Entry) -> str:
    return f"{entry.file}:{entry.line}"
