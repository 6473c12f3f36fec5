"""State that differs between the old ranks: refused if the training depends on it, and otherwise named in a warning.

Each old rank is compared with the one before it, by its heir. So all are compared, and within a machine, where equal
tensors have one owner, hardly a byte is read.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from coxless.errors import StateMismatchError
from coxless.savepoints.rank.loops.engine import Tree
from coxless.savepoints.rank.resizing.old_ranks import OldRanks, Unread, variables
from coxless.savepoints.trees import SHARED

_WITH_ID = ("tensor", "array", "object", "module", "ddp")


def trained(tree: Tree) -> set[str]:
    """The names of the parameters that an optimizer has; of all if none is tracked."""
    groups = [group for each in tree["own"]["settings"]["groups"].values() for group in each]
    return {name for group in groups for name in group["params"] if name} or set(tree[SHARED]["parameters"])


def check_replicas(old: OldRanks, partitioned: Collection[str]) -> None:
    """Raises StateMismatchError unless the old ranks train one model. partitioned: the optimizers within ZeRO."""
    for rank in filter(None, old.inherited):
        own, other, both = old[rank][SHARED], old[rank - 1][SHARED], f"ranks {rank - 1} and {rank}"
        if odd := (names := trained(old[rank])) ^ trained(old[rank - 1]):
            raise StateMismatchError(f"only one of the {both} trains {min(odd)!r}, as with the stages of a pipeline")
        states = {"values": (own["parameters"], other["parameters"])} | {
            f"state in {name!r}": (state, other["optimizers"].get(name, {}))
            for name, state in own["optimizers"].items()
            if name not in partitioned
        }
        for what, (mine, theirs) in states.items():
            for name in sorted(names):
                if not old.same(mine.get(name), theirs.get(name)):
                    raise StateMismatchError(
                        f"the ranks hold different {what} for {name!r}, as with local SGD, DiLoCo or a pipeline, so "
                        "none can stand in for another"
                    )


def differing(old: OldRanks) -> set[str]:
    """The names of the other state in which an inherited rank differs. What only rank 0 has stays there."""
    found = set()
    for rank in filter(None, old.inherited):
        other = _rest(old[rank - 1])
        found |= {name for name, each in _rest(old[rank]).items() if not old.same(each, other.get(name))}
    return found


def of_script(tree: Tree) -> dict[str, list[Any]]:
    """The script's variables, values and objects by name, in a form in which ranks can be compared."""
    own, objects = tree["own"], tree["own"]["objects"]["own"]
    entries = [
        *(item for each in variables(own) for kind in ("variables", "changes") for item in each[kind].items()),
        *((f"state.{name}", each) for name, each in objects["values"].items() if each is not None),
        *((path, each) for (_, _, path), each in tree[SHARED].get("in place", {}).items() if not _is_shard(each)),
        *(objects["others"] | tree[SHARED]["objects"]).items(),
    ]
    found = defaultdict(list)
    for name, each in entries:
        found[name].append(_comparable(each, own["rare"]))
    return found


def _is_shard(tensor: Unread) -> bool:
    return any(each != ["Replicate"] for each in (tensor.stored.dtensor or {}).get("placements", ()))


def _rest(tree: Tree) -> Tree:
    shared, settings, checked = tree[SHARED], tree["own"]["settings"], trained(tree)
    untrained = {name: each for name, each in shared["parameters"].items() if name not in checked}
    gradients = {f"{name}.grad": each for name, each in shared["gradients"].items()}
    return {**untrained, **gradients, **shared["buffers"], **settings["schedulers"], **of_script(tree)}


def _comparable(node: Any, parts: Tree) -> Any:
    """Without the ids and the keys of parts, which are each process's own, and without the generators."""
    match node:
        case ["part", str(key)] if key in parts:
            return _comparable(parts[key], parts)
        case ["generator", int(), tuple()]:
            return None
        case [str(tag), int(), *rest] if tag in _WITH_ID:
            return [tag, _comparable(rest, parts)]
        case list():
            return [_comparable(each, parts) for each in node]
    return node


def listed(names: Iterable[str]) -> str:
    """Names for a message. Those that differ only in their numbers, as a model's layers do, are counted."""
    alike = defaultdict(list)
    for name in sorted(names):
        alike["".join(each for each in name if not each.isdigit())].append(f"`{name}`")
    return ", ".join(
        ", ".join(each) if len(each) < 4 else f"{each[0]} and {len(each) - 1} like it" for each in alike.values()
    )


_SHOWN = 10


def changes(before: Mapping[str, str], now: Mapping[str, str]) -> str:
    """Those of two results of `constants` that differ, for a message; "" if none does."""
    names = sorted(name for name, value in now.items() if before.get(name, value) != value)
    told = ", ".join(f"`{name}` (was {before[name]}, is {now[name]})" for name in names[:_SHOWN])
    return told + f" and {len(names) - _SHOWN} more" * (len(names) > _SHOWN)
