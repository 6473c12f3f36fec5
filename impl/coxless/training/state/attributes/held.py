"""Holds the plain attributes of a model's modules, and of their `config` objects, as training state.

An attribute is state once it has changed since the script's set-up. So a rank keeps its own device, and an edit of the
script applies at a resume. What a process makes for itself, such as a cache that cannot be saved, is only rolled back.
"""

import dataclasses
from argparse import Namespace
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from coxless._internal.pytorch.private import version_of
from coxless._internal.trees.mapping import ATOMS, copy_of
from coxless._internal.trees.pieces import same_bits
from coxless.training.rules import modules as rules
from coxless.training.state.attributes.shallow import Shallow, Unchanged, assign
from coxless.training.state.attributes.values import MISSING, Kind, decoded, encoded, kind_of
from coxless.training.state.attributes.wiring import Wiring
from coxless.training.state.containers import MUTABLE

ATTRIBUTES = "attributes"
"""The key in a state dict. It is left out while no attribute has changed."""
_COMPARED = 1 << 20
"""In bytes. A write into a larger tensor of the set-up is seen only by its version counter."""

type Key = tuple[str, str]
"""The dotted path of a module or of an object on it, and the name of an attribute."""
type Changes = dict[Key, Any]


class _Start(NamedTuple):
    """An attribute as the set-up has left it."""

    value: Any
    earlier: dict[int, Any]
    """Copies of its containers and small tensors, by `id`."""
    tensors: list[tuple[Tensor, int]]
    """Its tensors, with their version counters."""


class ModuleAttributes:
    """The plain attributes of a model. The set-up ends at the first `snapshot` or `load`."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._wiring: Wiring | None = None
        self._seen: dict[str, Shallow] = {}
        self._busy: set[str] = set()  # the owners that have changed before. `_calm` checks all others at once
        self._calm = Unchanged([])
        self._with_tensors: list[str] = []
        self._starts: dict[Key, _Start] = {}  # of the held attributes, and of those with tensors
        self._held: set[Key] = set()
        self._own: set[Key] = set()  # those that each process makes for itself
        self._rebuilt: Counter[Key] = Counter()  # in how many loop bodies an opaque value was replaced
        self._bodies = 0
        self._is_after_body = False

    # -- steps

    def snapshot(self) -> list[Tensor]:
        """Accept the changes since the last snapshot, and take a new one. Return the tensors that need a backup."""
        self._accept()
        assert self._wiring is not None
        self._wiring.copy_parameters()
        tensors = ((path, *each) for path in self._with_tensors for each in self._seen[path].tensors.items())
        return list({id(each): each for *key, held in tensors if tuple(key) not in self._own for each in held}.values())

    def roll_back(self) -> None:
        """Restore the snapshot's attributes, submodules and hooks. The contents of tensors are left to the caller."""
        if self._wiring is not None:
            self._wiring.restore()
        for each in self._seen.values():
            each.restore()
        self._is_after_body = False

    def check(self, *, has_samples: bool) -> None:
        """Raise LoopRuleError if the loop body has left a change that a restarted rank would lack."""
        assert self._wiring is not None
        changes, is_first = self._changes(), not self._bodies
        if not self._wiring.is_current():
            flags = {key for key, value in changes.items() if value is True}
            now = Wiring(self._model)
            rules.check_submodules(self._wiring.types, now.types)
            if rules.check_hooks(self._wiring.hooks, now.hooks, is_first=is_first, is_guarded=bool(flags)):
                self._own |= flags
        for key, value in changes.items():
            if key not in self._own and kind_of(value) is Kind.OPAQUE and kind_of(self._then(key)) is not Kind.GRAPH:
                old = None if (then := self._then(key)) is MISSING else then
                rules.check_replacement(".".join(filter(None, key)), old, value, is_first=is_first)
                self._own.add(key)
        self._is_after_body = has_samples

    def _then(self, key: Key) -> Any:
        return self._seen[key[0]].values.get(key[1], MISSING)

    def _changes(self) -> Changes:
        """Return the present value of each attribute that differs from the snapshot."""
        if self._wiring is None:
            return {}
        paths = self._busy if self._calm else self._seen
        owners = {path: self._seen[path].owner for path in paths}
        if not self._wiring.is_current() or any(map(self._has_other_objects, owners)):
            owners = {path: owner for path, owner in self._owners().items() if path in self._seen}
        return {
            (path, name): value
            for path, owner in owners.items()
            for name, value in self._seen[path].changes(owner).items()
        }

    def _has_other_objects(self, path: str) -> bool:
        """Whether an object on the module at `path`, such as its `config`, was replaced."""
        seen = self._seen[path]
        names = (name for name, value in seen.values.items() if vars(seen.owner).get(name) is not value)
        return any(_below(path, name) in self._seen for name in names)

    def _owners(self) -> dict[str, object]:
        """Return the modules, and the objects on them whose attributes count too, by path."""
        owners: dict[int, tuple[str, object]] = {}
        for path, module in self._model.named_modules():
            owners[id(module)] = path, module
            for name, value in vars(module).items():
                if type(value) not in ATOMS and _is_part_of(module, value) and (path, name) not in self._own:
                    owners.setdefault(id(value), (_below(path, name), value))
        return dict(owners.values())

    def _new_state(self, changes: Changes) -> set[Key]:
        """Return which of the changed attributes become state. The others are made anew by each process."""
        kinds = {key: kind_of(value) for key, value in changes.items() if key not in self._held}
        # What changes along with a cache that cannot be saved describes that cache, as its length does.
        caches = {key[0] for key, kind in kinds.items() if kind is Kind.OPAQUE and self._is_cache(key)}
        data = (key for key, kind in kinds.items() if kind is Kind.DATA and key[0] not in caches)
        return {key for key in data if key not in self._own and kind_of(self._then(key)) is not Kind.GRAPH}

    def _is_cache(self, key: Key) -> bool:
        """Whether a loop body has made this opaque value, but not each body."""
        return key in self._own and not 0 < self._bodies == self._rebuilt[key]

    def _accept(self, *, holds: bool = True) -> None:
        """Make the present attributes the snapshot. With `holds`, the changed ones become state."""
        changes = self._changes()
        for key in self._new_state(changes) if holds else ():
            self._hold(key)
        for key, value in changes.items():
            if kind_of(value) is Kind.GRAPH or kind_of(self._then(key)) is Kind.GRAPH:
                self._own.add(key)
            if key in self._own:
                self._rebuilt[key] += self._is_after_body
                self._held.discard(key)
            if key not in self._held:
                self._starts.pop(key, None)
        self._bodies, self._is_after_body = self._bodies + self._is_after_body, False
        self._look_again({path for path, _ in changes})

    def _hold(self, key: Key) -> None:
        self._held.add(key)
        if key not in self._starts:
            self._starts[key] = _Start(self._then(key), self._seen[key[0]].earlier(), [])

    def _look_again(self, changed: set[str]) -> None:
        is_rewired = self._wiring is None or not self._wiring.is_current() or any(map(self._has_other_objects, changed))
        if is_rewired:
            known, self._wiring = set(self._seen), Wiring(self._model)
            self._seen = {path: Shallow(owner) for path, owner in self._owners().items()}
            self._busy &= self._seen.keys()
            self._starts = {key: start for key, start in self._starts.items() if key[0] in self._seen}
            self._held &= self._starts.keys()
            for path in self._seen.keys() - known:
                self._note_tensors(path)
        elif not self._calm:
            self._busy |= {path for path, each in self._seen.items() if not Unchanged([each])}
        self._seen.update({path: Shallow(self._seen[path].owner) for path in self._busy})
        if is_rewired or not self._calm:
            self._calm = Unchanged(each for path, each in self._seen.items() if path not in self._busy)
            self._with_tensors = [path for path, each in self._seen.items() if each.tensors or path in self._busy]

    def _note_tensors(self, path: str) -> None:
        """Record the tensors of an owner as the set-up has left them, so that `_written` finds writes into them."""
        seen = self._seen[path]
        for name, tensors in seen.tensors.items():
            if (path, name) not in self._starts and (path, name) not in self._own:
                copies = {id(each): copy_of(each) for each in tensors if each.nbytes <= _COMPARED}
                counted = [(each, version_of(each)) for each in tensors]
                self._starts[path, name] = _Start(seen.values[name], seen.earlier() | copies, counted)

    def _written(self, earlier: Mapping[int, Tensor]) -> Iterator[Key]:
        """Yield the attributes that are not held yet, and whose tensors have other contents than at the set-up."""
        for key, (_, copies, tensors) in self._starts.items():
            if key not in self._held and any(
                not same_bits(earlier.get(id(each), each), copies[id(each)])
                if id(each) in copies
                else version_of(each) != version
                for each, version in tensors
            ):
                yield key

    # -- saving and loading

    def state_dict(self) -> dict[str, Any]:
        """Return the attributes that are state, under the key `ATTRIBUTES`. The result is empty if there are none."""
        changes = self._changes()
        keys = {*self._held, *self._new_state(changes), *self._written({})}
        return self._saved({key: changes.get(key, self._then(key)) for key in keys}, {})

    def earlier_state(self, tensors: Mapping[int, Tensor]) -> dict[str, Any]:
        """As `state_dict` at the time of the snapshot. `tensors` has copies of those written since, by `id`."""
        keys, earlier = {*self._held, *self._written(tensors)}, dict(tensors)
        for path in {path for path, _ in keys}:
            earlier |= self._seen[path].earlier()
        return self._saved({key: self._then(key) for key in keys}, earlier)

    def _saved(self, values: Changes, earlier: Mapping[int, Any]) -> dict[str, Any]:
        saved: dict[str, dict[str, Any]] = {}
        for key in sorted(values):
            value, start = values[key], self._starts[key].value if key in self._starts else self._then(key)
            with suppress(TypeError):  # it has become a result of a forward pass
                entry = [encoded(value, earlier), value is start and isinstance(value, (Tensor, *MUTABLE))]
                saved.setdefault(key[0], {})[key[1]] = entry
        return {ATTRIBUTES: saved} if saved else {}

    def load(self, state: Mapping[str, Any], device: torch.device) -> None:
        """Load the attributes from a training state. Those that only this process holds become as at its set-up.

        A container or a tensor of the set-up is loaded in place, if the saved attribute still had that object. Other
        tensors from a GPU go to `device`.
        """
        self._accept(holds=self._is_after_body)  # else the script has made the changes, and it knows best
        self._held.update(list(self._written({})))
        saved = {(path, name): each for path, held in state.get(ATTRIBUTES, {}).items() for name, each in held.items()}
        saved = {key: each for key, each in saved.items() if key[0] in self._seen}
        for key in self._held - saved.keys():
            value, earlier, _ = self._starts.pop(key)
            with suppress(TypeError):  # an opaque value needs no copy
                value = decoded(encoded(value, earlier), device, value)
            assign(self._seen[key[0]].owner, key[1], value)
        self._held, self._own = set(), self._own - saved.keys()
        for key, (each, is_in_place) in saved.items():
            self._hold(key)
            value = decoded(each, device, self._starts[key].value if is_in_place else None)
            assign(self._seen[key[0]].owner, key[1], value)
            if is_in_place and value is not self._starts[key].value:
                self._starts[key] = _Start(value, {}, [])
        self._look_again(set())
        for path in self._with_tensors:
            self._note_tensors(path)


def _below(path: str, name: str) -> str:
    return f"{path}.{name}" if path else name


def _is_part_of(module: nn.Module, value: object) -> bool:
    """Whether the attributes of an object on a module count: it holds options, or comes from the module's authors."""
    if not isinstance(getattr(value, "__dict__", None), dict) or isinstance(value, (nn.Module, Tensor, *MUTABLE)):
        return False
    if isinstance(value, SimpleNamespace | Namespace) or dataclasses.is_dataclass(value):
        return True
    package, own = (type(each).__module__.partition(".")[0] for each in (value, module))
    return package != "torch" and (package in (own, "__main__") or type(value).__name__.endswith("Config"))
