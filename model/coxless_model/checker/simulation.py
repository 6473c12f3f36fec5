"""Random walks, for depths that an exhaustive search does not reach. They are seeded, and check the same properties.

A walk proves nothing. Most of its steps come from the cache, as in the exhaustive search (`make bench-model` measures
the steps per second). A counterexample is not the shortest one.
"""

import random
import time
from collections.abc import Callable, Iterable

from coxless_model.checker.mapping import TooMany
from coxless_model.checker.results import NO_LIMITS, Counterexample, Limits, Progress, Result, Verdict
from coxless_model.checker.search import LimitReached, Search, concrete_run
from coxless_model.checker.system import System

REMEMBERED = 1_000_000
"""States whose properties need not be checked again; forgotten when there are more."""


def simulate(
    system: System,
    *,
    seed: int,
    walks: int,
    length: int = 1000,
    limits: Limits = NO_LIMITS,
    properties: Iterable[str] | None = None,
    on_progress: Callable[[Progress], None] | None = None,
) -> Result:
    """Take `walks` random walks of at most `length` steps from the initial state. Stop at the first violation.

    In the result, `states` counts the different states whose properties were checked, and `transitions` the steps
    taken.
    """
    search = Search(system, properties=properties, every_property=False)
    chance = random.Random(seed).random
    caches, look_up = search.caches, search.known
    checked: set[int] = set()
    different = steps = deepest = 0
    reason = ""
    path: list[int] = []
    started = time.monotonic()
    try:
        for _ in range(walks):
            search.check_limits(limits, on_progress, 0)
            key = search.packed.initial
            path = [key]
            while True:
                if key not in checked:
                    search.check_time(limits)
                    if len(checked) >= REMEMBERED:
                        checked.clear()
                    checked.add(key)
                    different += 1
                    search.check([key])
                    if search.found:
                        break
                options: tuple[tuple[int, int], ...] = ()
                lively = False
                for cache in caches:
                    known = look_up(cache, key)
                    known.uses += 1
                    lively = lively or known.lively
                    options += known.differences
                if not lively:
                    search.note_stuck(key)
                    if search.found:
                        break
                if not options or len(path) > length:
                    break
                key = search.after(key, options[int(chance() * len(options))])
                path.append(key)
                steps += 1
                deepest = max(deepest, len(path) - 1)
            if search.found:
                break
    except (LimitReached, TooMany) as limit:
        reason = str(limit)
    found = tuple(
        Counterexample(name, wrong, concrete_run(search.packed, path)) for name, (_, wrong) in search.found.items()
    )
    search.found.clear()
    # Walks show the presence of a fault, never its absence.
    return search.result(reason or f"{walks} random walks prove nothing")._replace(
        verdict=Verdict.VIOLATED if found else Verdict.UNDETERMINED,
        counterexamples=found,
        states=different,
        transitions=steps,
        depth=deepest,
        seconds=time.monotonic() - started,
    )
