"""The models that the script trains: stacks of square layers, with AdamW."""

from typing import NamedTuple

RANKS = 2


class Workload(NamedTuple):
    """One variant of the script."""

    title: str
    width: int
    depth: int
    rows: int
    """Of a rank's batch."""
    sharded: bool = False
    """FSDP2 instead of DDP."""
    loader: bool = False
    """Epochs over a DataLoader instead of one loop over steps."""
    clears: bool = False
    """Whether the gradients are dropped after the update. Else a savepoint holds a third more than `size`."""
    frozen: int = 0
    """The MiB of further weights, which are frozen. No step reads them."""
    state: str = "inferred"
    ranks: int = RANKS
    """With one, a core of the two is idle, as on a GPU host."""

    @property
    def size(self) -> int:
        """The bytes of the distinct state: the parameters and their two moments."""
        return 12 * self.depth * self.width * (self.width + 1)


class Training(NamedTuple):
    """A row of the training times."""

    workload: Workload
    seconds: float
    """How long it is measured: long enough for some savepoints at the automatic interval."""
    tracked: bool = True
    """False compares the unmodified script with itself, which shows the bias between two jobs."""


SHORT_STEPS = {
    "control": Training(Workload("DDP, short steps, unmodified twice", 32, 3, 8), 60, tracked=False),
    "range": Training(Workload("DDP, short steps, `state.range`", 32, 3, 8), 60),
    "loader": Training(Workload("DDP, short steps, epochs over a DataLoader", 32, 3, 8, loader=True), 60),
    "range-alone": Training(Workload("one rank, `state.range`", 32, 3, 8, ranks=1), 60),
    "loader-alone": Training(Workload("one rank, epochs over a DataLoader", 32, 3, 8, loader=True, ranks=1), 60),
}
"""The rows of `--name steps`."""
TRAININGS = SHORT_STEPS | {
    "long": Training(Workload("DDP, 1024 rows", 512, 4, 1024), 35),
    "large": Training(Workload("DDP, large state", 2048, 21, 8), 80),
    "fsdp": Training(Workload("FSDP2, 1024 rows", 512, 4, 1024, sharded=True), 35),
}
STATES = {
    "ddp-100m": Workload("DDP", 1024, 8, 8),
    "ddp-1g": Workload("DDP", 2048, 21, 8),
    "fsdp-100m": Workload("FSDP2", 1024, 8, 8, sharded=True),
    "fsdp-1g": Workload("FSDP2", 2048, 21, 8, sharded=True),
    "ddp-cleared-1g": Workload("DDP, no gradients", 2048, 21, 8, clears=True),
    "fsdp-cleared-1g": Workload("FSDP2, no gradients", 2048, 21, 8, sharded=True, clears=True),
}
"""The rows of the pauses, the memory and the kills."""
BASES = {
    "ddp-frozen": Workload("DDP", 128, 2, 8, frozen=1024),
    "fsdp-frozen": Workload("FSDP2", 128, 2, 8, sharded=True, frozen=1024),
}
"""The rows of a frozen base."""
