"""The consistency check: all participants train the same model, on the same samples, from the same weights."""

from __future__ import annotations

import operator
import zlib
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import torch

from coxless.errors import StateMismatchError
from coxless.training.divergence.comparison import compare, first_difference
from coxless.training.group.agreement import halves, odd_ones
from coxless.training.group.crew_interface import IterationLike
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.state.buffers import Snapshot
from coxless.training.state.handover import refuse_odd_ones, refuse_other_samples
from coxless.training.state.training_state import TrainingState
from coxless.training.step import Step

_SAME_SAMPLES = "Give `Batches` the same dataset, batch size and seed on every rank"
_WHOLE_STREAM = (
    "`Batches` divides a stream itself, so each rank has to read all of it: do not split it by rank, seed what "
    "shuffles it, and give all ranks the same batch size"
)
_SAME_BATCH = "Skip a batch on all ranks or on none, and give `set_epoch` the epoch of the loop"
_LARGEST = 1e100  # sums and products of smaller numbers cannot overflow


class Row(NamedTuple):
    """What each participant says of its step. The fields are doubles, so a hash of 64 bits takes two."""

    fixed_high: float
    fixed_low: float
    carried_high: float
    carried_low: float
    digest_high: float
    digest_low: float
    samples: float = 0.0  # a hash of what the samples are taken from; 0: it does not say
    length: float = 0.0  # of a stream; 0: unknown
    batch: float = 0.0  # a hash of the batch that its loop is at
    settings: float = 0.0
    weight: float = 0.0
    whole: float = 0.0  # the sum of all weights that it expects; 0: unknown
    has_gradient: float = 0.0  # of any parameter
    again: float = 0.0  # the gradients that it has sent are stale or missing, so all send again
    early: float = 0.0
    has_metric: float = 0.0
    metric: float = 0.0
    reports: float = 0.0  # how many names it has reported


def columns_of(rows: Sequence[Row]) -> Any:
    """A row in which each field is the tuple of what the participants say there."""
    return Row._make(zip(*rows, strict=True))


class Consistency:
    """Compares the rows. Each check raises CollectiveError on the participants that are not at fault."""

    def __init__(self, group: EpochGroup, state: TrainingState, device: torch.device) -> None:
        """All participants train the same now."""
        self._group, self._state, self._device = group, state, device
        self._fingerprints, self.parameters = state.fingerprints(), state.parameters()

    def look(self, digest: int | None = None) -> tuple[bool, tuple[int, int, int, int, int, int]]:
        """Returns whether this rank still trains the same, to the very tensors, and the hashes that begin its row."""
        fingerprints, now, then = self._state.fingerprints(), self._state.parameters(), self.parameters
        same = fingerprints == self._fingerprints and len(now) == len(then) and all(map(operator.is_, now, then))
        return same, (*halves(fingerprints[0]), *halves(fingerprints[1]), *halves(digest or 0))

    def check_structure(self, iteration: IterationLike, rows: Sequence[Row]) -> None:
        """Raises StateMismatchError on those that train something else."""
        trained = [(row.fixed_high, row.fixed_low, row.carried_high, row.carried_low) for row in rows]
        if len(set(trained)) > 1:
            reference, odd = odd_ones(trained, range(len(rows)))
            refuse_odd_ones(self._group, self._state, iteration, reference, odd, device=self._device)

    def check_samples(self, step: Step, rows: Sequence[Row]) -> None:
        """Raises StateMismatchError on those that load other samples."""
        source, _, checksum = step.samples.partition(", checksum ")  # that of a stream is another in each step
        if len({(row.samples, row.length, row.batch) for row in rows}) > 1:
            self._refuse_other_samples(step, rows, is_stream=bool(checksum))
        self._state.takes(source)

    def _refuse_other_samples(self, step: Step, rows: Sequence[Row], *, is_stream: bool) -> None:
        counts = Counter(row.samples for row in rows if row.samples)
        # Without a majority that has trained alike so far, whoever went on might have only a part of the stream.
        if is_stream and len(counts) > 1 and (not step.position or 2 * max(counts.values()) <= counts.total()):
            raise StateMismatchError(f"the ranks read other samples at position {step.position}. {_WHOLE_STREAM}")
        mine = step.samples + (f", which ends after {step.length}" if step.length else "")
        for words, said, advice in (
            (mine, [row.samples for row in rows], _SAME_SAMPLES),
            (mine, [row.length for row in rows], _SAME_SAMPLES),
            (_batch_of(step), [row.batch for row in rows], _SAME_BATCH),
        ):
            refuse_other_samples(self._group, step.iteration, words, said, advice, device=self._device)

    def check_weights(self, step: Step, rows: Sequence[Row], buffers: Snapshot) -> None:
        """Raises DivergedError on all participants if their digests differ. Else notes what is still to be compared.

        buffers: as they were when the digests were made.
        """
        digests = [int(row.digest_high) << 32 | int(row.digest_low) for row in rows]
        if not any(digests):
            return
        states = [(self._state.position, halves(digest)) for digest in digests]

        def weights() -> dict[str, torch.Tensor]:
            then = buffers.values()
            return {name: then.get(name, each) for name, each in self._state.named_weights().items()}

        compare(step.iteration, range(len(rows)), states, partial(first_difference, self._group, weights, self._device))
        self._state.schedule = self._state.schedule.seen(digests)


def lead_to_the_vote(rows: Sequence[Row]) -> bool:
    """Whether nothing follows from these rows but an update: no error, no comparison, no more of the loop body.

    Then they may be stale, since the vote will show that. All other rows are confirmed before they are acted on.
    """
    compared = {(*row[:4], row.samples, row.length, row.batch, row.whole) for row in rows}
    special = any(row.digest_high or row.digest_low or row.early or row.again for row in rows)
    sound = all(0 <= row.weight <= row.whole < _LARGEST and abs(row.metric) < _LARGEST for row in rows)
    return len(compared) == 1 and sound and not special


def samples_of(step: Step) -> tuple[int, int, int]:
    """The fields `samples`, `length` and `batch` of a row."""
    return zlib.crc32(step.samples.encode()), step.length, zlib.crc32(_batch_of(step).encode())


def _batch_of(step: Step) -> str:
    return step.batch or f"{step.positions} batches in this update"
