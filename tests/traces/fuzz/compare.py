"""Would `coxless fuzz` find faults in fewer steps if it preferred what is new?

    python -m tests.traces.fuzz.compare

Each fault is a guard that the library lacks. It is found when the library differs from the model.
"""

import random
import statistics
from collections import Counter
from collections.abc import Callable, Hashable
from datetime import date

import pytest

from coxless_model.checker.system import State
from coxless_model.spec.environment import Budgets, Hardened
from coxless_model.spec.process import Setting
from coxless_model.testing.run import Option
from coxless_traces.fuzz.chance import Chance
from coxless_traces.fuzz.coverage import pairs
from coxless_traces.fuzz.run import LockstepRun
from coxless_traces.replay.targets import Memory
from coxless_traces.replay.walks import ONE_OF_EACH
from tests.traces.replay.library_mutants import MUTANTS, apply

SYSTEM = Hardened(Setting(ranks=3, min_ranks=1, iterations=3), Budgets(**ONE_OF_EACH))
HARD = (
    "ask_counter",
    "attention_first",
    "incarnation_check",
    "joiner_attention",
    "look_after_full",
    "outnumber",
    "own_name",
    "raise_compare",
    "stand_down",
    "superseded",
    "suspicion",
    "tell_holders",
)
"""The faults that took chance more than 100 steps, in a first measurement with other seeds."""
SEEDS = range(100, 107)
LENGTH, MOST = 200, 3000
"""The steps of a run, and of all runs until we give up."""

Shown = Callable[[State, Option], list[Hashable]]


def new_pairs(before: State, option: Option) -> list[Hashable]:
    return list(pairs(before, option.action))


def new_states(before: State, option: Option) -> list[Hashable]:
    """Where the processes stand after the step, whichever rank they are."""
    ranks = (tuple((each.at, each.flag, each.full) for each in rank.processes) for rank in option.after.ranks)
    return [tuple(sorted(ranks))]


def steps_until_found(seed: int, shown: Shown | None) -> int:
    """How many steps it takes; MOST if it takes more. Without `shown`, all steps are chosen by chance."""
    chance, guide = Chance(seed), random.Random(seed)
    seen: Counter[Hashable] = Counter()
    steps = 0
    while steps < MOST:
        chance.begin()
        run = LockstepRun(SYSTEM, Memory())
        for _ in range(LENGTH):
            options = run.options()
            if not options:
                break
            option = chance.choose(options)
            if shown is not None:  # chance has decided whether it is a fault
                alike = [each for each in options if each.fault == option.fault]
                rare = [1 / (1 + min((seen[what] for what in shown(run.state, each)), default=0)) for each in alike]
                option = guide.choices(alike, rare)[0]
                seen.update(shown(run.state, option))
            run.take(option)
            steps += 1
        run.close()
        if run.failure is not None:
            return steps
    return MOST


def main() -> None:
    print(f"Measured on {date.today()}: the median number of steps over {len(SEEDS)} seeds.\n")
    print("| guard that the library lacks | by chance | new pairs first | new states first |\n|---|---:|---:|---:|")
    rows = []
    for mutant in MUTANTS:
        if mutant.guard in HARD:
            with pytest.MonkeyPatch.context() as patch:
                apply(mutant, patch)
                rows.append(
                    [
                        statistics.median(steps_until_found(seed, shown) for seed in SEEDS)
                        for shown in (None, new_pairs, new_states)
                    ]
                )
            print(f"| {mutant.guard} | {' | '.join(map(str, rows[-1]))} |", flush=True)
    means = [str(round(statistics.geometric_mean(column))) for column in zip(*rows, strict=True)]
    print(f"| geometric mean | {' | '.join(means)} |")


if __name__ == "__main__":
    main()
