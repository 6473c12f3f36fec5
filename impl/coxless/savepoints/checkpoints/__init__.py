"""Committed savepoints on disk. docs/reference/formats.md describes the files.

folder.py       which checkpoint is resumed, how one is committed, and which ones stay. Start here
manifest.py     the file that makes a checkpoint count
files.py        writing and verifying files in pieces, with checksums
weights.py      the weights for users, as `torch.load` or `torch.distributed.checkpoint` reads them
shards.py       where the shards of a DTensor lie in the whole tensor
"""

from coxless.savepoints.checkpoints.folder import Folder as Folder
from coxless.savepoints.checkpoints.manifest import Saved as Saved
