"""What is measured."""

from typing import NamedTuple

RANKS = 3
STEP = 0.1
"""Each step sleeps so long (s), which stands for the accelerator."""
QUARTER = 25
"""So many updates are a quarter of a cycle of the divergence checks, and have a quarter of its work."""
MIB = 1 << 20
TINY = 0
"""In place of a size: a model of a few KiB."""
KINDS = {"frozen": "frozen", "adam": "Adam"}


class Case(NamedTuple):
    """One job on `DataParallel`."""

    kind: str
    """frozen: only a small head is trained. adam: everything is, so two thirds of the state are moments."""
    mib: int
    """The size of the state."""
    marked: bool = True
    """Whether the supervisor tells the crew of a death. If not, a heartbeat timeout does, or the sockets."""
    sockets: bool = False
    """With the default times and no word from the supervisor, as under another launcher."""

    @property
    def title(self) -> str:
        how = "" if self.marked else ", by its sockets" if self.sockets else ", by heartbeat"
        return f"{KINDS[self.kind]}, {size_title(self.mib)}{how}"


def size_title(mib: int) -> str:
    return "tiny" if mib == TINY else f"{mib} MiB" if mib % 1024 else f"{mib // 1024} GiB"
