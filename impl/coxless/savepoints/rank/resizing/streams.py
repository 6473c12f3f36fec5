"""Random streams for the ranks that are new: their own where the old ranks' differed, and else the common one."""

import copy
import random
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
import xxhash

from coxless._internal.trees import generators
from coxless._internal.trees.generators import is_generator, state_of
from coxless._internal.trees.mapping import mapped
from coxless.savepoints._internal import numbers
from coxless.savepoints.rank.loading.sources import Generators
from coxless.savepoints.rank.loops.engine import Tree
from coxless.savepoints.rank.resizing.old_ranks import OldRanks, bodies, moments, variables

_OF_DEVICES = f"process {generators.ACCELERATOR}"
_BY_MANUAL_SEED = ("process torch", _OF_DEVICES, "workers torch", "workers seed")


class Streams:
    """Gives new ranks RNG streams of their own where those of the old ranks differ.

    A single old rank shows no difference. Then it counts what more ranks have shown earlier, or else the seeds.
    """

    def __init__(self, tracked: Mapping[str, Any], devices: list[torch.device]) -> None:
        self._tracked, self._devices = tracked, devices
        self._seeds: dict[str, int] = {}
        self._differed: dict[str, bool] = {}

    def state_dict(self) -> Tree:
        """Return what is known of the streams. It does not change while the script trains."""
        return {"seeds": self._seeds, "differed": self._differed}

    def begin(self, objects: Mapping[str, Any], own: Tree | None, old: OldRanks | None, rank: int, size: int) -> None:
        """A loop begins, which reaches these objects. At the first, put a new rank's streams into the state `own`."""
        if self._seeds:
            return
        self._seeds = {f"process {name}": _hash(each) for name, each in Generators.of_process().get().items()}
        self._seeds |= dict.fromkeys(_BY_MANUAL_SEED, torch.initial_seed())
        found = {f"variable {path} 0": each for path, each in objects.items() if is_generator(each)}
        for name, each in (found | {f"generators {name}": each for name, each in self._tracked.items()}).items():
            self._seeds[name] = each.initial_seed() if isinstance(each, torch.Generator) else _hash(state_of(each))
        if own is not None:
            self._differed = own["streams"]["differed"]
            if old is not None and (rank >= old.size or size == 1):
                self._branch(own, old, rank // old.size)

    def _branch(self, own: Tree, old: OldRanks, lap: int) -> None:
        """Ranks of one lap whose donors had one stream, as within a tensor-parallel group, have one again."""
        witnesses = [_states(old[rank]["own"]) for rank in {0, 1 % old.size, old.size - 1, old.donor}]
        for (place, name), (holder, key) in reversed(_states(own).items()):  # the savepoint's own comes last
            states = [found[0][found[1]] for each in witnesses if (found := each.get((place, name)))]
            if len(states) > 1:
                self._differed[name] = not all(old.same(states[0], each) for each in states[1:])
            seeded = _OF_DEVICES if name.startswith(_OF_DEVICES) else name  # `manual_seed` seeds all devices
            if lap and self._differed.get(name, self._seeds.get(seeded) != own["streams"]["seeds"].get(seeded)):
                seed = _hash(repr([lap, mapped(holder[key], torch.Tensor.tolist)]))
                holder[key] = self._seeded(name.partition(" ")[0], key, holder[key], seed)

    def _seeded(self, kind: str, key: Any, state: Any, seed: int) -> Any:
        if kind == "workers":
            return state_of(torch.Generator().manual_seed(seed))
        if kind == "variable":
            return numbers.generator_tree(_seed(numbers.generator_from(state), seed))
        if kind == "generators":
            return state_of(_seed(copy.deepcopy(self._tracked[key]), seed)) if key in self._tracked else state
        before = generators.capture(*self._devices)
        for each in (torch, random, np.random):
            _seed(each, seed)
        state = generators.capture(*self._devices).get(key, state)
        generators.restore(before, *self._devices)
        return state


def _hash(text: str) -> int:
    return xxhash.xxh32_intdigest(text.encode())


def _seed(generator: Any, seed: int) -> Any:
    if isinstance(generator, np.random.Generator):
        return np.random.Generator(type(generator.bit_generator)(seed))
    (getattr(generator, "manual_seed", None) or generator.seed)(seed)
    return generator


def _states(own: Tree) -> dict[tuple[object, str], tuple[Any, Any]]:
    """Where a rank's tree has the state of a generator, by place and name: the container, and the key in it."""
    found: dict[tuple[object, str], tuple[Any, Any]] = {}
    for place, each in enumerate(part["generators"] for part in (*moments(own), *bodies(own))):
        for kind in ("process", "generators") if each else ():
            found |= {(place, f"{kind} {key}"): (each[kind], key) for key in each[kind]}
    for place, each in enumerate(variables(own)):
        for path, tree in (each["variables"] | each["changes"]).items():
            for number, node in enumerate(_generators_in(tree, own["rare"])):
                found[place, f"variable {path} {number}"] = node, 2
    for name, loader in own["loaders"].items():
        cursor = loader["cursor"]
        for holder in (cursor, (cursor["pass"] or {}).get("start", {})) if cursor["layout"]["rank"] else ():
            seeding = filter(holder.get, ("seed", "torch", "generator"))  # what the workers' seeds are drawn from
            found |= {(name, f"workers {key}"): (holder, key) for key in seeding}
    return found


def _generators_in(node: Any, parts: Tree) -> Iterator[Any]:
    match node:
        case ["generator", int(), tuple()]:
            yield node
        case ["part", str(key)] if key in parts:
            yield from _generators_in(parts[key], parts)
        case list():
            for each in node:
                yield from _generators_in(each, parts)
