"""The calls of evaluate(), predict() and save_model() before train(). A re-entry gets their first results.

They are about the model before the training. One that is made outside of the function is not that model any more.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar, cast
from weakref import WeakKeyDictionary

from transformers.trainer_utils import PredictionOutput

from coxless.errors import StateMismatchError
from coxless.integrations.trees import NotPlainError, decode, encode
from coxless.training.elastic.entry import Entry, Resumed

R = TypeVar("R")


class Prelude:
    """Those calls in one entry, on any Trainer."""

    def __init__(self, entry: Entry) -> None:
        self._position, self._made, self._within = entry.position, 0, False
        self.over = False
        """Whether train() has been called."""
        self.calls: list[list[Any]] = []
        """For each: the method, how its result is kept, and the result, which may differ between ranks."""
        self.predictions: list[Any] = []
        """For each: the arrays of its result, which are large and the same on all ranks."""
        self._resumed = entry.resumed is not None and "predictions" in entry.resumed.shared
        if entry.resumed is not None and self._resumed:
            self.calls = private_of(entry.resumed, entry.rank)["rare"]["prelude"]
            self.predictions = entry.resumed.shared["predictions"]

    def call(self, entry: Entry, method: str, function: Callable[[], R]) -> R:
        """Call the function, unless an earlier entry has. Raises StateMismatchError if that called other methods."""
        if self.over or self._within or entry.position != self._position:
            return function()
        index, self._made, self._within = self._made, self._made + 1, True
        try:
            if self._resumed:
                return self._again(index, method, function)
            result = function()
            self._record(method, result)
            return result
        finally:
            self._within = False

    def saves(self, entry: Entry) -> bool:
        """Whether save_model() has to write. It is not counted as a call: a script may leave it to rank 0."""
        return self.over or not self._resumed or entry.position != self._position

    def _record(self, method: str, result: Any) -> None:
        try:
            if isinstance(result, PredictionOutput):
                call, arrays = [method, "prediction", encode(result.metrics)], encode(list(result[:2]))
            else:
                call, arrays = [method, "plain", encode(result)], None
        except NotPlainError:
            call, arrays = [method, "not at all", None], None
        self.calls.append(call)
        self.predictions.append(arrays)

    def _again(self, index: int, method: str, function: Callable[[], R]) -> R:
        if index >= len(self.calls) or self.calls[index][0] != method:
            raise StateMismatchError(
                f"{method}() is called before train(), and was not when the training began: make the same calls in "
                "each call of the elastic function"
            )
        _, kept, tree = self.calls[index]
        if kept == "prediction":
            predictions, labels = decode(self.predictions[index])
            return cast("R", PredictionOutput(predictions, labels, decode(tree)))
        return cast("R", decode(tree)) if kept == "plain" else function()


_preludes: WeakKeyDictionary[Entry, Prelude] = WeakKeyDictionary()


def prelude_of(entry: Entry) -> Prelude:
    """The one of this entry."""
    if entry not in _preludes:
        _preludes[entry] = Prelude(entry)
    return _preludes[entry]


def private_of(resumed: Resumed, rank: int) -> dict[str, Any]:
    """A rank's private tree. One that was missing at the savepoint takes rank 0's: a Trainer seeds all ranks alike."""
    if "predictions" not in resumed.shared:
        raise StateMismatchError(
            "the state to resume is not that of a Trainer of transformers: start with an empty checkpoint folder"
        )
    private: dict[str, Any] = resumed.private if rank < resumed.size else resumed.private_of(0)
    return private
