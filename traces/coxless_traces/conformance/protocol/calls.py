"""Lets Hypothesis draw a training loop's calls of a `Crew`, with their arguments, and compares what they return.

In the model a process votes once, and has the state exactly if it had it before or its step worked. A caller may say
more: that it has received or lost the state, or that an earlier vote is void. A crew of one rank shows what counts.
"""

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from datetime import timedelta
from typing import Any

from hypothesis import strategies as st

import coxless
from coxless.protocol import keys, values
from coxless.protocol.operations import Set, Wait
from coxless.runtime.iteration import Iteration
from coxless_model.spec.process import Setting
from coxless_traces.conformance.protocol.caller import Caller
from coxless_traces.conformance.protocol.stepped_store import ListKeys, Request
from coxless_traces.conformance.protocol.words import Compared, contrast
from coxless_traces.conformance.targets import Target

Call = tuple[str, dict[str, Any]]
"""The name of a method, and its keyword arguments. `next` continues the latest loop over `iterations`."""

_OK = st.sampled_from((False, True, False, 0, 1))
_HOLDS = st.sampled_from((None, True, False))
_TIMEOUT = st.sampled_from((None, timedelta(seconds=1)))
_VOTE = st.tuples(st.just("vote"), st.fixed_dictionaries({"ok": _OK}, optional={"holds": _HOLDS}))
_ADVANCE = st.tuples(
    st.just("advance"), st.fixed_dictionaries({}, optional={"ok": _OK, "holds": _HOLDS, "timeout": _TIMEOUT})
)
_ITERATIONS = st.tuples(
    st.just("iterations"), st.fixed_dictionaries({}, optional={"until": st.none() | st.integers(0, 12)})
)


@st.composite
def programs(draw: st.DrawFn) -> list[Call]:
    """Draw calls of `advance`, and loops over `iterations` whose bodies vote up to twice. A loop may be left early."""
    calls: list[Call] = []
    for first in draw(st.lists(_ADVANCE | _ITERATIONS, min_size=1, max_size=8)):
        calls.append(first)
        for votes in draw(st.lists(st.lists(_VOTE, max_size=2), max_size=5)) if first[0] == "iterations" else ():
            calls += [("next", {}), *votes]
    return calls


class _Reference:
    """What the documentation of `Crew` says that each call returns, in a job of one rank."""

    def __init__(self) -> None:
        self._number, self._committed, self._holds = 0, False, False
        self._vote: tuple[bool, bool | None] | None = None
        self._until, self._ended = None, False

    def advance(self, ok: bool = True, holds: bool | None = None, timeout: object = None) -> object:
        if ok and holds is False:
            return "ValueError"
        if self._number:
            self._committed, self._holds = bool(ok), bool(ok) or (self._holds if holds is None else holds)
        self._number += 1
        return self._iteration()

    def vote(self, ok: bool, holds: bool | None = None) -> object:
        if ok and holds is False:
            return "ValueError"
        self._vote = ok, holds
        return None

    def iterations(self, until: Any = None) -> None:
        self._until, self._vote, self._ended = until, None, False

    def next(self) -> object:
        if not self._ended and (self._vote or not self._number):
            self.advance(*self._vote or ())
        self._vote, self._ended = (True, None), self._until is not None and self._number > self._until
        return None if self._ended else self._iteration()

    def _iteration(self) -> object:
        return _summary(self._number, self._committed, (self._holds,))


def _summary(number: int, committed: bool, holders: tuple[bool, ...]) -> str:
    return f"iteration {number}, committed={committed}, holders={holders}"


def compare(target: Target, program: list[Call]) -> Compared:
    """Make the calls on a new crew of one rank, up to the first whose result differs from the reference."""
    reference, lines, differences = _Reference(), list[str](), tuple[str, ...]()
    loop: Iterator[Iteration] = iter(())

    def made(crew: coxless.Crew) -> object:
        nonlocal loop
        try:
            found: Any = next(loop, None) if name == "next" else getattr(crew, name)(**arguments)
        except ValueError:
            return "ValueError"
        if name == "iterations":
            loop, found = found, None
        return found and _summary(found.number, found.committed, found.holders)

    def stored() -> dict[str, Any]:
        return {"calls": json.loads(json.dumps(program[: len(lines)], default=timedelta.total_seconds))}

    with joined(target, 1, {}) as ask:
        for name, arguments in program:
            call = f"crew.{name}({', '.join(f'{key}={value!r}' for key, value in arguments.items())})"
            lines.append({"next": "next(loop, None)", "iterations": f"loop = {call}"}.get(name, call))
            if (wanted := getattr(reference, name)(**arguments)) != (found := ask(made)):
                differences = contrast("the result", wanted, found, "documentation")
                break
    return Compared("Drawn calls, in a job of one rank", lines, differences, stored)


def loaded(stored: Mapping[str, Any]) -> list[Call]:
    """The calls of a trace. It raises any error for a damaged one."""
    reference, program = _Reference(), list[Call]()
    for name, given in stored["calls"]:
        if name not in ("advance", "iterations", *(("next", "vote") if "iterations" in dict(program) else ())):
            raise ValueError(f"{name!r} cannot be call {len(program) + 1}")
        timeout = {"timeout": timedelta(seconds=given["timeout"])} if given.get("timeout") is not None else {}
        program.append((name, given | timeout))
        getattr(reference, name)(**given)
    return program


def outcome(call: Callable[..., object], *arguments: object) -> object:
    """Return `call(*arguments)`, or the text "ErrorType: message" if it raises."""
    try:
        return call(*arguments)
    except Exception as error:  # noqa: BLE001  (it is compared)
        return f"{type(error).__name__}: {error}"


@contextmanager
def joined(
    target: Target, world_size: int, held: Mapping[str, str], **environment: str
) -> Iterator[Callable[[Any], object]]:
    """Fill the store with the keys and values `held`, and join it as rank 0 with these environment variables.

    Yields a function that calls its argument with the crew, and returns the result, or the exception as text.
    """

    def perform(request: Request) -> Any:
        return sorted(target.contents()) if isinstance(request, ListKeys) else line.perform(request)

    def serve(request: Request, patience: float) -> Any:
        if not isinstance(request, Wait):
            return caller.perform(request)
        caller.process.sleep(patience)  # nobody else runs, so each wait times out
        return False

    def ask(call: Callable[[coxless.Crew], object]) -> object:
        found: list[object] = []
        caller.process.do(lambda: found.append(outcome(call, caller.crew)))
        return found[0]

    target.clear()
    with closing(target.open()) as line:
        for key, value in held.items():
            line.perform(Set("", key, value))
        caller = Caller(0, Setting(world_size, 1, 1000), perform, serve)
        with closing(caller.process):
            caller.process.processes[0].environment.update(environment)
            counted = held.get(keys.incarnation(0), "")
            # So that its heartbeats are served. They are not compared here.
            caller.named(values.Member(0, int(counted) + 1 if counted.isdigit() else 1, ""))
            caller.process.do(caller.join)
            yield ask
    target.clear()
