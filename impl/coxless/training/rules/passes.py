"""Checks the backward passes of a loop body: their losses, their micro-batches, and what becomes of their gradients."""

from collections import Counter
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from torch import Tensor

from coxless._internal.pytorch.backward import MeanLoss, mean_losses, observe_passes
from coxless.errors import LoopRuleError
from coxless.training.data.micro_batches import MicroBatches
from coxless.training.rules import means
from coxless.training.rules.gradients import GradientWatch, has_nonzero_gradient
from coxless.training.state.structure import parameter_names
from coxless.training.state.training_state import TrainingState
from coxless.training.step import Step

FIRST_STEPS = 3
"""So many attempts of a process get the checks that cost time, or wait for the GPU."""
DROPPED = (
    "the loop body dropped its gradients after the backward pass: leave out zero_grad(). DataParallel does it after "
    "the update. To skip a batch, set step.weight = 0"
)
_CHANGED = (
    "the loop body changed the gradient of {!r} after backward(), when it was still this rank's own. Call "
    "step.average() before you clip, unscale or add noise. If you mean each rank's own gradient, pass "
    "allow_gradient_changes=True to DataParallel"
)
_ONE_BY_ONE = (
    "micro_batches() scales the gradients of the piece that it has yielded last. So call backward() on each piece "
    "before you take the next, and take them all: no list(), prefetcher, `break` or zip() of two. To tell the last "
    "piece, use len() and enumerate(). For a forward pass alone, put the loop into torch.no_grad()"
)


@dataclass
class Strictness:
    """How closely the attempts of one trainer are checked."""

    allows_changes: bool = False
    """Whether the script means to change its own gradients before their average."""
    attempts: int = 0
    """Those with a backward pass."""
    saw_an_address: bool = False
    """See `GradientWatch.saw_an_address`."""


class _Pass(NamedTuple):
    losses: list[MeanLoss]
    batch: MicroBatches | None
    number: int
    """Of the micro-batch."""


class Passes:
    """Observes the backward passes of one run of the loop body, and refuses those whose average would be wrong.

    It raises only in `check`, since a script may catch the errors of `backward()`, as it does for lack of memory.
    """

    def __init__(
        self, state: TrainingState, step: Step, strictness: Strictness, sent: Callable[[], Container[int]]
    ) -> None:
        """Begin to observe. `sent` returns the ids of the parameters whose gradients are on their way."""
        self._state, self._step, self._strictness = state, step, strictness
        self._sent: Callable[[], Container[int]] | None = sent  # None once the loop body is over
        self.is_thorough = strictness.attempts < FIRST_STEPS
        self.batches: list[MicroBatches] = []
        """What `step.micro_batches` has cut so far."""
        self._watch: GradientWatch | None = None
        self._passes: list[_Pass] = []
        self._is_counted = False
        self._broken: str | None = None
        observe_passes(self)

    @property
    def share(self) -> float | None:
        """The fraction of its batch's weight in the micro-batch that the loop body has now; None if it has none."""
        return next((each.share for each in reversed(self.batches) if each.share is not None), None)

    def before_pass(self, losses: Sequence[Any]) -> None:
        """Note the means in the loss, and the micro-batch that scales it."""
        if self._sent is None:
            return
        if self._watch is None:
            self._watch = GradientWatch(self._state.optimized())
        else:
            self._watch.before_pass()
        scaling = [each for each in self.batches if each.share is not None]
        batch = scaling[0] if scaling else None
        if len(scaling) > 1:
            self._refuse(f"a backward pass ran within two loops over micro-batches. {_ONE_BY_ONE}")
        self._passes.append(_Pass(list(mean_losses(losses)), batch, -1 if batch is None else batch.taken - 1))

    def after_pass(self) -> None:
        """Note the gradients that the pass has left."""
        if self._sent is None or self._watch is None:
            return
        strictness, has_reached = self._strictness, self._watch.after_pass()
        strictness.attempts += not self._is_counted
        self._is_counted = True
        if not strictness.allows_changes:
            self._watch.clone(self._sent, thorough=self.is_thorough or strictness.saw_an_address)
        if self._passes[-1].batch is not None:  # FSDP may keep the gradients to itself until the last piece
            return
        if not has_reached:  # the loss of another model
            self._passes[-1].losses.clear()
        elif self.batches and self.batches[-1].wants_gradients and not self._passes_of(self.batches[-1]):
            self._refuse(f"backward() came after the micro-batches were taken, and not for one of them. {_ONE_BY_ONE}")

    def end(self) -> None:
        """Stop observing, and let go of the gradients, since the loop body has ended or was left."""
        self._sent = None
        self._check_gradients()
        for batch in self.batches:
            passes = self._passes_of(batch)
            if batch.share and batch.taken > 1 and passes.pop(batch.taken - 1, 0) > max(passes.values(), default=0):
                self._refuse(f"a backward pass after the loop was scaled like its last micro-batch. {_ONE_BY_ONE}")
            batch.close()

    def check(self, *, counts: bool, is_global: bool) -> means.Ratios:
        """Check the passes since the last call, before their average. Return what the ranks have to compare.

        Args:
            counts: Whether this rank's gradients get into the average. If not, nothing can be wrong.
            is_global: Whether the loss may be that of all ranks' samples.

        Raises:
            LoopRuleError: The average would be wrong, at least with more ranks or fewer.
        """
        self._check_gradients()
        ratios = means.Ratios()
        if counts and self._step.weight > 0:
            for batch in self.batches:
                self._check_pieces(batch)
            if self._broken is None and not is_global:
                ratios = self._check_means()
            if self._broken is not None and any(each.grad is not None for each in self._state.optimized()):
                raise LoopRuleError(f"position {self._step.position}: {self._broken}")
        self._broken, self._passes = None, [each._replace(losses=[]) for each in self._passes]
        return ratios

    def _refuse(self, reason: str) -> None:
        self._broken = self._broken or reason

    def _passes_of(self, batch: MicroBatches) -> Counter[int]:
        return Counter(each.number for each in self._passes if each.batch is batch)

    def _check_gradients(self) -> None:
        watch, self._watch = self._watch, None
        if watch is None or self._strictness.allows_changes:
            return
        if (parameter := watch.changed()) is not None:
            name = parameter_names(self._state.model, self._state.optimizer).get(id(parameter))
            is_dropped = not any(map(has_nonzero_gradient, self._state.optimized()))
            self._refuse(DROPPED if is_dropped else _CHANGED.format(name))
        self._strictness.saw_an_address |= watch.saw_an_address

    def _check_pieces(self, batch: MicroBatches) -> None:
        if passes := self._passes_of(batch):
            for number in (number for number, share in enumerate(batch.shares) if share and number not in passes):
                self._refuse(f"micro-batch {number + 1} of {len(batch)} had no backward pass. {_ONE_BY_ONE}")

    def _check_means(self) -> means.Ratios:
        weight, cut = float(self._step.weight), self._step._cut
        usual = 1 if cut is None else cut[0]
        passes = [each for each in self._passes if each.batch is None or each.batch.shares[each.number]]
        found = [(each, means.counts_of(loss)) for each in passes for loss in each.losses]
        totals = [means.total_of(counts) for _, counts in found]
        rows = [each.weight for each in self.batches if each.is_by_rows and self._passes_of(each)]
        if rows and weight not in (usual, sum(rows), *rows):
            # Right only if all samples have equally many terms, which a loss of the script's own does not show.
            sizes = [(counts.numel(), each.batch.rows[each.number]) for each, counts in found if each.batch is not None]
            if not sizes or any(size % max(samples, 1) for size, samples in sizes):
                self._refuse(
                    f"step.weight is {weight:g}, but micro_batches() weights its pieces by their rows. For a mean over "
                    "tokens that is wrong whenever there are several pieces, as after the death of a rank. Pass "
                    "weight=, a function that counts the tokens of a micro-batch"
                )
        for (each, counts), total in zip(found, totals, strict=True):
            if each.batch is not None:
                if each.batch.is_by_rows:
                    self._check_even(counts, total, each.batch.rows[each.number])
            elif weight == usual and not self._is_weight(totals, counts):
                self._check_even(counts, total, int(usual) if cut is not None and len(self._passes) == 1 else None)
        # With several losses, or an accumulation of the script's own, it is not known which weight is meant for which.
        batch, *others = {each.batch for each in passes} or {None}
        pieces = {each.number for each in passes}
        if others or not found or len(pieces) < len(passes) or any(len(each.losses) != 1 for each in passes):
            return means.Ratios()
        shares = [1.0 if batch is None else batch.shares[each.number] for each in passes]
        triples = zip(totals, found, shares, strict=True)
        return means.ratios_of([(total, counts.numel(), share * weight) for total, (_, counts), share in triples])

    def _is_weight(self, totals: list[Any], counts: Tensor) -> bool:
        """Whether `step.weigh` may have been given the denominator of a mean, or that of all together."""
        if not (counts.is_cpu or self.is_thorough):
            return True
        return any(means.is_close(float(each), self._step.weight) for each in (*totals, sum(totals)))

    def _check_even(self, counts: Tensor, total: Any, samples: int | None) -> None:
        if not (counts.is_cpu or self.is_thorough) or (not counts.is_floating_point() and total == counts.numel()):
            return
        if not means.is_even(counts, samples):
            self._refuse(
                "the loss is a mean with ignored targets or class weights, in which the samples do not count alike, "
                f"and it is weighted by its samples. {means.WAY_OUT}"
            )
