"""Variants: user functions that change a protocol step's store operation, its handling of the reply, or both."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from coxless_model.runs import names
from coxless_model.spec import naive, step_table
from coxless_model.spec.environment import Hardened
from coxless_model.spec.store import MISSING, PROBE, THERE, Key, Operation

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
    """A store operation that a modelled process is about to make, which you can modify to try out a protocol change.

    To do so, write a *variant*: a pure function that gets this step and returns it, or a copy from `step.replace(...)`.
    Reuse the keys and values in `step.operation`, since the model has its own types for them. A variant changes only
    the model, so it cannot be replayed on the real library.

    The store's reply to a `read` is the value, or `"PROBE"` if the key is missing. Its reply to a `compare_set` is the
    key's value afterwards. Its reply to a wait is `"there"`, or None if the rank has to keep waiting.
    """

    rank: int
    """The rank that takes this step."""
    iteration: int
    """The latest iteration that the process knows; 0 before it knows one."""
    operation: tuple[Any, ...]
    """The store operation: its name, the key, and the arguments, such as `("compare_set", key, expected, desired)`.

    A variant keeps the key. Only in the naive protocol it may add numbers to the keys of the arrivals, the consensus
    and the ready signal: `(*key, step.iteration)` is a key for each iteration.
    """
    reply: Callable[[Any], Any] = _unchanged
    """Turns the store's reply into the reply that the process acts on."""

    def replace(
        self, *, operation: tuple[Any, ...] | None = None, reply: Callable[[Any], Any] | None = None
    ) -> ProtocolStep:
        """Return a copy of this step with another store operation, another reply handler, or both."""
        return replace(
            self,
            operation=self.operation if operation is None else operation,
            reply=self.reply if reply is None else reply,
        )


Variant = Callable[[ProtocolStep], ProtocolStep]


def step_named(system: Hardened | naive.Naive, name: str) -> str:
    """Return the canonical name of a protocol step. Raises ValueError for an unknown one."""
    known, other, its = step_table.NAMES, "naive", naive.NAMES
    if isinstance(system, naive.Naive):
        known, other, its = its, "hardened", known
    hint = f"that is a step of protocol={other!r}, and " if names.find(str(name), its) else ""
    return names.named(str(name), known, "step", f"{hint}the steps are {', '.join(known)}")


def with_variants[AnyProtocol: Hardened | naive.Naive](
    system: AnyProtocol, variants: Mapping[str, Variant]
) -> AnyProtocol:
    """Return the model with each named protocol step changed by the user's function for it in `variants`.

    Raises TypeError or ValueError for a bad function or step name.
    """
    if not isinstance(variants, Mapping):
        raise TypeError(f"variants is {variants!r:.60}: give a dict from the name of a step to a function")
    if not variants:
        return system
    changed = {step_named(system, name): _changing(name, variant) for name, variant in variants.items()}
    pairs, named = tuple(changed.items()), f"{system.name} with a variant of {', '.join(changed)}"
    if isinstance(system, Hardened):
        return system._replace(setting=system.setting._replace(variants=pairs), name=named)
    return system._replace(variants=pairs, name=named)


def _changing(name: str, variant: Variant) -> Callable[[int, Any, Any], Any]:
    """Adapt `variant`, a user's function that modifies the protocol step `name`, to the hook that the model calls.

    The hook gets a rank, its process's state, and its next store operation with the handler of the reply. It returns
    the modified operation and handler, and raises TypeError or ValueError if the user's result is malformed.
    """
    if not callable(variant):
        raise TypeError(f"the variant of {name} is {variant!r:.60}: give a function of a ProtocolStep")

    def changed(rank: int, p: Any, move: Any) -> Any:
        is_naive = isinstance(p, naive.Process)
        step = variant(ProtocolStep(rank, p.iteration if is_naive else 0 if p.record is None else p.k, move.op))
        _check_form(name, step)
        (_check_naive if is_naive else _check_hardened)(name, step.operation, move.op)

        def then(reply: Any) -> Any:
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
    """Return whether the store could give `reply` to `usual`, the operation of the unmodified protocol step.

    Decisions, votes and membership lists always pass here. A malformed one fails when the process uses it.
    """
    match usual:
        case ("read", ("heartbeat", _)):
            return reply in _HEARTBEATS
        case ("read", (naive.HEARTBEAT, _)):
            return reply in ("fresh", "stale", PROBE)
        case ("read", key) if key in (*naive.REUSED, naive.COUNTER) or key[0] == "last_iteration":
            return reply == PROBE or _can_hold(key, reply)
        case ("add", *_):
            return type(reply) is int
        case ("barrier" | "barrier_reply" | "wait", *_):
            return reply in (THERE, None)
    return True


def _writes_alike(changed: Operation, usual: Operation) -> bool:
    """Return whether a user's modified store operation, `changed`, writes the same type as the original, `usual`.

    The processes that read the key expect that type.
    """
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


def _can_hold(key: Key, value: object) -> bool:
    """Return whether `value` has the right type for this store key of the naive protocol.

    The barrier's key of arrivals holds a tuple of ranks, and every other key an int.
    """
    if key[:1] == naive.ARRIVED:
        return type(value) is tuple and all(type(each) is int for each in value)
    return type(value) is int


def _check_form(name: str, step: object) -> None:
    if not isinstance(step, ProtocolStep):
        raise TypeError(f"the variant of {name} returned {step!r:.60}: return the step, or `step.replace(...)`")
    if not callable(step.reply):
        raise TypeError(f"the variant of {name} has the reply {step.reply!r:.60}: give a function of the store's reply")
    match step.operation:
        case tuple((str(kind), _, *arguments)) if _ARGUMENTS.get(kind) == len(arguments):
            pass
        case other:
            known = ", ".join(f"{kind} ({count})" for kind, count in _ARGUMENTS.items())
            raise ValueError(
                f"the variant of {name} has the operation {other!r:.80}: give a tuple of a name, the key, and so many "
                f"arguments: {known}"
            )


def _check_hardened(name: str, changed: Operation, usual: Operation) -> None:
    if changed[1] != usual[1]:
        raise ValueError(f"the variant of {name} uses the key {changed[1]!r:.60}: keep that of `step.operation[1]`")
    if not _writes_alike(changed, usual):
        raise _wrong_value(name, changed, changed[-1], usual)


def _check_naive(name: str, changed: Operation, usual: Operation) -> None:
    (kind, key, *arguments), own = changed, usual[1]
    if own[0] == naive.HEARTBEAT:
        if changed != usual:
            raise ValueError(f"the variant of {name} changes the operation on a heartbeat: change only its reply")
        return
    is_longer = (
        own in naive.REUSED and type(key) is tuple and key[:1] == own and all(type(each) is int for each in key[1:])
    )
    if key != own and not is_longer:
        longer = ", or add numbers to it, as in `(*key, step.iteration)`" if own in naive.REUSED else ""
        raise ValueError(f"the variant of {name} uses the key {key!r:.60}: keep that of `step.operation[1]`{longer}")
    if kind.startswith("barrier"):
        raise ValueError(f"the variant of {name} calls {kind}, which the naive protocol lacks: count with add")
    if kind == "compare_set" and arguments[0] == MISSING:
        del arguments[0]
    for value in arguments:
        if not _can_hold(key, (value,) if kind == "append" else value) or (kind == "add" and type(value) is not int):
            raise _wrong_value(name, changed, value, usual)


def _wrong_value(name: str, changed: Operation, value: object, usual: Operation) -> TypeError:
    return TypeError(
        f"the variant of {name} gives {changed[0]} the value {value!r:.60}, which this key cannot hold: "
        f"build it from the arguments of the step's own operation, {usual!r:.200}"
    )
