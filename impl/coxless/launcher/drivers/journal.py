"""What a launcher does with its savepoints, for `coxless validate`. See docs/reference/formats.md.

The drivers write each line where they act, and not where the state machine decides: so a wrong decision shows.
"""

from coxless.launcher.drivers.job import Job
from coxless.launcher.lifecycle import events as on
from coxless.launcher.lifecycle.effects import Vote

FORMAT = 1


class Journal:
    """Writes nothing unless the run is recorded, and the script keeps savepoints."""

    def __init__(self, job: Job) -> None:
        self._record, self._has_begun = job.record, False

    def __call__(self, what: str, **fields: object) -> None:
        """Write one line."""
        if self._record is not None and self._has_begun:
            self._record("job", what=what, **fields)

    def event(self, event: on.Event) -> None:
        """Write what the launcher has been told, if that bears on a savepoint."""
        match event if self._record is not None else None:
            case on.Protected(config):
                self._has_begun, start_over = True, config.limits.start_over
                self(
                    "launcher", format=FORMAT, alone=config.alone, checkpoints=config.checkpoints, start_over=start_over
                )
            case on.Copied(rank, failure, place):
                self("copied", rank=rank, whole=not failure, place=place)
            case on.Decided(decision):
                self("decision", committed=decision.committed, same=decision.same_members, missed=decision.missed)
            case on.CrewLost():
                self("lost")

    def vote(self, iteration: str, view: on.View, vote: Vote) -> None:
        """Write a vote that is about to be cast."""
        self("vote", iteration=iteration, me=view.me.member, ok=vote.ok, number=vote.number)
