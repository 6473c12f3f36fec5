"""A user's variant of one protocol step: another store operation, another reading of the reply, or both."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from coxless_model.runs import names
from coxless_model.spec.environment import Hardened
from coxless_model.spec.process import Move, Process
from coxless_model.spec.step_table import NAMES
from coxless_model.spec.store import THERE, Operation

_ARGUMENTS = {
    "read": 0,
    "wait": 0,
    "delete_key": 0,
    "set": 1,
    "add": 1,
    "append": 1,
    "barrier": 1,
    "barrier_reply": 1,
    "compare_set": 2,
}
"""How many arguments follow the key of each store operation."""

_COUNTING = ("add", "barrier", "barrier_reply")
_HEARTBEATS = ("beating", "silent", "dead", "left")


def _unchanged(reply: Any) -> Any:
    return reply


@dataclass(frozen=True)
class ProtocolStep:
    """A step that a process is about to take. A variant is a pure function that returns it, or a changed one."""

    rank: int
    """The rank that takes it."""
    iteration: int
    """The latest iteration that the process knows; 0 before it knows one."""
    operation: tuple[Any, ...]
    """The store operation: its name, the key, and the arguments, such as `("compare_set", key, expected, desired)`."""
    reply: Callable[[Any], Any] = _unchanged
    """Turns the store's reply into the reply that the process acts on."""

    def replace(
        self, *, operation: tuple[Any, ...] | None = None, reply: Callable[[Any], Any] | None = None
    ) -> "ProtocolStep":
        """The same step with another operation on the same key, with another reading of the reply, or with both."""
        return replace(
            self,
            operation=self.operation if operation is None else operation,
            reply=self.reply if reply is None else reply,
        )


Variant = Callable[[ProtocolStep], ProtocolStep]


def step_named(name: str) -> str:
    """The protocol step that is meant. Raises ValueError."""
    return names.named(str(name), NAMES, "step", f"the steps are {', '.join(NAMES)}")


def with_variants(system: Hardened, variants: Mapping[str, Variant]) -> Hardened:
    """The system with these steps changed. Raises TypeError or ValueError for what is no variant of a step."""
    if not isinstance(variants, Mapping):
        raise TypeError(f"variants is {variants!r:.60}: give a dict from the name of a step to a function")
    if not variants:
        return system
    changed = {step_named(name): _changing(name, variant) for name, variant in variants.items()}
    setting = system.setting._replace(variants=tuple(changed.items()))
    return system._replace(setting=setting, name=f"{system.name} with a variant of {', '.join(changed)}")


def _changing(name: str, variant: Variant) -> Callable[[int, Process, Move], Move]:
    if not callable(variant):
        raise TypeError(f"the variant of {name} is {variant!r:.60}: give a function of a ProtocolStep")

    def changed(rank: int, p: Process, move: Move) -> Move:
        step = variant(ProtocolStep(rank, 0 if p.record is None else p.k, move.op))
        _check(name, move, step)

        def then(reply: Any) -> Process:
            taken = step.reply(reply)
            try:
                if not _is_reply(move.op, taken):
                    raise TypeError
                return move.then(taken)
            except (AttributeError, TypeError) as error:
                raise TypeError(
                    f"the variant of {name} leaves the process with the reply {taken!r:.80}, which is none that "
                    f"{move.op[0]} gives in this step: turn it into one with `step.replace(reply=...)`"
                ) from error

        return move._replace(op=step.operation, then=then)

    return changed


def _is_reply(usual: Operation, reply: object) -> bool:
    """Whether the operation can give this reply. Records and lists are judged when the process reads them."""
    match usual:
        case ("read", ("heartbeat", _)):
            return reply in _HEARTBEATS
        case ("add", *_):
            return type(reply) is int
        case ("barrier" | "barrier_reply" | "wait", *_):
            return reply in (THERE, None)
    return True


def _writes_alike(changed: Operation, usual: Operation) -> bool:
    """Whether the changed operation leaves a value of the kind that the readers of its key expect."""
    try:
        hash(changed)
    except TypeError:
        return False
    if changed[0] in _COUNTING and type(changed[-1]) is not int:
        return False
    return len(changed) == 2 or len(usual) == 2 or _kinds_written(changed) <= _kinds_written(usual)


def _kinds_written(operation: Operation) -> set[object]:
    value = (operation[-1],) if operation[0] == "append" else operation[-1]
    return {tuple, *((type(each),) for each in value)} if type(value) is tuple else {type(value)}


def _check(name: str, move: Move, step: object) -> None:
    if not isinstance(step, ProtocolStep):
        raise TypeError(f"the variant of {name} returned {step!r:.60}: return the step, or `step.replace(...)`")
    if not callable(step.reply):
        raise TypeError(f"the variant of {name} has the reply {step.reply!r:.60}: give a function of the store's reply")
    match step.operation:
        case tuple((str(kind), key, *arguments)) if _ARGUMENTS.get(kind) == len(arguments):
            if key != move.op[1]:
                raise ValueError(f"the variant of {name} uses the key {key!r:.60}: keep that of `step.operation[1]`")
            if not _writes_alike(step.operation, move.op):
                raise TypeError(
                    f"the variant of {name} gives {kind} the value {arguments[-1]!r:.60}, which this key cannot hold: "
                    f"build it from the arguments of the step's own operation, {move.op!r:.200}"
                )
        case other:
            known = ", ".join(f"{kind} ({count})" for kind, count in _ARGUMENTS.items())
            raise ValueError(
                f"the variant of {name} has the operation {other!r:.80}: give a tuple of a name, the key, and so many "
                f"arguments: {known}"
            )
