"""The state that may differ between ranks: values, generators, metrics, and whatever has a `state_dict`."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import nn

from coxless._internal.state.placement import moved, paths_on_device
from coxless._internal.state.values import Values
from coxless._internal.trees import generators
from coxless._internal.trees.mapping import copied, mapped
from coxless._internal.trees.packing import pack
from coxless._internal.trees.pieces import same_trees
from coxless.errors import StateMismatchError
from coxless.savepoints._internal.pytorch.state_dicts import read_state, write_state
from coxless.savepoints.rank.state.adapters import AdapterState
from coxless.savepoints.rank.state.aliases import Aliases
from coxless.savepoints.rank.state.things import Things, is_a
from coxless.savepoints.rank.state.views import by_path

LARGE = 1 << 20
"""Bytes of tensors. A larger object, such as an average of the weights, is copied only into savepoints."""


class _ExtraState(NamedTuple):
    module: nn.Module

    def state_dict(self) -> Any:
        return self.module.get_extra_state()

    def load_state_dict(self, state: Any) -> None:
        self.module.set_extra_state(state)


class Objects:
    """Copies and restores the named values, the objects with a `state_dict`, and the random generators."""

    def __init__(self, things: Things, values: Values, devices: list[torch.device], aliases: Aliases) -> None:
        self.aliases = aliases
        self._generators, self._values, self.devices = things.generators, values, devices
        self._device = devices[0]
        self.skips_equal = False
        """Whether `load` leaves an object alone whose `state_dict` is the saved one already."""
        modules = dict(things.named_modules())
        self._metrics: dict[str, Any] = {n: each for n, each in modules.items() if is_a(each, "torchmetrics", "Metric")}
        self._collections: list[Any] = [m for m in modules.values() if is_a(m, "torchmetrics", "MetricCollection")]
        self._others = things.others | {
            f"extra state of {name!r}": _ExtraState(module)
            for name, module in modules.items()
            if type(module).get_extra_state is not nn.Module.get_extra_state
        }
        for metric in self._metrics.values():
            if missing := [name for name in ("_defaults", "_update_count", "_computed") if not hasattr(metric, name)]:
                raise RuntimeError(f"this torchmetrics has no Metric.{missing[0]}: coxless is tested with version 1.9")
        for name, thing in self._others.items():
            state = read_state(thing)
            try:
                pack(mapped(state, lambda tensor: tensor))
            except TypeError as error:
                raise TypeError(f"coxless.track cannot keep the state of {name!r}: {error}") from None

    def state_dicts(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """A copy of the private state, and the large objects' state, which is not copied."""
        for collection in self._collections:
            collection.values(copy_state=False)  # metrics that share their state catch up
        states = {name: read_state(each) for name, each in self._others.items()}
        large = {name: state for name, state in states.items() if size_of(state) > LARGE}
        own = {
            "values": self._values.state_dict(),
            "others": {name: None if name in large else state for name, state in states.items()},
            "metrics": {
                name: {key: getattr(metric, key) for key in (*metric._defaults, "_update_count")}
                for name, metric in self._metrics.items()
            },
        }
        private = {
            "own": copied(own),
            "on_device": [] if self._device.type == "cpu" else paths_on_device(own),
            "large": list(large),
            "aliases": self.aliases.state_dict(),
        }
        return private, large

    def generators(self) -> dict[str, Any]:
        """The state of the process's generators, and of the tracked ones."""
        return {
            "generators": {name: generators.state_of(each) for name, each in self._generators.items()},
            "process": generators.capture(*self.devices),
        }

    def load(self, private: Mapping[str, Any], *, in_set_up: bool = False) -> None:
        """Restore the private part of `state_dicts`. in_set_up: no loop has resumed yet.

        Raises:
            StateMismatchError: An object has no state there.
        """
        own = moved(copied(private["own"]), private["on_device"], self._device)
        self._values.load_state_dict(self.aliases.restore(own["values"], private.get("aliases"), in_set_up=in_set_up))
        for kind, live in (("others", self._others), ("metrics", self._metrics)):
            if missing := [name for name in live if name not in own[kind]]:
                raise StateMismatchError(
                    f"the state does not fit the tracked objects: it has nothing for {missing[0]!r}. Track the same "
                    "objects in each start and on all ranks, or start with an empty checkpoint folder"
                )
        for name, thing in self._others.items():
            if not (
                name in private["large"] or (self.skips_equal and same_trees(read_state(thing), own["others"][name]))
            ):
                write_state(thing, own["others"][name])
        for name, metric in self._metrics.items():
            metric.reset()
            for key, value in own["metrics"][name].items():
                setattr(metric, key, value)

    def unrestored(self, private: Mapping[str, Any], large: Mapping[str, Any]) -> str:
        """Name an adapter whose `state_dict` is not the one that it has loaded; or return ""."""
        saved = private["own"]["others"] | large
        adapters = {name: each for name, each in self._others.items() if type(each) is AdapterState}
        return next((name for name, each in adapters.items() if not same_trees(read_state(each), saved[name])), "")

    def load_large(self, large: Mapping[str, Any]) -> None:
        """Restore the large objects."""
        for name, state in large.items():
            if name in self._others:
                write_state(self._others[name], state)

    def load_generators(self, private: Mapping[str, Any]) -> None:
        """Restore the generators."""
        generators.restore(private["process"], *self.devices)
        for name in self._generators.keys() & private["generators"].keys():
            generators.set_state(self._generators[name], private["generators"][name])


def size_of(tree: Any) -> int:
    """Return the bytes of the tensors in a tree."""
    return sum(each.nbytes for each in by_path(tree).values())
