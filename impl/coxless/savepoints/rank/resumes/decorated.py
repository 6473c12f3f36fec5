"""Resumes the checkpoints of releases that had `@coxless.elastic`, under the same script without that line.

Such a checkpoint differs from others in three ways:

- A training's address begins at the decorated function. The calls that led there are stored beside it, as `sites`.
  Release 0.3.0, and ranks that `coxless run` had not started, stored none.
- Of a finished call it may have only the return value, which no script can be given. That call has to train again.
- The line of a loop was counted from that of the decorator.
"""

import os
from collections.abc import Sequence
from typing import Any, Self

from coxless.errors import StateMismatchError
from coxless.protocol.variables import bad_value, variable
from coxless.savepoints import trees
from coxless.savepoints.rank.client.client import Client
from coxless.savepoints.rank.extensions.sites import Site
from coxless.savepoints.rank.loops.engine import Tree
from coxless.savepoints.rank.resizing.old_ranks import bodies
from coxless.savepoints.slots import Reader

FINISHED_TRAININGS = "COXLESS_FINISHED_TRAININGS"
_KEY = "elastic"
_AGAIN = (
    "The checkpoint was written under @coxless.elastic, and has only the result of this finished training. So it "
    "trains again, without savepoints and after each restart, and then the later training resumes."
)
_SKIP = " To save that time, let the script skip it."
_UNCLEAR = (
    "the checkpoint was written under @coxless.elastic after {} finished calls, and does not tell which of this "
    f"script's trainings it belongs to. Set {FINISHED_TRAININGS} to the number of trainings that the script makes in "
    "those calls, and start again. They run again first, so count none that the script now skips"
)


def was_decorated(client: Client) -> bool:
    """Return whether the present training resumes a savepoint that was taken under the decorator."""
    return client.of_release is not None or _stored(client.resume[client.rank % len(client.resume)]) is not None


def forget_lines(own: Tree) -> None:
    """Let a resume know the loops by their order: a line that has moved may be that of another loop."""
    for body in bodies(own):
        body["begun"] = {key: count for key, count in body["begun"].items() if " at " not in key}


class DecoratedJob:
    """Finds the trainings of such a checkpoint among those that the script comes to."""

    def __init__(self, finished: int, sites: Sequence[str], saved: Sequence[str]) -> None:
        """finished: the calls that had returned. sites: the address of each call. saved: as `saved_trainings`."""
        self._saved, self._finished = list(map(Site.at, saved)), finished
        self._lost = sorted(set(range(finished)) - {each.function for each in self._saved})
        """The finished calls of which the checkpoint has no training."""
        self._sites = list(map(Site.at, sites)) if len(set(sites)) > finished else []
        """Empty unless they tell all calls apart."""
        self._repeated: list[bool] = []
        """Without sites, for each training that has run again: whether it lay where the saved one does."""

    @classmethod
    def of(cls, client: Client) -> Self | None:
        """Return None unless the job resumes such a checkpoint."""
        if (released := client.of_release) is not None:
            return cls(len(released.calls), [], []) if released.size else None
        stored = _stored(client.latest) if client.latest else None
        return cls(len(stored["calls"]), stored.get("sites", []), client.saved_trainings) if stored else None

    def has_finished(self, site: Site) -> bool:
        """Return whether a training belongs to a finished call, and has to run again. Call it once for each.

        Raises:
            StateMismatchError: The checkpoint does not tell, and neither does `FINISHED_TRAININGS`.
            ValueError: That variable is no number.
        """
        if self._sites:
            return any(_lies_within(site, self._sites[each]) for each in self._lost)
        if not self._lost:
            return False
        if (told := _told_trainings()) is not None:
            self._repeated.append(True)
            return len(self._repeated) <= told
        # By order, with one training in each call. Release 0.3.0 has no addresses, and allowed no more.
        if len(self._saved) > 1:
            raise StateMismatchError(_UNCLEAR.format(self._finished))
        if len(self._repeated) < len(self._lost):
            self._repeated.append(all(self.is_at(site, each.address) for each in self._saved))
            return True
        if len(self._repeated) > 1 and not all(self._repeated):  # two of them may have been within one call
            raise StateMismatchError(_UNCLEAR.format(self._finished))
        return False

    def warning(self) -> str:
        """The text for a training that runs again."""
        return _AGAIN + _SKIP * bool(self._sites)

    def is_at(self, site: Site, address: str) -> bool:
        """As `Site.is_at`, for an address in this checkpoint."""
        inner = Site.at(address)
        if self._sites:
            outer = self._sites[inner.function]
            label, calls = ", ".join(filter(None, [outer.label, inner.label])), outer.calls
        else:  # whatever lies around the function fits
            functions = [name for name, _ in site.calls]
            if inner.calls and inner.calls[0][0] not in functions:
                return False
            calls = site.calls[: functions.index(inner.calls[0][0])] if inner.calls else []
            label = site.label if not inner.label or site.label.endswith(f", {inner.label}") else inner.label
        return site.is_at(Site(label, [*calls, *inner.calls]).address)


def _told_trainings() -> int | None:
    text = variable(FINISHED_TRAININGS, os.environ)
    if text and not text.isdecimal():
        raise bad_value(FINISHED_TRAININGS, text, "a number of trainings", "give a whole number, such as 4")
    return int(text) if text else None


def _stored(slot: Reader) -> dict[str, Any] | None:
    """What the decorator has added to a slot. The tensors of return values are not read."""
    text = slot.index.tree
    return trees.rebuilt(text, str, _KEY) if _KEY in text else None  # other resumes need not parse it again


def _lies_within(site: Site, call: Site) -> bool:
    has_label = not call.label or f"{site.label}, ".startswith(f"{call.label}, ")
    return has_label and list(map(tuple, call.calls)) == list(site.calls[: len(call.calls)])
