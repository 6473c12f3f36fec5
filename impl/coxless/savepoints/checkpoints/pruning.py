"""Deletes from a checkpoint folder. A whole checkpoint goes only when the storage shows a newer whole one.

The newest checkpoints stay, and so do the permanent ones and the one with the fewest NaNs, then infinities. A damaged
or incomplete one goes once the job has written a later one. On a full disk the incomplete ones go first, and then the
oldest, but never the newest whole one, the last finite one or a permanent one. Files with other names stay.
"""

import operator
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import suppress
from functools import partial

from coxless.errors import CheckpointError
from coxless.savepoints.checkpoints.bases import FROZEN, StoredBases
from coxless.savepoints.checkpoints.catalogue import PERMANENT, Found, Step
from coxless.savepoints.checkpoints.manifest import Saved
from coxless.storage import files
from coxless.storage.folder import CheckpointFolder
from coxless.storage.recognition import STEP
from coxless.storage.retention import Retention, least_diverged


class Pruner:
    """Applies a `Retention` to one job's folder. Its methods raise OSError or CheckpointError."""

    def __init__(
        self,
        folder: CheckpointFolder,
        bases: StoredBases,
        read_steps: Callable[[Sequence[str], Container[int]], Iterator[Step]],
    ) -> None:
        """read_steps: reads the steps in a listing of the folder, the newest first, except for some."""
        self._path, self._warn, self._remove_unfinished = folder.path, folder.warn, folder.remove_unfinished
        self._bases, self._read_steps = bases, read_steps
        self._permanent: set[int] = set()
        """Steps that a prune need not read again. There may be thousands."""

    def remove_debris(self, steps: Sequence[Step]) -> None:
        """Delete what killed writers have left, which may take the room for the first write. None may be running."""
        for step in steps:
            if not step.damage:
                self._delete(step, lambda each: not (each.parts or each.manifest or each.damage), spare_foreign=True)
        with suppress(OSError):
            self._remove_unfinished(lambda name: bool(STEP.match(name)) or name.startswith(f"{FROZEN}/"), [FROZEN])

    def prune(self, written: Found, retention: Retention, commit: Callable[[Found], None]) -> None:
        """Delete earlier checkpoints. Later ones are being written, or are damaged and stay until the job is there."""
        self._permanent = {step for step in self._permanent if step < written.saved.step}
        listed = self._read_steps(files.names_in(self._path), set(sorted(self._permanent)[: -retention.keep]))
        steps = [each for each in listed if each.step <= written.saved.step]
        found = [each for step in steps for each in step.prunable if each.order <= written.order]
        found.sort(key=lambda each: each.order, reverse=True)
        for each in found:  # an outage may have struck between the parts of a permanent one and its commit
            if each.is_uncommitted and not each.step.is_resumable and retention.is_multiple(each.saved.step):
                commit(each)
        whole = [each.manifest for each in found if each.manifest]
        if not whole or whole[0].saved != written.saved:  # a later one has replaced it
            return
        if (finite := least_diverged((each.saved, each.non_finite) for each in whole)) != written.saved:
            location = next(each.location for each in found if each.saved == finite)
            self._warn(
                f"the weights of step {written.saved.step} have NaN or infinity, so {location} is kept. "
                "--resume-from goes back to it"
            )
        permanent = self._permanent_among(steps, retention)
        for step in steps:
            if step.step in permanent and step.is_resumable:
                self._mark_permanent(step, retention)
        survivors = {finite, *retention.survivors({each.saved: each.saved.step for each in whole}, permanent)}
        doomed = {each.saved for each in found} - survivors
        for step in steps:
            if step.is_resumable or step.step not in permanent:  # the weights of a damaged one may still be of use
                self._delete(step, lambda each: each.saved in doomed or each.damage is not None)
        self._remove_unfinished(lambda name: bool((found := STEP.match(name)) and int(found[1]) < written.saved.step))
        self.prune_bases()

    def _mark_permanent(self, step: Step, retention: Retention) -> None:
        """Record it in the folder, since a later launch may have other flags."""
        if not step.is_permanent:
            files.put(step.path, PERMANENT, b"coxless does not delete this checkpoint.\n")
            if late := step.step % (retention.period or 1):
                self._warn(f"step {step.step - late} has no checkpoint, so that of step {step.step} stays for good")
        self._permanent.add(step.step)

    def _permanent_among(self, steps: Sequence[Step], retention: Retention) -> set[int]:
        whole = self._permanent.union(each.step for each in steps if each.is_resumable)
        return retention.permanent(whole).union(each.step for each in steps if not each.error and each.is_permanent)

    def make_room(self, saved: Saved, retention: Retention) -> bool:
        """Delete abandoned parts, or else the oldest checkpoint. Returns whether there is more room than before."""

        def earlier() -> list[Found]:
            found = (each for step in self._read_steps(files.names_in(self._path), ()) for each in step.prunable)
            return sorted(
                (each for each in found if each.order[:2] < (saved.step, saved.tick)), key=lambda each: each.order
            )

        with suppress(OSError, CheckpointError):
            if self.prune_bases():
                return True
        before = earlier()
        permanent = self._permanent_among([each.step for each in before], retention)
        whole = [each for each in reversed(before) if each.manifest]
        candidates = [each for each in before if each.saved.step not in permanent]
        doomed = [each for each in candidates if not (each.manifest or each.is_uncommitted)]
        if not doomed and whole:
            finite = least_diverged((each.saved, each.manifest.non_finite) for each in whole if each.manifest)
            if doomed := [each for each in candidates if each.order < whole[0].order and each.saved != finite][:1]:
                self._warn(
                    f"{self._path} is full, so its oldest checkpoints make room for new ones. The newest whole one "
                    "stays. Free some space, or lower --checkpoint-keep"
                )
        for each in doomed:
            self._delete(each.step, partial(operator.is_, each))
        return len(earlier()) < len(before)

    def prune_bases(self) -> bool:
        """Delete the frozen weights that no checkpoint needs. Returns whether there were any."""

        def unclaimed(keys: set[str]) -> set[str]:
            for listing in (files.names_in, files.fresh_names_in):  # the second costs a write
                for step in self._read_steps(listing(self._path), ()):
                    if not (keys := keys - step.checked().claims):
                        return keys
            return keys

        return self._bases.prune(unclaimed)

    def _delete(self, step: Step, doomed: Callable[[Found], bool], *, spare_foreign: bool = False) -> None:
        if step.error is not None:
            self._warn(
                f"{step.path} cannot be read, and is left as it is: {step.error}. "
                "'coxless doctor --checkpoint FOLDER' tests the storage"
            )
            return
        try:
            step.delete(list(filter(doomed, step.prunable)), spare_foreign=spare_foreign)
        except OSError as error:
            self._warn(
                f"{step.path} cannot be deleted: {error}. 'coxless doctor --checkpoint FOLDER' tests the storage"
            )
