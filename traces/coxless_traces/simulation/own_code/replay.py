"""Repeats the store calls of a trace on a real TCPStore, in their order, and compares the replies."""

from typing import Any

from torch.distributed import Store

from coxless_model.runs.code_trace import AT_ONCE, CALLS, CodeTrace, Event, plain

_VALUES = ("set", "append", "compare_set", "multi_set")
_OTHERS = ("add", "delete_key", "check", "num_keys", "list_keys", "get", "multi_get", "wait", "barrier")


def first_difference(trace: CodeTrace, store: Store) -> str | None:
    """Replay the trace's store calls on an empty store, and describe the first reply that differs; None if none does.

    Raises:
        ValueError: The trace has a malformed or unknown store call.
    """
    for each in (Event(*plain(each)) for each in trace.events):
        if each.kind in CALLS and (each.kind, each.reply) != ("timeout", AT_ONCE):
            try:
                if each.what not in (*_VALUES, *_OTHERS):
                    raise TypeError
                real = _perform(each, store)
            except TypeError, AttributeError, IndexError, UnicodeError:
                raise ValueError(f"{each.said} is no call of a store: save the trace again") from None
            if real != each.reply:
                return f"{each.where}: the real store answers {each.said} with {real!r:.200}, not {each.answer}"
    return None


def _perform(event: Event, store: Store) -> Any:
    """Perform one event on the store, and return the reply in the trace's format.

    A blocking call only checks whether it would block: a later event of the trace ends the wait.
    """
    name, arguments = event.what, list(event.arguments)
    arguments[:1] = [_bytes(each, "utf-8") for each in arguments[:1]]
    if name == "barrier":
        waits = event.kind in ("call", "blocks") and store.add(arguments[0], 1) < arguments[1]
        return None if waits == (event.kind == "blocks") else "a wait" if waits else "no wait"
    if name in ("get", "multi_get", "wait"):
        keys = [arguments[0]] if name == "get" else arguments[0]
        if event.kind == "wakes":
            return None if any(store.check([key]) for key in keys) else "a wait"
        if not store.check(keys):
            if event.kind != "call":
                return None
            values = [plain(store.get(key)) if store.check([key]) else "" for key in keys]  # deleted since the wait
            return {"get": values[0], "multi_get": values}.get(name, "a wait")
        if event.kind != "call":
            return "no wait"
    if name == "list_keys":
        try:
            return sorted(store.list_keys())
        except UnicodeDecodeError:  # as the code has seen too
            is_same = store.num_keys() == len(event.reply) and store.check(_bytes(event.reply, "utf-8"))
            return event.reply if is_same else "other keys"
    if name in _VALUES:
        arguments[1:] = map(_bytes, arguments[1:])
    return plain(getattr(store, name)(*arguments))


def _bytes(value: Any, encoding: str = "latin-1") -> Any:
    if isinstance(value, list):
        return [_bytes(each, encoding) for each in value]
    return value.encode(encoding, "surrogateescape")
