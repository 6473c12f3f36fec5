"""Runs a Trainer's loop as transactions of `DataParallel`."""

import inspect
import logging
import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any, Protocol

from torch import nn
from torch.amp import GradScaler
from torch.distributed import HashStore
from torch.optim import Optimizer

from coxless._internal.pytorch.private import scale_each
from coxless.errors import RefusalError
from coxless.integrations.crew.batches import GlobalBatches, Piece
from coxless.integrations.crew.outbox import Outbox, Write
from coxless.launcher.extension import USES_SAVEPOINTS
from coxless.protocol.variables import variable
from coxless.runtime.config import Settings, world_from
from coxless.runtime.crew import join
from coxless.storage.objects import Url, locate
from coxless.training import DataParallel, Step
from coxless.training.data.generators import Generators

logger = logging.getLogger(__name__)

FOLDER = "coxless-checkpoints"
"""The default checkpoint folder, within the Trainer's own."""
_ENDLESS = 10**12
"""More transactions than any training makes."""
_joined: list[bool] = []


class Program(Protocol):
    """A framework's training loop, as a `Job` runs it."""

    def attempt(self) -> None:
        """Make the next transaction. It begins with `Job.agree`, and what follows `Job.commit` runs only once."""

    def lead(self, is_first: bool) -> None:
        """Begin or cease to write logs and files."""

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the loop and of the callbacks."""

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load that state, after a failed transaction or from another rank."""


class _Rejected(BaseException):
    """Unwinds the framework's frames after a transaction has failed."""


class Job:
    """One rank's part in a Trainer's training."""

    step: Step
    """The present transaction."""
    batches: GlobalBatches

    def __init__(self, options: Mapping[str, Any]) -> None:
        """`options` are those of `DataParallel`, and `local`: attributes that a micro-batch may change on its rank."""
        if variable(USES_SAVEPOINTS, os.environ):
            raise RefusalError("this Trainer's survivors go on, so it takes no savepoints: leave out --savepoints")
        self._options: dict[str, Any] = {"on_error": "leave", **options}
        self.local = {local} if isinstance(local := self._options.pop("local", ()), str) else set(local)
        inspect.signature(DataParallel).bind_partial(**self._options)  # a misspelt one fails before the set-up
        self._is_alone = variable("RANK", os.environ) is None
        world = world_from(0, 1, 1) if self._is_alone else world_from(None, None, 1)
        self.ranks = world.world_size
        """The number of ranks that the job was started with. It fixes the global batch."""
        self.is_first = world.rank == 0 and variable("TORCHELASTIC_RESTART_COUNT", os.environ) in (None, "0")
        """Whether this rank writes logs and files."""
        self._outbox: Outbox | None = None
        self._is_open = self._is_over = self._has_trained = False
        self._deferred: list[Write] = []
        self._ended_with: str | None = None

    def folder(self, root: str) -> Path | Url | None:
        """Return the checkpoint folder, given that of the Trainer."""
        chosen = self._options.setdefault("checkpoint", os.path.join(root, FOLDER))
        return Settings().checkpoint() or (chosen and locate(chosen))

    @contextmanager
    def joined(self) -> Iterator[None]:
        """Be in the crew during this block. If the first rank dies in it, the block is run again."""
        if _joined and not self._is_alone:
            raise RefusalError(
                "this process has trained already, and a job is one training: give each its own `coxless run`"
            )
        _joined.append(True)
        with join(HashStore(), rank=0, world_size=1) if self._is_alone else join() as self._crew:
            self._outbox = Outbox(self._crew)
            try:
                yield
            finally:
                self._outbox = None

    def run(
        self,
        program: Program,
        parts: tuple[nn.Module, Optimizer, Sequence[Any], GradScaler | None],
        *,
        limit: int,
        settings: object,
        timeout: timedelta = timedelta(minutes=30),
    ) -> None:
        """Make transactions until `program` calls `finish`.

        Args:
            program: The framework's loop.
            parts: The model, the optimizer, the schedulers, which the program steps, and the gradient scaler.
            limit: A number that changes if the script asks for a longer training.
            settings: The script's hyperparameters. A training that has ended with others is not taken for this one.
            timeout: How long the ranks wait for one that evaluates or saves, unless the options say.
        """
        model, optimizer, schedulers, scaler = parts
        rates = [group.get("initial_lr", group.get("lr")) for group in optimizer.param_groups]
        self._program, self._optimizer, self._settings = program, optimizer, repr((settings, rates))
        self._generators = Generators(next(model.parameters()).device)
        self._options.setdefault("timeout", timeout)
        trainer = DataParallel(self._crew, model, optimizer, scaler=scaler, **self._options)
        for number, scheduler in enumerate(schedulers):
            trainer.register(f"scheduler {number}", scheduler)
        trainer.register("trainer", self, compare=False)
        self._trainer, self._turns = trainer, trainer.turns(_ENDLESS + limit)
        for step in self._turns:
            assert step is not None
            self._attempt(step)
            if self._is_over:
                break
        self._check_ending()
        self._lead(trainer.first)

    def _attempt(self, step: Step) -> None:
        self.step, self._is_open, self._deferred, step.weight = step, True, [], 0.0
        self._lead(step.first)
        try:
            with step:
                self._program.attempt()
                if self._is_open:
                    self.commit()
        except _Rejected:
            return
        if self._is_open:  # a collective has failed
            self._is_open = False
            next(self._turns)

    def _lead(self, is_first: bool) -> None:
        if is_first != self.is_first:
            self.is_first = is_first
            self._program.lead(is_first)

    def agree(self, flags: Mapping[str, bool], entries: Mapping[Any, Any]) -> tuple[dict[str, bool], dict[Any, Any]]:
        """Begin a transaction. Return which flags any rank has set, and the entries of all ranks."""
        assert self._outbox is not None
        position, raised = self.step.position, [name for name, flag in flags.items() if flag]
        said = self.step.all_gather_object([raised, list(entries.items()), self._outbox.has_written(position)])
        if self.is_first and not any(has_written for *_, has_written in said):
            self._outbox.take_over(position)
        agreed = {name: any(name in raised for raised, *_ in said) for name in flags}
        return agreed, {key: value for _, items, _ in said for key, value in items}

    def gather(self, entries: Mapping[Any, Any]) -> dict[Any, Any]:
        """Return the entries of all ranks, in the order of their keys."""
        merged = {key: value for items in self.step.all_gather_object(list(entries.items())) for key, value in items}
        return {key: merged[key] for key in sorted(merged)}

    def load(self, window: range) -> list[Piece]:
        """Return this rank's micro-batches in these global batches."""
        self.step.loads(self.batches.samples)
        return [each for batch in window for each in self.batches.pieces(batch, self.step.index, self.step.size)]

    def seed(self, *place: int | str) -> None:
        """Seed the global generators for a place in this epoch, such as a micro-batch, on whichever rank it runs."""
        self._generators.seed_alike(self.batches.seed, self.batches.epoch, *place)

    def micro_batches(self, pieces: Sequence[Piece], shares: Mapping[int, float]) -> Iterator[Piece]:
        """Yield the micro-batches that have a share, for one backward pass each. See `shares_of`."""
        scaled = self.step.micro_batches(list(range(len(pieces))), 1, weight=lambda at: shares[pieces[at[0]].number])
        self.step.weigh(self.step.weight, round(sum(shares.values())))
        return (pieces[at] for (at,) in scaled)

    def average(self, factor: float) -> None:
        """Give all ranks the mean gradient of the global batches, times `factor`."""
        self.step.average()
        gradients = [each.grad for group in self._optimizer.param_groups for each in group["params"]]
        if factor != 1 and (gradients := [each for each in gradients if each is not None]):
            scale_each(gradients, factor)

    def commit(self) -> None:
        """End the transaction, and step the optimizer if it has gradients. This returns only if it is committed."""
        assert self._outbox is not None
        self.step.__exit__(None, None, None)
        self._is_open = False
        next(self._turns)
        if self._trainer.position == self.step.position:
            raise _Rejected
        self._outbox.begin(self._trainer.position, is_writer=self.is_first)
        for write in self._deferred:
            self._outbox.put(write)

    def output(self, write: Write, *, is_written: bool = False, may_repeat: bool = False) -> None:
        """Have one rank call `write`, after the present transaction is committed. All ranks call this.

        Args:
            write: Writes a line of a log, or a file.
            is_written: The first rank has written it already, so only a successor may have to.
            may_repeat: Call it at once, even within a transaction, whose retry may call it again.
        """
        if self._outbox is not None and self._is_open and not (is_written or may_repeat):
            self._deferred.append(write)
        elif self._outbox is not None and not self._is_open and hasattr(self, "step"):
            self._outbox.put(write, is_written=is_written)
        elif self.is_first and not is_written:
            write()

    def finish(self) -> None:
        """Commit the last transaction, which confirms the output of the one before."""
        self.commit()
        self._is_over = True
        if self._ended_with is None:
            self._ended_with, self._has_trained = self._settings, True

    @property
    def has_ended(self) -> bool:
        """Whether the training has come to its end, perhaps in an earlier launch."""
        return self._ended_with is not None

    def reopen(self) -> None:
        """Note that a training which had ended goes on."""
        self._ended_with = None

    def _check_ending(self) -> None:
        folder = Settings().checkpoint() or self._options["checkpoint"]
        if self._ended_with != self._settings:
            raise RefusalError(
                f"{folder} holds a training that has ended, and had other hyperparameters. To train anew, delete that "
                "folder, or give the Trainer another one"
            )
        if not self._has_trained and self._trainer.first:
            logger.warning("this training had ended already, and its result is loaded. To repeat it, delete %s", folder)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the data, the loop and the callbacks."""
        return {"batches": self.batches.progress(), "ended": self._ended_with, **self._program.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load that state."""
        self.batches.restore(state["batches"])
        self._ended_with = state["ended"]
        self._program.load_state_dict(state)


def shares_of(weights: Mapping[int, float], ranks: int) -> dict[int, float]:
    """Return each micro-batch's fraction of its global batch, given their weights by `Piece.number`."""
    totals = Counter[int]()
    for number, weight in weights.items():
        totals[number // ranks] += weight  # type: ignore[assignment]
    return {number: weight and weight / totals[number // ranks] for number, weight in weights.items()}
