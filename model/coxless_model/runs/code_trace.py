"""Reads, writes and prints the trace of a user's own code. Reading a trace executes no code."""

import json
import os
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Any, NamedTuple

from coxless_model.runs import files

FORMAT = "coxless code trace 1"
CALLS = ("call", "blocks", "wakes", "timeout")
"""The kinds of events at the store: a call with its reply, one that has to wait, and the two ends of such a wait."""
FAULTS = ("delay", "pause", "crash")
AT_ONCE = "at once"
"""The `reply` of a call that times out although its keys are there: its timeout is 0."""
LEAST_FOLDED = 6
"""The minimum number of steps in a fold."""


class Fault(NamedTuple):
    """A delay, pause or crash that is injected before one of a rank's store calls."""

    rank: int
    call: int
    """The index of that call, from 0 and across restarts. Further rounds of a polling loop do not count."""
    kind: str
    """A `delay` holds up the calling thread, a `pause` all threads of the process, and a `crash` ends it."""
    milliseconds: int
    """How long it lasts. For a crash: until the restart, if one is left."""


class Event(NamedTuple):
    """One step of a run. In a file, bytes are Latin-1 text."""

    time: float
    rank: int
    kind: str
    """One of `CALLS`, of `FAULTS`, `busy`, `fails`, `enters`, `restart` or `ends`."""
    what: str
    """The method of the store, or for other kinds what happens, in words."""
    where: str = ""
    arguments: Sequence[Any] = ()
    reply: Any = None

    @property
    def said(self) -> str:
        call = f"{self.what}({', '.join(map(_short, self.arguments))})"
        return call if self.kind in CALLS else self.what

    @property
    def answer(self) -> str:
        waits = {"blocks": "has to wait", "wakes": "the wait is over", "timeout": "times out"}
        return waits.get(self.kind, "" if self.reply is None else _short(self.reply))


def plain(value: Any) -> Any:
    """Convert a value for JSON: tuples become lists, and bytes become Latin-1 text."""
    if isinstance(value, list | tuple):
        return [plain(each) for each in value]
    return value.decode("latin-1") if isinstance(value, bytes) else value


def _short(value: object) -> str:
    text = repr(plain(value))
    return text if len(text) <= 60 else f"{text[:28]}…{text[-28:]}"


def difference(one: Event | None, other: Event | None) -> tuple[str, str]:
    """Describe two events so that the first place at which they differ is visible, however long they are."""
    texts = []
    for each in (one, other):
        call = each and f"{each.what}({', '.join(repr(plain(value)) for value in each.arguments)})"
        reply = each and each.answer and f" → {each.answer if each.reply is None else repr(plain(each.reply))}"
        texts.append("nothing" if each is None else f"{call}{reply}" if each.kind in CALLS else each.what)
    at = sum(1 for _ in takewhile(bool, map(str.__eq__, *texts, strict=False)))
    cut = [text[:30] + "…" + text[at - 20 :] if at > 60 else text for text in texts]
    first, then = (
        f"{text[:90]}{'…' * (len(text) > 90)}" + (f" as rank {each.rank} at {each.time} s" if each else "")
        for text, each in zip(cut, (one, other), strict=True)
    )
    return first, then


class CodeTrace(NamedTuple):
    """The record of one run of a user's own code: its bounds, faults and events, and the property it violates."""

    code: str
    """FILE.py:FUNCTION. It is only ever printed."""
    ranks: int
    restarts: int
    iterations: int
    broken: str
    """The name of the violated property."""
    wrong: str
    faults: Sequence[Fault]
    events: Sequence[Event]
    store_in_rank_0: bool = False
    drops_late_ranks: bool = False

    def shown(self) -> Iterator[tuple[Event, str]]:
        """Return the events worth showing, each with a remark on those left out before it, or "".

        Of a call that is repeated within an iteration, only the first and the last remain.
        """
        entered, alike = [0] * self.ranks, defaultdict(list)
        for index, each in enumerate(self.events):
            entered[each.rank] += each.kind in ("enters", "restart")
            if each.kind == "wakes" and each.what.endswith("get"):
                continue  # its reply follows
            call = (each.rank, entered[each.rank], each.kind, each.where, each.what, str(each.arguments[:1]))
            alike[call if each.kind in (*CALLS, "busy") else (index,)].append(index)
        remarks: dict[int, str] = {}
        for same in alike.values():
            folded = {same[0]: "", same[-1]: f"{len(same) - 2} earlier repeats of this call are not shown"}
            remarks |= dict.fromkeys(same, "") if len(same) <= 3 else folded
        return ((self.events[index], remarks[index]) for index in sorted(remarks))

    def opening(self, kept: int | None = None) -> tuple[int, str]:
        """Return how many steps of `shown` are a quiet opening, and a sentence to stand for them; or 0 and "".

        The opening ends two iterations before the first fault, or before the end if there is none.
        kept: let it end at most so many steps before a fault.
        """
        steps = [each for each, _ in self.shown()]
        quiet = list(takewhile(lambda each: each.kind not in FAULTS, steps))
        entries = [number for number, each in enumerate(quiet, start=1) if each.kind == "enters"]
        count = entries[-2 * self.ranks - 1] if len(entries) > 2 * self.ranks else 0
        if kept is not None and len(quiet) < len(steps):
            count = max(count, len(quiet) - kept)
        if count < LEAST_FOLDED:
            return 0, ""
        reached = [f"rank {each.rank} {each.what}" for each in quiet[:count] if each.kind == "enters"]
        what = reached[-1] if reached else "the ranks start"
        return count, files.printable(f"Steps 1 to {count}: without a fault, {what}.")

    def story(self) -> str:
        """The faults in words, each with the number of its step."""
        steps = enumerate((each for each, _ in self.shown()), start=1)
        told = (f"In step {n}, rank {each.rank} {each.what}." for n, each in steps if each.kind in FAULTS)
        return files.printable(" ".join(told) or "It takes no fault.")

    def lines(self) -> Iterator[str]:
        """Yield a line for each event of `shown`, and then the violated property with its explanation."""
        folded, opening = self.opening()
        shown = list(self.shown())[folded:]
        yield from [f"     {opening}"] * bool(folded)
        width = max((len(each.where) for each, _ in shown), default=0)
        for number, (each, remark) in enumerate(shown, start=folded + 1):
            words = each.said + (each.answer and f" → {each.answer}") + (remark and f"  ({remark})")
            words = words if each.kind in CALLS else f"** {words}"
            yield files.printable(f"{number:4} {each.time:8.3f} s  rank {each.rank}  {each.where:{width}}  {words}")
        yield files.printable(f"\nThe property '{self.broken}' is violated: {self.wrong}.\n{self.story()}")

    def write(self, path: Path) -> None:
        fields = {name: value for name, value in self._asdict().items() if name != "events" and value is not False}
        head = json.dumps({"format": FORMAT, **fields, "events": []}).removesuffix("]}")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(head + "\n" + ",\n".join(map(json.dumps, plain(self.events))) + "\n]}\n", encoding="utf-8")


def read(given: str) -> CodeTrace | None:
    """Read the trace at the path `given`; None if the file is not a code trace. Raises ValueError if damaged."""
    try:
        text = files.read_text(Path(given)) if os.path.isfile(given) else ""
    except files.Unreadable:
        return None  # the reader of the other traces says why
    if f'"{FORMAT}"' not in text:
        return None
    try:
        whole = files.parse(text)
        fields = CodeTrace._field_defaults | whole
        trace = CodeTrace(*(fields[name] for name in CodeTrace._fields))
        faults, events = [Fault(*each) for each in trace.faults], [Event(*each) for each in trace.events]
        typed = [(trace, (str, int, int, int, str, str, list, list, bool, bool))]
        typed += [(each, (int, int, str, int)) for each in faults]  # type: ignore[misc]
        typed += [(each, (float | int, int, str, str, str, list)) for each in events]  # type: ignore[misc]
        if not all(all(map(isinstance, values, kinds, strict=False)) for values, kinds in typed):
            raise TypeError("a value has the wrong type")
        if not 0 < trace.ranks <= 16 or not events or any(not 0 <= each.rank < trace.ranks for each in events):
            raise TypeError("its events do not fit its ranks")
    except (KeyError, TypeError, files.Unreadable) as error:
        raise ValueError(f"{given} is a damaged trace ({error}): save it again with `coxless hypothesis`") from None
    return trace._replace(faults=faults, events=events)
