"""What launchers leave in the store for each other and for `coxless status`, as JSON."""

import json
from typing import NamedTuple

from coxless._internal.codec import typed
from coxless.errors import CorruptStoreError
from coxless.launcher.identity import Identity

SCRIPT = "savepoints of"
"""Published while the job runs: the script's name. So a new launcher knows of the savepoints before its ranks do."""
STATUS = "savepoints"
"""The job's figures, every `PUBLISH_EVERY` seconds."""
ACTIVITY = "savepoints of rank {}"
"""Each launcher's long transfers, why its checkpoints fail, and what it has found out about the ranks' health."""
IDENTITY = "savepoints identity"
"""An `Announcement`."""
_RELEASE = "its release of coxless, which is "
PUBLISH_EVERY = 0.5


class Machine(NamedTuple):
    """One launcher."""

    member: str
    """Its name in the crew, which no other process has."""
    first_rank: int
    """When the job has all its machines."""
    ranks: int
    host: str = ""
    address: str = ""
    port: int = 0
    probe_port: int = 0
    secret: str = ""
    """It answers only calls that begin with this."""
    arguments: str = ""
    """A digest of the script's, which may hold credentials."""

    def __str__(self) -> str:
        node, uneven = divmod(self.first_rank, self.ranks)
        return f"the machine of rank {self.first_rank} ({self.host})" if uneven else f"machine {node} ({self.host})"


class Announcement(NamedTuple):
    """A job's identity. Only one that is seen to change is of a running job."""

    serial: int
    identity: Identity | None

    @property
    def of_the_lines(self) -> Identity | None:
        """Return the identity without the coxless version that releases up to 0.8.0 add, to compare command lines."""
        if self.identity is None:
            return None
        return self.identity._replace(common=tuple(e for e in self.identity.common if not e[0].startswith(_RELEASE)))


def decoded[T](kind: type[T], text: str) -> T:
    """Undo `json.dumps` of a record. Raises CorruptStoreError."""
    try:
        found: T = typed(kind, json.loads(text))
    except ValueError, RecursionError:
        raise CorruptStoreError(
            f"the store holds {text[:80]!r}, which is no {kind.__name__.lower()} of a launcher: run the same version "
            "of coxless on all machines, and no other program on this store"
        ) from None
    return found
