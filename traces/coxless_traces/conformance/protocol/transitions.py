"""Files that list replayed transitions, so that a later replay takes only those that a change of the model has added.

The file is gzip'd text: a title line, then a digest of each transition, sorted. A digest depends on the contents of the
states and the action, not on their numbers or hashes. So it is the same in every process.
"""

import gzip
import io
import re
import zlib
from collections.abc import Callable, Iterable
from functools import cache, lru_cache
from hashlib import blake2b
from pathlib import Path
from typing import Any

from coxless_model.checker.interning import LOCAL_BITS, Packed
from coxless_model.runs import files
from coxless_traces.conformance.protocol.edge_cover import Edge

TITLE = "coxless transitions, version 1"
MOST_BYTES = 256 << 20
"""The largest accepted size of a file after decompression: about 15 million transitions."""
_DIGEST = re.compile(r"[0-9a-f]{16}")


def digest(packed: Packed) -> Callable[[Edge], str]:
    """Return a function that hashes a transition of the model to 16 hexadecimal digits, the same in every process.

    `packed` decodes the transition's states, which are stored as integers. Hashes of their parts are cached.
    """

    @cache
    def shared(number: int) -> bytes:
        return _digest(repr(packed.shared(number)).encode())

    @cache
    def local(number: int) -> bytes:
        return _digest(repr(packed.locals[number]).encode())

    @lru_cache(maxsize=1 << 16)
    def state(key: int) -> bytes:
        ranks = (local(key >> (LOCAL_BITS * rank) & packed.local_mask) for rank in range(packed.ranks))
        return shared(key >> packed.shift) + b"".join(ranks)

    def of(edge: Edge) -> str:
        return _digest(state(edge.source), repr(edge.action).encode(), state(edge.target)).hex()

    return of


def _digest(*parts: bytes) -> bytes:
    digest: Any = blake2b(digest_size=8)
    for part in parts:
        digest.update(len(part).to_bytes(4, "big") + part)
    return bytes(digest.digest())


def save(path: Path, digests: Iterable[str]) -> None:
    """Write the hashes of replayed transitions to a gzip file, so that a later replay can skip them.

    The same hashes always give the same bytes. Raises OSError if the file cannot be written.
    """
    text = "\n".join((TITLE, *sorted(set(digests)))) + "\n"
    path.write_bytes(gzip.compress(text.encode(), mtime=0))


def read(path: Path) -> frozenset[str]:
    """Return the transition hashes that `cover --save` wrote to a file. Raises ValueError for any other file."""
    try:
        with gzip.GzipFile(fileobj=io.BytesIO(files.read_bytes(path))) as file:
            data = file.read(MOST_BYTES + 1)
        if len(data) > MOST_BYTES:
            raise ValueError(f"more than {MOST_BYTES >> 20} MiB when it is unpacked")
        title, *digests = data.decode().splitlines()
    except (OSError, EOFError, zlib.error, ValueError) as error:
        raise ValueError(
            f"{path}: cannot be read as a file of transitions ({error}); cover --save writes one"
        ) from None
    if title != TITLE:
        raise ValueError(f"{path}: does not begin with {TITLE!r}; cover --save writes such a file")
    for number, each in enumerate(digests, start=2):
        if not _DIGEST.fullmatch(each):
            raise ValueError(f"{path}, line {number}: {each[:40]!r} is no digest of 16 hexadecimal digits")
    return frozenset(digests)
