"""What a call into a library does to the objects that it gets."""

from torch import Tensor, nn

from coxless._internal.introspection.carried.objects import Kind
from coxless._internal.introspection.carried.places import Known, Places

ADDING = frozenset({"append", "appendleft", "extend", "add", "update", "insert", "setdefault"})
"""These methods of a container do not depend on its items, except for the result of `setdefault`."""
_REMOVING = frozenset({"pop", "popleft", "popitem", "remove", "discard", "sort", "reverse", "rotate", "move_to_end"})
_EMPTYING = frozenset({"clear", "zero_", "reset"})
_OVERWRITING = frozenset(
    {"copy_", "fill_", "fill", "normal_", "uniform_", "random_", "exponential_", "load_state_dict", "seek"}
    | {"manual_seed", "seed", "set_state", "setstate"}
)
_STEPPING = ("step", "update", "update_parameters")
"""These methods change an optimizer, a scaler or an average of weights."""
_BLIND = frozenset(
    {"size", "dim", "numel", "new_zeros", "new_ones", "new_empty", "new_full", "requires_grad_", "share_memory_"}
    | {"initial_seed", "get_state", "getstate", "zero_grad", "close", "set_epoch"}
)
"""These methods neither change the content nor depend on it in a way that matters."""
SHAPE_ONLY = frozenset({"isinstance", "id", "type", "zeros_like", "ones_like", "empty_like", "randn_like", "rand_like"})
"""So do these functions."""


def use(places: Places, value: Known | None) -> None:
    """Note that a library gets a value. It would advance a generator or an iterator."""
    places.read_all(value)
    if value is not None and value.kind in (Kind.RANDOM, Kind.ITERATOR):
        places.change(value)


def call_method(places: Places, owner: Known, name: str, *, is_used: bool) -> Known | None:
    """Note the call of a library's method, and return its result if known. `is_used`: the script takes that."""
    value, is_tensor = owner.value, isinstance(owner.value, Tensor)
    if owner.kind is Kind.FIXED or owner.is_state or name in _BLIND:
        return None
    if (is_tensor and name == "detach") or (isinstance(value, nn.Module) and name in ("train", "eval", "to")):
        return owner
    if name in _EMPTYING or name in _OVERWRITING:
        places.overwrite(owner, empties=name in _EMPTYING)
        return owner
    if owner.kind is Kind.CONTAINER and name in ADDING and not (is_used and name == "setdefault"):
        places.change(owner)
        return None
    if isinstance(value, dict) and name in ("items", "values", "keys") and places.glance(owner) and len(value) <= 8:
        items = [(key, places.load(places.item(owner, key))) for key in list(value)]
        pairs = [(Known("", key), each) for key, each in items]
        return Known(owner.label, Items(pairs if name == "items" else [each[name == "values"] for each in pairs]))
    use(places, owner)
    if isinstance(value, nn.Module) and name.removeprefix("named_") in ("parameters", "buffers", "state_dict"):
        tensors = value.named_buffers() if name.endswith("buffers") else value.named_parameters()
        first = dict([next(iter(tensors), ("", None))])
        if name == "state_dict":
            return places.known(owner.label, first)
        tensor = places.known(owner.label, *first.values())
        return Known(owner.label, Items([(None, tensor) if name.startswith("named_") else tensor]))
    if isinstance(value, dict) and name in ("items", "values") and value:
        example = places.known(owner.label, next(iter(value.values())))
        example = None if example is None or example.kind is Kind.FIXED else example
        return Known(owner.label, Items([(None, example) if name == "items" else example]))
    if is_tensor and name.endswith("_") and not name.endswith("__"):
        places.change(owner)
        return owner
    if name in (ADDING | _REMOVING if owner.kind is Kind.CONTAINER else _STEPPING * hasattr(type(value), "state_dict")):
        places.change(owner)
    return None


type Item = Known | tuple[Item, ...] | None


class Items(list[Item]):
    """What a `for` statement gets from an iterable, or one example of that."""
