"""The parts for what the loops change besides the tracked objects."""

from collections.abc import Callable

from torch import Tensor

from coxless.savepoints import trees
from coxless.savepoints.inferred_state.variables.carrier import Carrier, carrier_of
from coxless.savepoints.inferred_state.variables.in_place import InPlace
from coxless.savepoints.inferred_state.variables.uncarried import Uncarried
from coxless.savepoints.rank.client.client import Client
from coxless.savepoints.rank.parts.part import Draft, LoopStart, Part, Resume
from coxless.savepoints.rank.resizing.resized import lists_by_rank
from coxless.savepoints.rank.signals import Signals
from coxless.savepoints.rank.state.tensors import Tensors


class VariablesPart(Part):
    """The variables and attributes. The loops put them into the savepoint, together with their position."""

    def __init__(self) -> None:
        self._copied: list[Carrier] = []

    def begin_loop(self, loop: LoopStart, resume: Resume | None) -> None:
        """Copy the numbers that a resume may have to put back."""
        if resume is not None:
            carrier_of(loop.variables).baseline.keep_copies()
            self._copied.append(carrier_of(loop.variables))

    def save(self, draft: Draft) -> None:
        """The resume is over, so drop its copies."""
        while self._copied:
            self._copied.pop().baseline.drop_copies()

    def restore(self, resume: Resume) -> None:
        """Restore them before the weights, since they may bring layers."""
        resume.load_variables()

    def settle(self, resume: Resume) -> None:
        """Take back what the datasets have changed."""
        if resume.has_read_batches:
            resume.load_variables()


class InPlacePart(Part):
    """The large tensors, arrays and containers that the loops change in place."""

    def __init__(
        self, tensors: Tensors, uncarried: Uncarried, signals: Signals, client: Client, warn: Callable[..., None]
    ) -> None:
        self._signals, self._size = signals, client.size
        self._warn, self._tells_costs = warn, not client.rank
        self._in_place = InPlace(tensors.state_dict, uncarried)
        self._lists_by_rank: dict[tuple[int, str], list[str]] = {}

    def save(self, draft: Draft) -> None:
        """Add those that have changed."""
        draft.shared["in place"], draft.own["items"] = self._in_place.state_dict(len(draft.own["loops"]))
        draft.own["lists by rank"] = self._lists_by_rank
        if self._tells_costs and (text := self._in_place.costs.warning()):
            self._tells_costs = False
            self._warn("%s", text)

    def begin_loop(self, loop: LoopStart, resume: Resume | None) -> None:
        """Take their checksums, and restore those that the loop reaches."""
        place, baseline = (loop.depth, loop.name), carrier_of(loop.variables).baseline
        with self._signals.undone():
            self._in_place.watch(*place, baseline)
        self._lists_by_rank[place] = lists_by_rank(baseline.objects, self._size)
        if resume is not None:
            if resume.resized is not None:
                resume.resized.fit_variables(resume.own, place, baseline.objects, self._in_place.watched(*place))
            self._load(resume, strict=False)

    def restore(self, resume: Resume) -> None:
        """Restore all, and warn of those that no loop reaches."""
        self._load(resume, strict=True)

    def settle(self, resume: Resume) -> None:
        """Take back what the datasets have changed."""
        if resume.has_read_batches:
            self.restore(resume)

    def _load(self, resume: Resume, *, strict: bool) -> None:
        def fits(tensor: Tensor, view: Tensor) -> bool:
            return trees.fits(tensor, resume.saved.stored(view))

        self._in_place.load(resume.shared["in place"], resume.own.get("items", {}), fits, strict=strict)
