"""The state that callbacks, layers and subclasses of Trainer keep in their attributes. It belongs to one rank."""

from __future__ import annotations

import inspect
import io
import logging
import os
from collections import Counter
from collections.abc import Callable, Iterator, Set
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset
from transformers.trainer_callback import ExportableState

from coxless.integrations.changes import Changes
from coxless.integrations.transformers.requirements import assigned_by
from coxless.integrations.trees import NotPlainError, decode, encode, is_plain
from coxless.training.state.transfer import digest_of, pack

State = dict[str, dict[str, Any]]
"""Trees, by owner and name."""

LARGE = 1 << 20
"""Bytes. So much at each step is worth a warning."""
_MEASURE_EVERY = 256
_LIBRARIES = ("transformers", "accelerate", "peft", "datasets", "tokenizers", "coxless")
_HANDLES = (io.IOBase, os.PathLike, logging.Logger, torch.device, torch.dtype, Dataset, DataLoader, Optimizer)


def is_from_a_library(kind: type) -> bool:
    """Whether a class is one of the framework's, and not the script's."""
    return kind.__module__.partition(".")[0] in _LIBRARIES


class Layers(Changes):
    """The attributes of a model's layers that change in training, such as a dropout's `p`."""

    advice = "If results do not depend on it, name it in the class's not_carried"

    def __init__(self, model: nn.Module, warn: Callable[..., None]) -> None:
        # The Trainer sets the mode at each step, and puts the others on the model in each entry.
        ignored = {*vars(nn.Module()), "forward", "_original_forward", "_is_accelerate_prepared", "neftune_noise_alpha"}
        super().__init__(dict(model.named_modules(prefix="model")), ignored, warn)

    def _changed(self, path: str) -> dict[str, Any]:
        changed, kind = super()._changed(path), type(self.owners[path])
        left_out = set(getattr(kind, "not_carried", ()))
        if changed and any(map(is_from_a_library, kind.__mro__)):
            # The framework notes in these what it has done to this very object, such as installing hooks.
            left_out |= {name for name in changed if name.startswith("_") and name not in self._initial[path]}
        return {name: each for name, each in changed.items() if name not in left_out}


class Attributes:
    """Takes and restores the plain attributes of a trainer's callbacks, and those that its subclass adds."""

    def __init__(self, trainer: Any, warn: Callable[..., None]) -> None:
        self._trainer, self._warn = trainer, warn
        libraries = [each for each in type(trainer).__mro__ if is_from_a_library(each)]
        self._framework = frozenset(name for each in libraries for name in (*assigned_by(each), *vars(each)))
        self._count = 0

    def state_dict(self) -> State:
        """Copies of them, by owner and name."""
        thorough, self._count = self._count % _MEASURE_EVERY < 2, self._count + 1
        state: State = {}
        for key, owner in self._owners():
            state[key] = trees = {}
            for name, value in self._own(owner).items():
                try:
                    trees[name] = encode(value)
                except NotPlainError as error:
                    if thorough and not self._needs_no_carrying(value):
                        self._tell(owner, name, f"is not carried over a fault: it is or holds {error.what}")
                else:
                    if thorough and _bytes(trees[name]) > LARGE:
                        self._tell(owner, name, "is large, and goes to all ranks at each step")
        return state

    def load_state_dict(self, state: State, leave: Set[tuple[str, str]]) -> None:
        """Put them back, but for those to leave. An open file or the like stays, whatever stood in its place."""
        for key, owner in self._owners():
            if key not in state:  # only some ranks have this callback
                continue
            live = self._own(owner)
            for name, tree in state[key].items():
                if (key, name) not in leave and is_plain(live.get(name)):
                    setattr(owner, name, decode(tree, self._trainer.args.device, live=live.get(name)))
            for name in live.keys() - state[key].keys():
                if live[name] is not None and name in vars(owner) and is_plain(live[name]):
                    delattr(owner, name)  # the owner has outlived an entry, in which it went further

    def _owners(self) -> Iterator[tuple[str, Any]]:
        yield "trainer", self._trainer
        for role in ("data_collator", "compute_metrics"):  # an evaluation draws from the one, and sums in the other
            given = getattr(self._trainer, role)
            owner = getattr(given, "__self__", given)
            if owner is not self._trainer and hasattr(owner, "__dict__") and not inspect.isroutine(owner):
                yield role, owner
        seen: Counter[str] = Counter()
        for callback in self._trainer.callback_handler.callbacks:
            # The framework's own callbacks hold bars and connections, which each entry makes anew.
            if isinstance(callback, ExportableState) or not is_from_a_library(type(callback)):
                name = type(callback).__qualname__
                seen[name] += 1
                yield f"{name}#{seen[name]}", callback

    def _own(self, owner: Any) -> dict[str, Any]:
        left_out = set(getattr(owner, "not_carried", ()))
        if owner is self._trainer:
            names = vars(owner).keys() - self._framework - left_out
            return {name: vars(owner)[name] for name in sorted(names)}
        exported = owner.state().get("attributes", {}) if isinstance(owner, ExportableState) else {}
        return {name: each for name, each in (exported | vars(owner)).items() if name not in left_out}

    def _needs_no_carrying(self, value: Any) -> bool:
        if isinstance(value, nn.Module):
            return value is self._trainer.model_wrapped or any(value is each for each in self._trainer.model.modules())
        return callable(value) or isinstance(value, _HANDLES) or any(map(is_from_a_library, type(value).__mro__))

    def _tell(self, owner: Any, name: str, what: str) -> None:
        attribute = f"{type(owner).__name__}.{name}"
        self._warn("%s %s. If it does not change in training, name it in the class's not_carried", attribute, what)


def digests(state: State) -> dict[tuple[str, str], str]:
    """Of each attribute in a `state_dict`, by owner and name."""
    return {(key, name): digest_of(tree) for key, trees in state.items() for name, tree in trees.items()}


def unchanged(state: State, at_start: dict[tuple[str, str], str]) -> set[tuple[str, str]]:
    """The attributes that still have these `digests`."""
    return {attribute for attribute, digest in digests(state).items() if at_start.get(attribute) == digest}


def _bytes(tree: Any) -> int:
    shape, tensors = pack(tree)
    return len(shape) + sum(int(each.nbytes) for each in tensors)
