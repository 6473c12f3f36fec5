"""What a launcher does with its savepoints, for `coxless validate`. See docs/reference/formats.md.

The drivers write each line where they act, and not where the state machine decides: so a wrong decision shows.

Format:
    Each line has a `what`. A `saved` is `[number, tick, step, ranks]`, and a `part` is `[first rank, last rank + 1]`. A
    `rank` counts from 0 on each machine.

    - `launcher`: the first line, with `format` (1) and the flags `alone`, `checkpoints` and `start_over`. Only an
      elastic function of an earlier release has set the last.
    - `start`, `resume`, `ended`: the ranks of a `part` start from `saved`; a `rank` gets `saved`; all have ended.
    - `grant`, `copied`: a `rank` may write savepoint `number` at a `tick` into a `slot`; its copy is `whole` or not, at
      a `place` of the script.
    - `whole`, `commit`, `drop`: all ranks here have written `saved`; it is committed; it is given up.
    - `pull`, `pulled`: the copy of a `part` of savepoint `number` begins, into a `slot` or new memory; it has ended.
    - `vote`, `decision`: member `me` votes `ok` on `number` in an `iteration`; that is `committed`, with the `same`
      members, or was `missed`.
    - `holds`, `detach`: the `copies` in memory, as numbers with their parts; nothing writes their memory any more.
    - `report`, `plan`: the launcher reports; as `me` it reads the plan of an `iteration`, with `action`, `machines`,
      `saved` and `departures`.
    - `load`: it has read `parts` of the checkpoint `saved`.
    - `write`, `release`, `wrote`, `unwritten`: a numbered `write` of `parts` of `saved` begins; it frees its slots; it
      has ended, and the checkpoint is `complete` or not; a write of `saved` has failed.
    - `term`: where the store can move, the `job`, `position` and `host` of the term that admits the next votes, and the
      nonces of its `crew`.
    - `lost`, `left`: the launcher has lost the crew; it ends with an `outcome`, perhaps `cancelled`.
"""

from coxless.savepoints.launcher.drivers.job import Job
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.effects import Vote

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
                self._has_begun = True
                self("launcher", format=FORMAT, alone=config.alone, checkpoints=config.checkpoints, start_over=False)
            case on.Copied(rank, failure, place):
                self("copied", rank=rank, whole=not failure, place=place)
            case on.Decided(decision):
                self("decision", committed=decision.committed, same=decision.same_members, missed=decision.missed)
            case on.CrewLost():
                self("lost")

    def vote(self, iteration: str, view: on.View, vote: Vote) -> None:
        """Write a vote that is about to be cast."""
        self("vote", iteration=iteration, me=view.me.member, ok=vote.ok, number=vote.number)
