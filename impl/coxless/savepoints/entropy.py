"""The job's entropy, from which each start derives the same hash seed and the same initial generators.

Without it, an unseeded `random_split` or the order of a `set` would differ after a restart. All launchers know the
entropy, and each checkpoint records it. It seeds `PYTHONHASHSEED`, and for each rank `random`, `numpy.random` and
torch's default generators. The script's own seeds win. Ranks that have started before their launcher knew the job's
entropy start once more. Behind `--no-python`, it reaches a Python only with `--savepoints`, and if `PYTHONPATH` is
kept.
"""

import hashlib

Entropy = tuple[tuple[int, str], ...]
"""Random words in the order of the ranks, each with the first rank that it serves. It is empty if there is none.

A job has one word, unless its machines have started their ranks before they could agree on one.
"""


def word_of(entropy: Entropy, rank: int) -> str:
    """The word that serves a rank, or ""."""
    return next((word for first, word in reversed(entropy) if first <= rank), "")


def derived(*parts: object) -> str:
    """Hash these values to 32 hexadecimal digits. Stored checkpoints rely on the result."""
    return hashlib.sha256(ascii(parts).encode()).hexdigest()[:32]


def rank_seed(entropy: Entropy, rank: int) -> str:
    """The seed of a rank's global generators."""
    return derived(word_of(entropy, rank), rank)


def hash_seed(entropy: Entropy, rank: int) -> int:
    """The value of PYTHONHASHSEED. It is never 0, which switches the randomization off."""
    return int(derived(word_of(entropy, rank), "hash")[:8], 16) or 1


def needs_restart(started_with: Entropy, of_job: Entropy, ranks: range) -> bool:
    """Whether these ranks were seeded with another entropy than the job's."""
    return bool(started_with and of_job) and any(word_of(started_with, each) != word_of(of_job, each) for each in ranks)
