"""Merges the shards of a checkpoint, and cuts a merged one for another layout. It works on outlines, without I/O.

Format:
    A shard's entry `shard` has its `index`, the `size` of its replica, and the `stamp` of its update. For each sharded
    tensor of the model, `cuts` has the whole shape, the offsets that torch computes, and after release 0.8.0 the true
    ones, or None if the shard is not one box. `registered` has the same by registered object. `moments` lists the
    optimizer's entries that are cut like their parameter, as "OPTIMIZER INDEX KEY".
"""

import math
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import combinations
from typing import Any, NamedTuple

from coxless.errors import StateMismatchError
from coxless.training.restart.checkpoint_file import CHANGED, Block, Stored, Tree, leaves, overlap
from coxless.training.state.structure import Words

SHARD = "shard"
"""The key of the state dict's entry that says which shard it is, and from which update."""
_WRAPPED = "_checkpoint_wrapped_module."
"""Activation checkpointing has this in the name of a parameter, but not in its key in a state dict."""
_WAY_OUT = "Resume it with the layout that has written it"

Keys = tuple[Any, ...]
"""The path to an entry of a state dict."""


class Cut(NamedTuple):
    """Where a rank's shard lies in a whole tensor."""

    shape: list[int]
    offsets: list[int]
    """As torch computes them."""
    start: list[int] | None
    """The true offsets; None if the shard is not one box."""
    sizes: list[int]

    def matches(self, saved: Sequence[object] | None) -> bool:
        """Whether an entry of a shard's `cuts` is this cut."""
        return saved is not None and [*saved] == [*self][: len(saved)]


class Shard(NamedTuple):
    """What one rank of a replica holds."""

    number: int
    size: int
    cuts: Mapping[str, Cut]
    """For the DTensors in the model's state dict."""
    registered: Mapping[str, Mapping[str, Cut]]
    whole: Container[str] = ()
    """The other keys of the model's state dict."""

    def entry(self) -> Tree:
        """Return it as a state dict has it under `SHARD`."""
        registered = {name: _listed(each) for name, each in self.registered.items()}
        return {"index": self.number, "size": self.size, "cuts": _listed(self.cuts), "registered": registered}


def _listed(cuts: Mapping[str, Cut]) -> Tree:
    return {name: [*each[:3]] for name, each in cuts.items()}


def key_of(parameter: str) -> str:
    """Return the key that a parameter of this name has in the model's state dict."""
    return parameter.replace(_WRAPPED, "")


def mark_of(state: Mapping[str, Any]) -> list[Any]:
    """Return a key that is equal for all shards of one checkpoint, and larger for a newer one."""
    return [state["position"], len(state.get("calls", ())), "final" in state, state[SHARD]["stamp"]]


def optimizers_in(state: Tree) -> Iterator[tuple[Keys, Tree, dict[int, str]]]:
    """Yield the path and the state dict of each optimizer, with the names of its parameters by index.

    Raises StateMismatchError for an optimizer with a format of its own.
    """
    held, groups = state.get("optimizer", {}), iter(state.get("groups", ()))
    try:
        for keys, each in [((), held)] if "state" in held else [((key,), each) for key, each in held.items()]:
            pairs = (zip(group["params"], next(groups), strict=True) for group in each["param_groups"])
            yield ("optimizer", *keys), each, {index: name for pair in [*pairs] for index, name in pair}
    except LookupError, TypeError, ValueError, AttributeError, RuntimeError:
        raise StateMismatchError(
            f"the checkpoint does not say which parameters its optimizer has. {_WAY_OUT}"
        ) from None


def _moments_in(state: Tree) -> Iterator[tuple[str, Keys, str]]:
    """Yield the label and the path of each entry of the optimizers' state, and the key of its parameter."""
    for number, (keys, optimizer, names) in enumerate(optimizers_in(state)):
        for index, entries in optimizer["state"].items():
            for key in entries:
                yield f"{number} {index} {key}", (*keys, "state", index, key), key_of(names.get(index, ""))


def _cuts_in(state: Tree, shard: Tree) -> dict[Keys, Any]:
    """Return the cut of each sharded tensor of a state by its path. `shard` is an entry as under `SHARD`."""
    cuts = shard["cuts"]
    found: dict[Keys, Any] = {
        (part, name): cuts[name] for part in ("model", CHANGED) for name in state.get(part, ()) if name in cuts
    }
    if shard.get("moments"):
        found |= {keys: cuts[name] for label, keys, name in _moments_in(state) if label in shard["moments"]}
    for thing, held in state.get("registered", {}).items():
        for key in held if isinstance(held, Mapping) else ():
            if "registered" in shard:
                cut = shard["registered"].get(thing, {}).get(key)
            else:  # release 0.8.0 has not recorded it, but an average of the weights is sharded like them
                name = key if key in cuts else str(key).partition(".")[2]
                cut = cuts.get(name) if _shape(held[key]) == _shape(state["model"].get(name)) else None
            found |= {("registered", thing, key): cut} if cut else {}
    return found


def merged(shards: Sequence[Tree], *, strict: bool = False) -> Tree:
    """Return the outline of a whole state, as a rank without shards would have saved it. It changes the first shard.

    What is not sharded comes from the first. With `strict`, its tensors have to be equal in all.

    Raises:
        ValueError: The shards do not belong together.
        StateMismatchError: They cannot be merged.
    """
    state = shards[0]
    if SHARD not in state:
        return state
    cuts = [_cuts_in(each, each[SHARD]) for each in shards]
    if any(each.keys() != cuts[0].keys() for each in cuts):
        raise ValueError("its shards are of different layouts")
    parts = ("model", "buffers", "parameters", "optimizer", *["registered"] * ("registered" not in state[SHARD]))
    for keys in (keys for part in parts if strict for keys in _uncut(state.get(part), (part,), cuts[0])):
        if any(_content(_at(each, keys)) != _content(_at(state, keys)) for each in shards):
            raise StateMismatchError(
                f"{_name(keys)} differs between the checkpoint's shards, and is no DTensor. {_WAY_OUT}"
            )
    for keys, (shape, *_) in cuts[0].items():
        blocks = [_moved(each, keys, cut[keys][-1], 1)[0] for each, cut in zip(shards, cuts, strict=True)]
        distinct = [*{each.box: each for each in reversed(blocks) if all(each.box)}.values()]  # some are replicated
        sizes = (math.prod(map(len, overlap(each.box, tuple(map(range, shape))))) for each in distinct)
        if sum(sizes) != math.prod(shape) or any(all(overlap(a.box, b.box)) for a, b in combinations(distinct, 2)):
            raise ValueError(f"its shards do not make up {_name(keys)}")
        _at(state, keys[:-1])[keys[-1]] = Stored(blocks[0].dtype, tuple(shape), tuple(distinct))
    if all("non_finite" in each for each in shards):
        state["non_finite"] = [*map(sum, zip(*(each["non_finite"] for each in shards), strict=True))]
    state["digest"] = state.pop(SHARD)["stamp"]
    return state


def fits(state: Tree, shard: Shard) -> bool:
    """Whether the tensors of an outline that are sharded on this rank are cut as here.

    The outline may have others, since a script can add layers between its loops.
    """
    saved = _cuts_in(state, {**state[SHARD], "moments": ()})
    return not any(keys[0] == "model" and keys[1] in shard.whole for keys in saved) and all(
        cut.matches(saved.get(keys)) and _shape(_at(state, keys)) in (None, tuple(cut.sizes))
        for keys, cut in _own_cuts(state, shard).items()
    )


def cut_for(state: Tree, shard: Shard) -> Tree:
    """Return one rank's part of a merged outline, which it changes. Raises StateMismatchError if that cannot be cut."""
    cuts, moments = _own_cuts(state, shard), []
    for label, keys, name in _moments_in(state):
        if name in shard.cuts and keys[-1] != "step" and _shape(_at(state, keys)) == tuple(shard.cuts[name].shape):
            cuts[keys] = shard.cuts[name]
            moments.append(label)
        elif name in shard.cuts and any(math.prod(each.shape) > 1 for each in leaves(_at(state, keys))):
            raise StateMismatchError(f"the optimizer's {keys[-1]!r} cannot be sharded like {name!r}. {_WAY_OUT}")
    for keys, cut in cuts.items():
        blocks = _moved(state, keys, cut.start, -1)
        if (whole := _at(state, keys)).shape != tuple(cut.shape):
            raise StateMismatchError(
                f"{_name(keys)} has the shape {tuple(cut.shape)}, and {whole.shape} in the checkpoint"
            )
        _at(state, keys[:-1])[keys[-1]] = replace(whole, shape=tuple(cut.sizes), blocks=blocks)
    return state | {SHARD: shard.entry() | {"stamp": state["digest"], "moments": moments}}


def _own_cuts(state: Tree, shard: Shard) -> dict[Keys, Cut]:
    return _cuts_in(state, {"cuts": shard.cuts, "registered": shard.registered})


def in_terms_of(own: Words, saved: Words) -> Words:
    """Return the description of a saved model with `own`'s entries, wherever the two differ only in their sharding."""

    def is_alike(*texts: str) -> bool:
        # A registered object with DTensors is described by the class of its wrapper.
        return (
            any(each.endswith("._Sharded") for each in texts)
            or len({each.partition(", with a shard")[0] for each in texts}) == 1
        )

    return {name: own[name] if name in own and is_alike(own[name], text) else text for name, text in saved.items()}


def _uncut(node: object, keys: Keys, cuts: Mapping[Keys, Any]) -> Iterator[Keys]:
    if isinstance(node, Stored) and keys not in cuts:
        yield keys
    elif isinstance(node, Mapping | list | tuple) and keys not in cuts:
        for key, each in node.items() if isinstance(node, Mapping) else enumerate(node):
            yield from _uncut(each, (*keys, key), cuts)


def _moved(state: Tree, keys: Keys, start: list[int] | None, sign: int) -> tuple[Block, ...]:
    if not isinstance(found := _at(state, keys), Stored) or start is None:
        what = "has strided shards" if start is None else "is a subclass of Tensor"
        raise StateMismatchError(f"{_name(keys)} {what}, which cannot be cut or merged. {_WAY_OUT}")
    return tuple(each.moved(sign * at for at in start) for each in found.blocks)


def _at(node: Any, keys: Keys) -> Any:
    for key in keys:
        node = node[key]
    return node


def _content(stored: Stored) -> object:
    return stored.shape, stored.blocks[0].checksums


def _shape(value: object) -> tuple[int, ...] | None:
    return value.shape if isinstance(value, Stored) else None


def _name(keys: Keys) -> str:
    return f"{keys[0]}{''.join(f'[{each!r}]' for each in keys[1:])}"
