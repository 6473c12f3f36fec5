"""What a rank is told at its start. Its later orders are the methods of `rank.Rank`."""

from typing import NamedTuple


class Place(NamedTuple):
    """One rank of one job."""

    system: str
    """The module of this package, after "with_", whose `train` makes the steps."""
    model: str
    """A key of `models.MODELS`."""
    rank: int
    size: int
    device: str
    tiny: bool
    folder: str
    """Shared by the ranks of the job."""
    store: str
    """The address of this job's TCPStore."""
    interval: int = 0
    """Steps between checkpoints, or 0 for none."""
    loses_a_rank: bool = False
