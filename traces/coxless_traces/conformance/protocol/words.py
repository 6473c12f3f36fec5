"""Describes a replay's steps and differences in plain words, the same ones that the diagrams of traces use."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from coxless.errors import CorruptStoreError
from coxless.protocol import Operation
from coxless.protocol.operations import Delete, ReadHeartbeat, Set
from coxless.protocol.state import NOBODY, NOTHING
from coxless.protocol.values import Listed, Member, Record, epoch_start
from coxless_model.checker.system import Action, State, System, successors
from coxless_model.explorer.view import FIELDS, said, who
from coxless_model.narration import words
from coxless_model.narration.protocol import step
from coxless_model.spec import values as model
from coxless_traces.conformance.protocol.lockstep import Difference, Mismatch
from coxless_traces.translation import Words

OFFERED = 20
"""The largest number of the model's other possible steps that a mismatch report lists."""
_KEY = "the store's key "
_FIELDS = {**FIELDS, "me": "its name", "written": FIELDS["wrote"], "clean_up": FIELDS["queue"]}


class Compared(NamedTuple):
    """A run of one rank of the library, up to its first difference from a reference."""

    about: str
    steps: Sequence[object]
    """Each is its own description."""
    differences: Sequence[str]
    """The lines that say what differs in the last step, if anything does."""
    stored: Callable[[], Mapping[str, Any]]
    """Returns the run as JSON."""


def contrast(what: str, ours: object, theirs: object, reference: str = "model") -> tuple[str, ...]:
    """The lines that show one difference."""
    return f"  {what}:", f"    - {reference:15} {ours}", f"    + implementation  {theirs}"


def step_in_words(before: State, action: Action, after: State) -> str:
    """Describe a step: who does what, what the store answers, and what the process knows afterwards."""
    news = "; ".join(step(0, before, action, after).news)
    return f"{who(action)}: {said(before, action, after)}" + (f". It {news}" if news else "")


def mismatch_in_words(mismatch: Mismatch, system: System, before: State, after: State) -> Iterator[str]:
    """Yield the report of a mismatch: the step, its differences, and the other steps that the model could take."""
    yield from differences_in_words(mismatch, before, after)
    others = [each for each in successors(system, before) if each[0] != mismatch.action]
    if others:
        yield "  the model could also have gone on with:"
        yield from (f"    {who(action)}: {said(before, action, then)}" for action, then in others[:OFFERED])


def differences_in_words(mismatch: Mismatch, before: State, after: State) -> Iterator[str]:
    """Yield lines that describe the step from `before` to `after`, and each difference between model and library."""
    yield f"{who(mismatch.action)}: {said(before, mismatch.action, after)}: model and implementation differ"
    for difference in mismatch.differences:
        yield from contrast(*_difference(difference, mismatch.action))


def _difference(difference: Difference, action: Action) -> tuple[str, str, str]:
    """Describe a difference for a reader, as three texts: what differs, the model's value, and the library's.

    The descriptions omit hashes and random ids. If only those differ, or a value is malformed, raw values are returned.
    """
    what, ours, theirs = difference
    texts = _Replayed()
    with suppress(ValueError, TypeError, IndexError, KeyError, CorruptStoreError):
        name, key = what, None
        if what.startswith(_KEY):
            key = texts.key(what.removeprefix(_KEY))
            name = _KEY + words.key(key)
        elif what == "the reply" and action.op is not None:
            key = action.op[1]
        elif what.startswith("rank ") and ", " in what:
            rank, _, field = what.partition(", ")
            name = f"what {rank} knows ({_FIELDS.get(field, field)})"
        one, other = (texts.in_words(each, key, what) for each in (ours, theirs))
        if one != other:
            return name, one, other
    return what, str(ours), str(theirs)


class _Replayed(Words):
    """Parses the store keys and values that the library writes in a replay, so that a report can describe them.

    Unlike the parser for real jobs, it decodes ids that the model chose, and accepts member lists that it has not seen.
    """

    def number(self, text: str) -> int:
        return int(text, 16) - 128 if len(text) == 2 else super().number(text)

    def epoch(self, name: str) -> model.Epoch:
        return model.Epoch(epoch_start(name), ())

    def value(self, key: tuple[Any, ...], text: str) -> Any:
        if key[0] != "members":
            return super().value(key, text)
        return tuple(model.Listed(each.member, each.flag == "h") for each in self._entries(text))

    def _entries(self, text: str) -> Iterator[model.Signature]:
        for entry in text.split(",")[:-1]:
            member, _, flag = entry.rpartition(".")
            yield model.Signature(self.member_of(member), flag)

    def in_words(self, given: Any, key: tuple[Any, ...] | None, what: str) -> str:
        """Format `given`, a value that a replay has compared, as readable text for a mismatch report.

        `what` is the label of the comparison, such as "the reply". `key` is the store key that held the value, if any.
        """
        match given:
            case bool():
                return "yes" if given else "no"
            case str() if key is not None:
                return words.value(self.value(key, given)) if given else words.NOTHING
            case str() if what.endswith("flag"):
                return words.FLAGS[given]
            case str() if what.endswith(("delete", "clean_up")):
                return words.key(self.key(given))
            case str() if what.endswith("written"):
                return words.key(("members", self.epoch(given)))
            case str() if what.endswith(", at"):
                return given.replace("_", " ")
            case Member() | Record() if given in (NOBODY, NOTHING):
                return words.NOTHING
            case Member():
                return words.member(self.member(given))
            case Record():
                return words.value(self.record(str(given)))
            case (Listed(), *_):
                return words.listed(tuple(model.Listed(self.member(one), holds) for one, holds in given))
            case _ if isinstance(given, Operation):
                return words.operation(self._operation(given))
            case tuple() | list():
                return ", ".join(self.in_words(each, None, what) for each in given) or words.NOTHING
            case _:
                return words.value(given)

    def _operation(self, issued: Operation) -> tuple[Any, ...]:
        if isinstance(issued, Delete):
            return "delete_key", self.key(issued.key)
        if isinstance(issued, Set):  # a mutant also sets the register
            return "set", (key := self.key(issued.key)), self.value(key, issued.value)
        arguments = [str(issued.member)] if isinstance(issued, ReadHeartbeat) else list(issued[1:])
        return self.operation(type(issued).__name__, arguments, None)[0]
