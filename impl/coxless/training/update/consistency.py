"""The consistency check: all participants train the same model, on the same samples, from the same weights."""

import zlib
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import torch

from coxless._internal.identity import Identities
from coxless.errors import StateMismatchError
from coxless.training.divergence.comparison import compare, first_difference
from coxless.training.group.agreement import halves, odd_ones
from coxless.training.group.crew_interface import IterationLike
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.state.buffers import Snapshot
from coxless.training.state.refusals import refuse_odd_ones, refuse_other_samples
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
    """The metadata that each rank sends with its gradients. The fields are doubles, so a 64-bit hash takes two.

    `fixed` and `carried` are the two hashes of the model's and optimizer's structure (`Structure.digests`). `digest` is
    the checksum of the weights, or 0 if they are not compared in this step.
    """

    fixed_high: float
    fixed_low: float
    carried_high: float
    carried_low: float
    digest_high: float
    digest_low: float
    samples: float = 0.0  # a hash of the data source; 0: not declared
    length: float = 0.0  # of a stream; 0: unknown
    batch: float = 0.0  # a hash of the description of this rank's present batch
    settings: float = 0.0  # a checksum of the hyperparameters and the values that the script keeps in the trainer
    weight: float = 0.0  # this rank's weight in the gradient average
    whole: float = 0.0  # this rank's prediction of the sum of all ranks' weights; 0: unknown
    has_gradient: float = 0.0  # of any parameter
    again: float = 0.0  # what this rank has sent is stale or incomplete, so all ranks send again
    early: float = 0.0  # the average comes from `step.average()`, so this rank's loop body continues
    has_metric: float = 0.0
    metric: float = 0.0
    reports: float = 0.0  # how many names this rank has given to `Step.report`


def columns_of(rows: Sequence[Row]) -> Any:
    """Transposes the ranks' metadata rows: returns a `Row` in which each field is the tuple of all ranks' values."""
    return Row._make(zip(*rows, strict=True))


class Consistency:
    """Checks that the ranks' `Row`s agree. After a mismatch, the ranks that are not at fault get CollectiveError."""

    def __init__(self, group: EpochGroup, state: TrainingState, device: torch.device) -> None:
        """Records the present parameters and structure hashes, against which `look` detects changes of the model.

        The caller must know that the ranks of `group` have the same structure. `device` is for the backend's tensors.
        """
        self._group, self._state, self._device = group, state, device
        self._fingerprints, self.parameters = state.fingerprints(), state.parameters()

    def look(self, digest: int | None = None) -> tuple[bool, tuple[int, int, int, int, int, int]]:
        """Returns whether the model is unchanged since this object was created, and the first six fields of a `Row`.

        Unchanged means the same structure and the same parameter objects. The fields are the high and low 32 bits of
        the two hashes of the model's and optimizer's structure, and of `digest`. `digest` is the checksum of the
        weights, or None (sent as 0) if they are not compared in this step.
        """
        fingerprints, now = self._state.fingerprints(), self._state.parameters()
        same = fingerprints == self._fingerprints and Identities(now) == Identities(self.parameters)
        return same, (*halves(fingerprints[0]), *halves(fingerprints[1]), *halves(digest or 0))

    def check_structure(self, iteration: IterationLike, rows: Sequence[Row]) -> None:
        """Raises StateMismatchError on the ranks whose model or optimizer differs in structure from the majority's.

        The other ranks then get CollectiveError. `rows` has each rank's structure hashes, and `iteration` names the
        ranks in the message. All ranks must call it, since a mismatch starts a broadcast.
        """
        trained = [(row.fixed_high, row.fixed_low, row.carried_high, row.carried_low) for row in rows]
        if len(set(trained)) > 1:
            reference, odd = odd_ones(trained, range(len(rows)))
            refuse_odd_ones(self._group, self._state, iteration, reference, odd, device=self._device)

    def check_samples(self, step: Step, rows: Sequence[Row]) -> None:
        """Raises StateMismatchError on the ranks whose dataset or batch differs from the majority's.

        The other ranks then get CollectiveError. If an IterableDataset differs at global step 0, or no more than half
        of the ranks agree on it, all get StateMismatchError. `rows` has each rank's `samples_of(step)`. Without a
        mismatch, the dataset's description goes into the training state, to warn of a resume with another dataset.
        """
        source, _, checksum = step.samples.partition(", checksum ")  # a stream's checksum changes in each step
        if len({(row.samples, row.length, row.batch) for row in rows}) > 1:
            self._refuse_other_samples(step, rows, is_stream=bool(checksum))
        self._state.note_data_source(source)

    def _refuse_other_samples(self, step: Step, rows: Sequence[Row], *, is_stream: bool) -> None:
        counts = Counter(row.samples for row in rows if row.samples)
        # Unless a majority has agreed on the stream so far, the ranks that go on might have only a part of it.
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
        """Raises DivergedError on all ranks if the checksums of their model weights differ.

        `rows` has each rank's checksum, or 0 if none is due. Checksums of different slices of the weights, or by
        different algorithms, are not compared: a comparison of all weights becomes due instead. `buffers` has the
        model's buffers from when the checksums were computed, so that the error can name the first differing tensor.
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


def is_plain_update(rows: Sequence[Row]) -> bool:
    """Whether the ranks' metadata `rows` describe an ordinary step: one that needs no action before the commit vote.

    The ranks agree on model and data, each `step.weight` and metric is in range, and no rank has to send again,
    compares model weights or has called `step.average()`. With NCCL, a collective that a peer has aborted can return
    wrong numbers. Only an ordinary step may skip the check for that (`EpochGroup.confirm`), and leave it to the vote.
    """
    compared = {(*row[:4], row.samples, row.length, row.batch, row.whole) for row in rows}
    special = any(row.digest_high or row.digest_low or row.early or row.again for row in rows)
    sound = all(0 <= row.weight <= row.whole < _LARGEST and abs(row.metric) < _LARGEST for row in rows)
    return len(compared) == 1 and sound and not special


def samples_of(step: Step) -> tuple[int, int, int]:
    """Returns the fields `samples`, `length` and `batch` of a `Row`, by which the ranks compare their step's data.

    They are a hash of the dataset's description, the length of an IterableDataset or 0, and a hash of the batch's
    description: `step.batch`, or `step.positions` if that is empty.
    """
    return zlib.crc32(step.samples.encode()), step.length, zlib.crc32(_batch_of(step).encode())


def _batch_of(step: Step) -> str:
    return step.batch or f"{step.positions} batches in this update"
