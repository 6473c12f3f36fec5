"""The single values that a training can read, by name: for the parts that let a new launch change them."""

import copy
import os
import re
import sys
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain
from typing import Any

import xxhash

from coxless._internal.state.values import Values
from coxless.protocol.variables import path_variable
from coxless.savepoints._internal import clocks
from coxless.savepoints._internal.introspection.kinds import ATOMS, Kind, contents, fill, kind_of
from coxless.savepoints._internal.plain import OPAQUE, is_assignable, plain
from coxless.savepoints.inferred_state.script import places, timers
from coxless.savepoints.inferred_state.script.places import Place, fields_of
from coxless.savepoints.inferred_state.variables.baseline import Baseline
from coxless.savepoints.inferred_state.variables.carrier import Carrier, carrier_of
from coxless.savepoints.inferred_state.variables.watched import overwrite
from coxless.savepoints.rank.client.client import Client
from coxless.savepoints.rank.parts.part import Draft, LoopStart, Part, Resume
from coxless.savepoints.rank.state.settings import Settings
from coxless.savepoints.rank.state.tensors import Tensors
from coxless.savepoints.rank.state.things import Things

TRACKED = "<tracked>"
"""Begins the path of each place that a tracked object restores."""
_NAMED_IN_SOURCE = re.compile(r"""["']([A-Z][A-Z0-9_]*)["']""")
_OF_THE_LAUNCHER = ("MASTER_", "COXLESS_", "TORCHELASTIC_", "SLURM_")


class Scope(Part):
    """Reads those values, tells whether the script was edited, and assigns what the other parts have decided."""

    def __init__(self, client: Client, things: Things, tensors: Tensors, settings: Settings, values: Values) -> None:
        self._client, self._things, self._tensors, self._settings = client, things, tensors, settings
        self._values = values
        self._carriers: list[Carrier] = []
        self._digest = ""
        self.built: dict[str, Any] = {}
        """The plain value of each variable and attribute when the outermost loop began, by path."""
        self.fresh = assignable(self.tracked())
        """The values that the script has given in this start, as they would be without a resume."""

    @property
    def baseline(self) -> Baseline:
        """What the outermost loop reaches."""
        return self._carriers[0].baseline

    def carried(self) -> Iterator[Place]:
        """Yield the variables, and the attributes of all that the outermost loop reaches."""
        return chain(places.variables(), places.attributes(self.baseline, list(self.baseline.watched)))

    def changed(self) -> Iterator[Place]:
        """Yield the variables, and the attributes of the objects that a loop or a resume has changed."""
        owners = dict.fromkeys(key for each in self._carriers for key in each.baseline.changed)
        return chain(places.variables(), places.attributes(self.baseline, owners))

    def tracked(self) -> Iterator[Place]:
        """Yield the hyperparameters, the named values, the tracked objects' attributes, and the layers' flags."""
        owners: dict[str, Any] = {"state": self._values} | self._things.stateful
        for name, optimizer in self._things.optimizers.items():
            owners |= {f"{name}.param_groups[{number}]": each for number, each in enumerate(optimizer.param_groups)}
        for name, owner in owners.items():
            for each in fields_of(TRACKED + name, name, owner):
                is_setting = owner is self._values or not (each.name.startswith("_") or type(each.value) is str)
                if is_setting and is_assignable(each.value):
                    yield each._replace(label=f"{name}.{each.name}")
        for flag, layers in (("training", self._settings.modules), ("requires_grad", self._tensors.parameters)):
            for name, layer in layers.items():
                label = f"{name or 'model'}.{flag}"
                yield Place(TRACKED + label, label, flag, getattr(layer, flag), partial(setattr, layer, flag))

    def begin_loop(self, loop: LoopStart, resume: Resume | None) -> None:
        """Note what the set-up has built, before any variable is restored."""
        self._carriers[loop.depth :] = [carrier_of(loop.variables)]
        if loop.depth:
            return
        found = list(self.carried())
        self.built = read(found)
        self.fresh |= assignable(found) if resume is not None else {}
        if not self._digest:
            self._digest = self._digest_of(found)
            if resume is not None and self.takes_edits:
                resume.context.is_script_edited = resume.own.get("script", self._digest) != self._digest

    @property
    def takes_edits(self) -> bool:
        """Whether this start resumes an earlier launch. Within one launch a fault must change nothing."""
        return self._client.is_new_launch and not self._client.replays

    def is_reading(self, value: object) -> bool:
        """Return whether a clock has shown this value in this start."""
        return clocks.clock_of(value, self._client.began) is not None

    def _digest_of(self, found: list[Place]) -> str:
        """A hash of the script's source and arguments, the environment variables that it names, and its settings."""
        texts = timers.sources(self.baseline)
        named = {
            each for text in texts for each in _NAMED_IN_SOURCE.findall(text) if not each.startswith(_OF_THE_LAUNCHER)
        }
        settings = {
            each.path: each.value
            for each in found
            if each.path in self.built and is_assignable(each.value) and not self.is_reading(each.value)
        }
        named_tuples = (each for each in found if issubclass(type(each.value), tuple) and each.path not in settings)
        settings |= {each.path: [one for one in each.value[:256] if type(one) in ATOMS] for each in named_tuples}
        environment = [path_variable(name, os.environ) for name in sorted(named)]
        return xxhash.xxh3_64_hexdigest(ascii([texts, sys.argv[1:], environment, sorted(settings.items())]).encode())

    def save(self, draft: Draft) -> None:
        """Add that hash."""
        draft.own["script"] = self._digest

    def amend(self, resume: Resume) -> None:
        """Assign the new values."""
        for each in [*self.carried(), *self.tracked()] if resume.amendments else ():
            if each.path in resume.amendments:
                assign(each, resume.amendments[each.path])


def read(found: Iterable[Place]) -> dict[str, Any]:
    """Return the plain values among these places, by path."""
    return {each.path: value for each in found if (value := plain(each.value)) is not OPAQUE}


def assignable(found: Iterable[Place]) -> dict[str, Any]:
    """Return copies of the plain values and small tensors, which `assign` can put back later, by path."""
    return {each.path: _copied(each.value) for each in found if plain(each.value) is not OPAQUE}


def _copied(value: Any) -> Any:
    if type(value) in ATOMS:
        return value
    return value.detach().to("cpu", copy=True) if kind_of(type(value)) is Kind.TENSOR else copy.deepcopy(value)


def assign(place: Place, value: Any) -> None:
    """Give a place a value. A container or a tensor is filled in place, since other names may refer to it."""
    cls = type(value)
    if type(place.value) is cls and cls in (list, set, dict):
        fill(place.value, list(contents(value)))
    elif type(place.value) is cls and kind_of(cls) in (Kind.TENSOR, Kind.ARRAY) and value.shape == place.value.shape:
        overwrite(place.value, value)
    else:
        place.assign(value)
