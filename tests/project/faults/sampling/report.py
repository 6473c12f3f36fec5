"""The score of a sample, as Markdown."""

from collections import defaultdict
from typing import NamedTuple

from tests.project.faults.sampling.population import Mutant

_KINDS = {"ReplaceBinary": "arithmetic and set operators", "ReplaceComparison": "comparisons", "Number": "numbers"}


class Result(NamedTuple):
    mutant: Mutant
    killed: bool
    capped: bool
    """Whether the cap left out tests that reach it."""
    equivalent: str
    """Why it changes no behaviour, or an empty string."""


def _package(mutant):
    parts = mutant.path.split("/")
    if len(parts) > 2:
        return f"`{parts[0]}/{parts[1]}`"
    return f"`{parts[0]}/*.py`"


def _kind(mutant):
    return next((kind for start, kind in _KINDS.items() if mutant.operator.startswith(start)), "logic and control flow")


def _counts(results):
    killed = sum(each.killed for each in results)
    equivalent = sum(bool(each.equivalent) for each in results if not each.killed)
    return killed, equivalent, len(results) - killed - equivalent


def summary(results):
    from scipy.stats import binomtest  # too slow an import for the collection of the tests

    killed, _, survived = _counts(results)
    low, high = binomtest(killed, killed + survived).proportion_ci(method="wilson")
    capped = sum(each.capped for each in results if not (each.killed or each.equivalent))
    yield (
        f"The tests kill **{killed} of the {killed + survived} that change behaviour: "
        f"{100 * killed / (killed + survived):.1f} %** (95 % Wilson interval: {100 * low:.0f} to {100 * high:.0f} %). "
        f"Counting the equivalent ones as survivors gives {100 * killed / len(results):.1f} %. "
        f"The cap left out tests for {capped} of the {survived} survivors."
    )
    for title, key in (("place", _package), ("mutation", _kind)):
        groups = defaultdict(list)
        for each in results:
            groups[key(each.mutant)].append(each)
        yield from ("", f"| {title} | mutants | killed | equivalent | survived |", "|---|---:|---:|---:|---:|")
        for name, group in sorted(groups.items()):
            yield f"| {' | '.join(map(str, (name, len(group), *_counts(group))))} |"
    if survivors := sorted(each.mutant.name for each in results if not (each.killed or each.equivalent)):
        yield from ("", "These survived:", "", *(f"- `{name}`" for name in survivors))
