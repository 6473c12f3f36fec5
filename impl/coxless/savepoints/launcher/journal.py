"""What a launcher does with its savepoints, for `coxless validate`. See docs/reference/formats.md.

The drivers write each line where they act, and not where the state machine decides: so a wrong decision shows.
"""

from coxless.savepoints.launcher.job import Job

FORMAT = 1


class Journal:
    """Writes nothing unless the run is recorded."""

    def __init__(self, job: Job) -> None:
        self._record = job.record

    def __call__(self, what: str, **fields: object) -> None:
        """Write one line."""
        if self._record is not None:
            self._record("job", what=what, **fields)
