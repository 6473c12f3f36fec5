"""Saves and restores the changes of the objects in a baseline. `Carried` and `Attributes` fill that."""

from collections.abc import Callable, Iterable, Mapping
from itertools import chain, islice
from typing import Any, override

from torch import Tensor, nn

from coxless._internal.pytorch.dtensors import local
from coxless.savepoints._internal.introspection.kinds import NotCarriedError
from coxless.savepoints.inferred_state.variables.baseline import Baseline
from coxless.savepoints.inferred_state.variables.changes import apply, change_of, declared, undeclared, undo
from coxless.savepoints.inferred_state.variables.decoding import Decoder
from coxless.savepoints.inferred_state.variables.encoding import Encoder
from coxless.savepoints.inferred_state.variables.in_place import InPlace, shows_position
from coxless.savepoints.inferred_state.variables.uncarried import Uncarried, has_position
from coxless.savepoints.rank.extensions.variables import Variables

_IN_PLACE, _DECLARED = "in place", "declared"


class Carrier:
    """The objects below some roots.

    Args:
        who: The subject of its warnings.
        home: The package of the script.
        left_alone: Objects that are saved in another way.
        warn: Called like `Logger.warning` for what cannot be carried.
    """

    def __init__(self, who: str, home: str, left_alone: Iterable[object], warn: Callable[..., None]) -> None:
        self._left_alone = list(left_alone)
        self.uncarried = Uncarried(who, set(map(id, self._left_alone)), warn)
        self.baseline = Baseline(home, self._left_alone)
        self.baseline.defer_insides()
        self.objects: Mapping[str, Any] = {}
        """What the roots reach outside of modules, loaders and the objects of libraries, by path."""
        self.restored: Mapping[int, Any] = {}
        """From a `load` to the next `tree`: the objects that it has made, by their saved ids."""
        self._encoder = Encoder(self.baseline, self.uncarried.resumes)
        self._in_place: InPlace | None = None

    def complete(self, roots: Mapping[str, object], *, alone: bool, lasting: bool = False) -> None:
        """Adds the last roots. alone, lasting: as for `Attributes`."""
        baseline = self.baseline
        self.objects = dict(baseline.objects)
        baseline.add_insides()
        for path, root in roots.items():
            baseline.add(path, root, outlives=True)
        if not lasting:
            baseline.add_computed_globals()
        for path, value in islice(baseline.objects.items(), len(self.objects), None):
            if not shows_position(value):
                self.note_position(path, value)
        if alone or lasting:
            baseline.keep_copies()
        if alone:
            tracked = [each for each in self._left_alone if isinstance(each, nn.Module)]
            weights: list[Tensor] = [one for each in tracked for one in chain(each.parameters(), each.buffers())]
            self._in_place = InPlace(lambda: weights, self.uncarried)
            self._in_place.watch(0, "", baseline)
        self._left_alone = []
        self.uncarried.tell()

    def note_position(self, path: str, value: Any) -> None:
        """Names the value if it is an iterator that does not resume."""
        if has_position(value) and id(value) not in self.baseline.left_alone and not self.uncarried.resumes(value):
            self.uncarried.add(path, "", value)

    def encoded(self, value: Any) -> Any:
        """The tree of a value, whose parts the next `tree` has. Raises NotCarriedError."""
        return self._encoder.value(value)

    def tree(self, variables: dict[str, Any]) -> dict[str, Any]:
        """These variables and all changes, as a tree that shares nothing with the objects."""
        self.restored = {}
        changes, names = self._changes()
        tree: dict[str, Any] = {"variables": variables, "changes": changes, _IN_PLACE: None}
        if names:
            tree[_DECLARED] = names
        tree["rare"] = self._encoder.finish()
        for path, what in self.baseline.lost_changes().items():
            self.uncarried.add(path, what)
        if self._in_place is not None:
            tensors, rest = self._in_place.state_dict(1)
            tree[_IN_PLACE] = {key: local(each).detach().to("cpu", copy=True) for key, each in tensors.items()}, rest
        self.uncarried.tell()
        return tree

    def _changes(self) -> tuple[dict[str, Any], dict[str, list[str]]]:
        """Returns the changes, and their `declared` fields, by path."""
        changes, names = {}, {}
        for watched in self.baseline.changes():
            try:
                changes[watched.path] = change_of(watched, self._encoder, self.uncarried)
                if keys := declared(changes[watched.path], watched):
                    names[watched.path] = keys
            except NotCarriedError as error:
                self.uncarried.add(watched.path, error)
        return changes, names

    def load(self, tree: Mapping[str, Any], *, reuse: bool, exactly: bool) -> Decoder:
        """Makes the changes of a tree, and returns the decoder for its variables.

        exactly: takes back the other changes, unless an older release has written the tree, which left out some.
        """
        baseline = self.baseline
        for path, change in self._changes()[0].items() if exactly and is_complete(tree) else ():
            if watched := baseline.mark(path):
                undo(change, tree["changes"].get(path), watched)
        decoder = Decoder(baseline, tree["rare"], reuse=reuse)
        self.restored = decoder.made
        for path, change in tree["changes"].items():
            try:
                if watched := baseline.mark(path):
                    apply(change, watched, decoder, self.uncarried)
                    self.uncarried.unnamed |= undeclared(change, watched, tree.get(_DECLARED, {}).get(path, []))
                elif id(baseline.find(path)) not in baseline.left_alone:
                    decoder.overwrite(path, change)
            except NotCarriedError as error:
                self.uncarried.add_unrestored(path, error)
        if self._in_place is not None and tree.get(_IN_PLACE):
            self._in_place.load(*tree[_IN_PLACE], strict=True)
        return decoder

    def close(self) -> None:
        """Lets go of the objects."""
        self.baseline, self.objects, self.restored, self._in_place = Baseline("", ()), {}, {}, None
        self._encoder = Encoder(self.baseline, self.uncarried.resumes)


class CarriedVariables(Variables):
    """The base of `Carried` and `Attributes`."""

    carrier: Carrier

    @override
    def reached(self) -> Mapping[str, Any]:
        return self.carrier.baseline.objects

    @override
    def paths(self) -> Mapping[int, str]:
        return self.carrier.baseline.paths

    @override
    def restored(self) -> Mapping[int, Any]:
        return self.carrier.restored

    @override
    def modules(self) -> Mapping[str, nn.Module]:
        return self.carrier.baseline.modules


def carrier_of(variables: Variables) -> Carrier:
    """Return the carrier of a loop that the inference watches."""
    assert isinstance(variables, CarriedVariables)
    return variables.carrier


def is_complete(tree: Mapping[str, Any]) -> bool:
    """Whether all that is not in the tree was unchanged, or named in a warning."""
    return _IN_PLACE in tree
