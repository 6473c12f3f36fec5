"""Refuses ranks whose versions (releases) of coxless are incompatible with those of the job's other ranks.

The first rank names its release under `keys.RELEASE`, by compare-and-swap, and each later one compares its own.
"""

import re

from coxless.errors import ReleaseMismatchError
from coxless.protocol import keys
from coxless.protocol.values import corrupt
from coxless.protocol.version import OLDEST_PEER, __version__
from coxless.stores.connection import Connection
from coxless.stores.torch_stores import address

# Every release has to read these two texts.
_MARK = "coxless {} runs this job, and every rank needs {} or later: upgrade this one"
_REFUSAL = "[coxless {} came to this job: install one release on all ranks, and use a new store]"
_VERSION = r"([0-9][0-9a-z.+]{0,30})"
_mark, _refusal = (re.compile(re.escape(text).replace(r"\{\}", _VERSION)) for text in (_MARK, _REFUSAL))
_FOUNDING = re.compile(r"c1 [0-9a-f]+ 0 ")


def agree_on_release(connection: Connection) -> None:
    """Write this rank's coxless version to the store, or check that it is compatible with the one that is there.

    Raises:
        ReleaseMismatchError: The job's other ranks have an incompatible version.
        CorruptStoreError: The stored value is not a coxless version.
        ConnectionBroken: The store did not answer.
    """
    theirs = connection.compare_set(keys.RELEASE, "", _MARK.format(__version__, OLDEST_PEER))
    match = _mark.fullmatch(theirs)
    if match is None:
        raise corrupt(keys.RELEASE, theirs, "the name of a release")
    if match[2] != OLDEST_PEER:
        raise _refuse(connection, match[1])


def heed_refusal(connection: Connection, signatures: str) -> None:
    """Raise ReleaseMismatchError if a rank with an incompatible coxless version has tried to join.

    `signatures` is the value of the store key to which each rank appends its name at the job's first barrier. An
    incompatible rank appends a notice there instead.
    """
    if match := _refusal.search(signatures):
        raise _mismatch(connection, match[1])


def without_refusals(signatures: str) -> str:
    """Return the store's list of arrivals at a barrier, `signatures`, with any version-mismatch notices removed.

    A rank with an incompatible coxless version appends such a notice to the list, which then no longer parses.
    """
    return _refusal.sub("", signatures)


def _refuse(connection: Connection, theirs: str) -> ReleaseMismatchError:
    """Return the error for a mismatch with version `theirs`, and make the others fail too if the job has not started.

    They would otherwise wait for this rank, and then start without it. So a notice is appended to the store's list of
    arrivals at the first barrier: `heed_refusal` finds it there.
    """
    register = connection.read(keys.REGISTER)
    if register is None or _FOUNDING.match(register):
        connection.append(keys.arrived(0), _REFUSAL.format(__version__))
        connection.ping()
    return _mismatch(connection, theirs)


def _mismatch(connection: Connection, theirs: str) -> ReleaseMismatchError:
    return ReleaseMismatchError(
        f"this rank has coxless {__version__}, and a rank with coxless {theirs} has joined on the store at "
        f"{address(connection.store)}. They cannot work together: install one release on all ranks, and start the job "
        "on a new store. Checkpoints carry over to the later release"
    )
