"""The process group of the ranks that train together: their rendezvous, and the state transfer between them."""

import logging
import time
import weakref
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import torch

from coxless._internal.reasons import Elsewhere
from coxless._internal.trees.digests import is_small
from coxless.errors import CollectiveError, CorruptStateError, StateTransferError
from coxless.runtime.crew import Crew
from coxless.training.divergence.comparison import compare, first_difference
from coxless.training.driver.replica import Replica
from coxless.training.group.agreement import exchange_rows, halves, odd_ones
from coxless.training.group.crew_interface import IterationLike
from coxless.training.group.current_group import CurrentGroup
from coxless.training.group.epoch_group import EpochGroup, MakeBackend, Watch
from coxless.training.health.lookout import Lookout
from coxless.training.health.waits import Waits
from coxless.training.machine.state import Freshness, Plan, Status
from coxless.training.state.delta import Base, synchronize
from coxless.training.state.delta.replica import replicated_in
from coxless.training.state.delta.transfer import UnreceivedStateError, UnsendableStateError
from coxless.training.state.refusals import ranks_of, refuse_odd_ones
from coxless.training.state.transfer import broadcast_state
from coxless.training.update import Averager
from coxless.training.update.bucket_pool import BucketPool

logger = logging.getLogger(__name__)


class Transport(NamedTuple):
    """The options for collectives. They are arguments of `DataParallel`, which explains them."""

    backend: str | MakeBackend
    timeout: timedelta
    bucket_bytes: int
    reduce_dtype: torch.dtype | None


class _Digests(NamedTuple):
    fixed: tuple[int, int]
    carried: tuple[int, int]
    weights: tuple[int, int]
    is_sample: tuple[int, int]


class Participants:
    """One rank's process group with the other participants, and its collectives. These raise CollectiveError."""

    def __init__(self, replica: Replica, transport: Transport, tell: Callable[..., None], waits: Waits) -> None:
        """Keep the options, without creating a process group yet: `rendezvous` does that.

        A rank that waits in a collective polls `waits` for a reason to abort it. `tell` is `Context.tell`, which
        reports each rendezvous and gradient bucket to the observers.
        """
        self.replica, self._state, self._transport, self._tell = replica, replica.state, transport, tell
        crew = replica.crew
        elsewhere: Watch | None = None
        # With a whole model on a crew of hosts, the participants are ranks, and the store has only hosts' heartbeats.
        if transport.backend != "gloo" and (replica.is_sharded or isinstance(crew, Crew)):
            lookout = Lookout(crew)
            elsewhere = lookout.trouble
            weakref.finalize(self, lookout.close).atexit = False
        self._current = CurrentGroup(
            crew,
            backend=transport.backend,
            timeout=transport.timeout,
            watch=waits.trouble,
            lookout=elsewhere,
            is_calm=waits.is_calm,
            suffix=f":shard{replica.index}" if replica.is_sharded else "",
        )
        self.rows: tuple[Status, ...] = ()
        """The status of each rank at the last rendezvous, by its index in the group."""
        self._digests: list[_Digests] = []
        self._averager: Averager | None = None
        self._pool = BucketPool()
        self._is_agreed = True  # whether all ranks are known to train the same parameters and buffers
        self._overlap = True  # whether gradients are sent during the backward pass

    @property
    def group(self) -> EpochGroup:
        """The present process group. Raises CollectiveError if it could not be created, or was dropped."""
        if self._current.group is None:
            raise CollectiveError(Elsewhere("the process group is gone"))
        return self._current.group

    @property
    def waited(self) -> float:
        """The seconds that this rank has spent waiting in the collectives of the present group."""
        return 0.0 if self._current.group is None else self._current.group.waited

    def close_group(self) -> None:
        """Close the process group, if there is one, so that its collectives fail on all ranks."""
        if self._current.group is not None:
            self._current.group.close()

    @property
    def averager(self) -> Averager:
        """The gradient averager of the present process group.

        It is built from this rank's model on first use, so all ranks must have the same training state by then.
        """
        if self._averager is None:
            tell = self._tell  # the averager must not refer to this object
            self._averager = Averager(
                self.group,
                self._state,
                device=self.device,
                bucket_bytes=self._transport.bucket_bytes,
                reduce_dtype=self._transport.reduce_dtype,
                on_bucket=lambda number: tell("bucket", bucket=number),
                overlap=self._overlap,
                pool=self._pool,
                is_agreed=self._is_agreed,
            )
        return self._averager

    @property
    def device(self) -> torch.device:
        """The device of the tensors in collectives: the CPU for Gloo, otherwise the model's."""
        return torch.device("cpu") if self._transport.backend == "gloo" else self._state.device

    def rendezvous(self, iteration: IterationLike, mine: Status, *, compares: bool) -> tuple[Status, ...]:
        """Replace the process group by a new one of the participants of `iteration`, and return each rank's status.

        All of them call it, each with its own status as `mine`. They also all-gather hashes of their model and
        optimizer set-up and, where `compares` is true, a checksum of the weights. `lacking` compares those.
        """
        started = time.monotonic()
        self._close_averager()  # the next averager reuses the memory of its buckets
        self._current.close_group(iteration)
        group = self._current.meet(iteration, self.device)
        self._state.invalidate_structure()
        weights = (self._state.sampled_digest(), not is_small(self._state.weights())) if compares else (0, False)
        digests = (*self._state.fingerprints(), *weights)
        table, _ = exchange_rows(group, [*mine, *(n for each in digests for n in halves(each))], device=self.device)
        rows = [list(map(int, row)) for row in table]
        self.rows = tuple(Status._make(row[: len(mine)]) for row in rows)
        self._digests = [_Digests(*zip(row[len(mine) :: 2], row[len(mine) + 1 :: 2], strict=True)) for row in rows]
        self._tell("opened", seconds=time.monotonic() - started)
        return self.rows

    @property
    def holders(self) -> list[int]:
        """The indices in the process group of the ranks that had the current training state at the rendezvous."""
        return [index for index, row in enumerate(self.rows) if row.freshness == Freshness.CURRENT]

    def index_of(self, rank: int) -> int:
        """Return the index of a global rank in the process group."""
        return [row.rank for row in self.rows].index(rank)

    def broadcast(self, tree: Callable[[], object], rank: int) -> Any:
        """Broadcast the result of `tree()` from the global rank `rank`, and return it on all ranks.

        Only that rank calls `tree`. The result may be a nested structure of tensors and plain values.
        """
        source = self.index_of(rank)
        sent = tree() if source == self.group.index else None
        return broadcast_state(self.group, sent, source, device=self.device, home=self._state.device)

    def send(
        self,
        tree: Callable[[], object],
        sources: Sequence[int],
        receivers: Sequence[int],
        base: Base | None = None,
        *,
        replaces: bool = False,
    ) -> Any:
        """Send a large nested state, and return it on a receiver; None elsewhere. All ranks call it.

        Args:
            tree: Returns the state. Only the sources call it.
            sources: The senders' indices in the process group. The first one's state is sent, and the others help.
            receivers: The receivers' indices.
            base: This receiver's tensors. Those that equal the sender's are not sent.
            replaces: Whether it is to replace the receivers' training state. All ranks then call `confirm_load` next.

        Raises:
            StateTransferError: On a receiver that lacks the current training state, if the state cannot be sent or
                stored. Such a rank must not continue.
            CollectiveError: On all other ranks in those cases, or if a collective fails.
        """
        group, ranks = self.group, [row.rank for row in self.rows]
        is_spread = replaces and len({each.device for each in self._state.model.parameters()}) > 1
        try:
            return synchronize(
                group,
                tree,
                sources=sources,
                receivers=receivers,
                base=base,
                replicated=replicated_in(self._state),
                device=self.device,
                home=None if is_spread else self._state.device,  # one of several devices may not hold it all
                ranks=ranks,
            )
        except UnsendableStateError as error:
            logger.error("this rank holds the state and cannot send it, so no rank can join: %s", error)
            raise CollectiveError(f"this rank cannot send the state: {error}") from None
        except (StateTransferError, CorruptStateError) as error:
            if replaces and isinstance(error, UnreceivedStateError):
                self.confirm_load(sources[0], error.__cause__)
            group.close()  # after a bad header, the length of the rest is unknown
            told = f"the state of rank {ranks[sources[0]]}: {error}"
            if group.index in receivers and (replaces or group.index not in self.holders):
                raise StateTransferError(f"rank {ranks[group.index]} cannot join: {told}") from None
            raise CollectiveError(told) from None

    def confirm_load(self, source: int, failure: BaseException | None) -> None:
        """Wait until all receivers have loaded the training state from group index `source`. All ranks call it.

        `failure` says why this rank has not. It then raises StateTransferError, and the others CollectiveError.
        """
        group = self.group
        with suppress(CollectiveError) if failure is not None else nullcontext():
            table, _ = exchange_rows(group, [float(failure is not None)], device=self.device)
        if failure is not None:
            raise StateTransferError(
                f"rank {self.rows[group.index].rank} cannot take over the state of rank {self.rows[source].rank}: "
                f"{type(failure).__name__}: {failure}"
            ) from failure
        if failed := [index for index, (lacks,) in enumerate(table) if lacks]:
            raise CollectiveError(f"{ranks_of(self.replica.crew.iteration, failed)} could not take over the state")

    def is_built_like(self, index: int) -> bool:
        """Whether this rank has the frozen parameters, parameter groups and buffers of group index `index`.

        True while a loop body is suspended, since that may have changed them.
        """
        return (
            any(row.suspended for row in self.rows)
            or halves(self._state.fingerprints()[1]) == self._digests[index].carried
        )

    def weight_checksums(self, plan: Plan) -> list[tuple[int, tuple[int, int]]]:
        """Return (global step, (high, low 32 bits of the weights' checksum)) for each rank, in the group's order.

        All ranks must call it, since it may be a collective. The checksums are those sent at the rendezvous, 0 where
        none was. They cover only a sample of a large model, to save time. If several ranks have sent such a sample,
        they all-gather full checksums instead, unless `plan`, the rendezvous's outcome, puts them in mid loop.
        """
        digests = [each.weights for each in self._digests]
        holders = [index for index, each in enumerate(self._digests) if any(each.is_sample)]
        within = not (plan.gap or plan.overwrite or any(plan.source.position >= row.total for row in self.rows))
        if len(holders) > 1 and not within:
            own = self._state.weights_digest() if self.group.index in holders else 0
            table, _ = exchange_rows(self.group, halves(own), device=self.device)
            digests = [(int(high), int(low)) for high, low in table]
        return [(row.position, digest) for row, digest in zip(self.rows, digests, strict=True)]

    def lacking(self, iteration: IterationLike, plan: Plan) -> list[int]:
        """Check that the ranks train the same model, and return the group indices of those that need the state.

        All ranks call it after `rendezvous`, whose outcome is `plan`. With `plan.overwrite`, an up-to-date rank whose
        weights or global step differ from the source's needs the state too, unless the source's loop body is blocked
        in a failed collective.

        Raises:
            StateMismatchError: This rank's model, optimizer or options differ from those of most up-to-date ranks, or
                of the source if there are none. The ranks that do not differ get CollectiveError.
            DivergedError: On all ranks, if up-to-date ones differ in their weights or global step. Not raised with
                `plan.overwrite`, or while any rank's loop body is blocked in a failed collective.
        """
        rows, digests, holders, source = self.rows, self._digests, self.holders, self.index_of(plan.source.rank)
        is_in_body = any(row.suspended for row in rows)  # a suspended body may have changed buffers, even their shapes
        # A failed loop body may have frozen a layer on some ranks only. The next average compares that.
        is_in_loop = is_in_body or not (plan.gap or plan.overwrite)
        self._is_agreed = not is_in_body and len({digests[index].carried for index in holders}) <= 1
        reference, odd = odd_ones([each[: 1 if is_in_loop else 2] for each in digests], holders or [source])
        lacking = [index for index in range(len(rows)) if index not in holders]
        odd += [index for index in lacking if digests[index].fixed != digests[reference].fixed]
        refuse_odd_ones(self.group, self._state, iteration, reference, odd, device=self.device)
        states = self.weight_checksums(plan)
        if plan.overwrite and not plan.source.suspended:
            lacking += [index for index in holders if states[index] != states[source]]
        elif not is_in_body:
            locate = partial(first_difference, self.group, self._state.named_weights, self.device)
            compare(iteration, holders, states, locate)
        return lacking

    def reserve_buckets(self) -> None:
        """Allocate and touch the CPU memory of the gradient buckets. Call it before joining, so that no peer waits."""
        self._pool.reserve(self._state.parameters(), self._transport.bucket_bytes, self._transport.reduce_dtype)

    def drop_averager(self) -> None:
        """Remove the gradient averager's hooks from the model, and free its buckets."""
        self._close_averager()
        self._pool.trim()

    def _close_averager(self) -> None:
        if self._averager is not None:
            self._overlap = self._averager.overlap
            self._averager.close()
        self._averager = None

    def leave_group(self, successor: IterationLike | None, *, flush: float = 0.0) -> None:
        """Drop the averager and the process group, and wait up to `flush` seconds for its store keys to be deleted.

        `successor` is the crew's latest iteration. The lowest of the group's ranks that is in it also deletes the keys
        of those that are not. With None, as before this rank has joined, the group and its keys are left alone.
        """
        self.drop_averager()
        if flush and successor is not None and self._current.group is not None:
            self._current.group.close(last=True)
        if successor is not None:
            self._current.close_group(successor)
        if flush:
            self._current.flush(timeout=flush)


def sum_of(participants: Participants, tensor: torch.Tensor, *, counts: bool) -> torch.Tensor:
    """All-reduce a copy of `tensor` over all ranks, and return that sum on `participants.device`.

    If `counts` is false, this rank adds zeros; with a sharded model, its whole replica does.
    """
    total = tensor.detach().to(participants.device, copy=True, memory_format=torch.contiguous_format)
    participants.replica.add_up(total)
    with participants.replica.together("a sum"):
        participants.group.all_reduce(total if counts else total.zero_())
    return total


def barrier(participants: Participants) -> bool:
    """Wait until all ranks of the process group have called this, and return True."""
    with participants.replica.together("a barrier"):
        participants.group.all_reduce(torch.zeros((), device=participants.device))
    return True
