"""Names as people type them: `store-loss` for `store_loss`, `s3` for `S3`."""

import re
from collections.abc import Iterable
from difflib import get_close_matches

LISTED = 16
"""The most names that an error lists."""


def find(given: str, known: Iterable[str]) -> str | None:
    """The known name that is meant, whatever the case and the separators are."""
    return {_folded(name): name for name in known}.get(_folded(given))


def named(given: str, known: Iterable[str], kind: str, listing: str = "") -> str:
    """The known name that is meant.

    Args:
        given: What was typed.
        known: The names that there are.
        kind: What they are names of, for the error.
        listing: How to see all names. By default the error lists some.

    Raises:
        ValueError: None is meant. The message suggests similar names.
    """
    names = tuple(known)
    found = find(given, names)
    if found is None:
        raise ValueError(f"unknown {kind} {given[:200]!r}; {advice(given, names, listing)}")
    return found


def advice(given: str, known: Iterable[str], listing: str = "") -> str:
    """What to say about an unknown name: similar ones, and which there are."""
    names = {_folded(name): name for name in known}
    near = [names[each] for each in get_close_matches(_folded(given[:200]), names, n=3, cutoff=0.6)]
    some = list(names.values())[:LISTED]
    listing = listing or f"known: {', '.join(some)}{', ...' if len(some) < len(names) else ''}"
    return f"did you mean {' or '.join(near)}? {listing}" if near else listing


def _folded(name: str) -> str:
    return re.sub(r"[\s_-]+", "_", name.strip()).casefold()
