"""Reach assertions: a property test fails if its examples miss a situation that it is meant to check.

    @reaches("accepted", "refused")
    @given(texts)
    def test_...(text):
        reached("accepted" if ... else "refused")

`pytest -rP` prints the counts. The examples are the same in each run, but change with the test and with Hypothesis.
Require only situations that have an `@example`, or that come ten times or more in a run.
"""

from collections import Counter
from contextlib import contextmanager

_counts = Counter()


def reached(*situations):
    """Count these situations. A false value is skipped, which allows `reached(condition and "name")`."""
    _counts.update(filter(None, situations))


@contextmanager
def reaches(*situations):
    """Fail unless each situation is reached in the block, or in the decorated test. It goes above `@given`."""
    _counts.clear()
    yield
    counts = "\n".join(f"{_counts[each]:6} {each}" for each in sorted({*situations, *_counts}))
    print(f"reached:\n{counts}")
    missed = [each for each in situations if not _counts[each]]
    assert not missed, f"no example has reached {missed}"
