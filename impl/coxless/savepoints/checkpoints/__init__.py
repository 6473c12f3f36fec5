"""Checkpoints: savepoints that the machines write together to a folder or bucket. See docs/reference/formats.md.

folder.py       which checkpoint is resumed, and when one is committed. Start here
pruning.py      deletes the checkpoints that are not kept
rollbacks.py    which checkpoints a rollback has set aside
parts.py        writing a part, and the weights and the manifest that commit a checkpoint
bases.py        the frozen weights, which the checkpoints share
listing.py      what `coxless checkpoints` shows, and export.py what `coxless export` writes
catalogue.py    the names of the files, and what a listing says about each checkpoint
manifest.py     the files, written last, that mark a part and a checkpoint as complete
stored_slots.py reads and verifies slots in pieces
weights.py      the weights for users, as `torch.load` or `torch.distributed.checkpoint` reads them
legacy.py       the checkpoints of DataParallel and of earlier releases, which may lie in the folder
"""

from coxless.savepoints.checkpoints.folder import Checkpoint as Checkpoint
from coxless.savepoints.checkpoints.folder import Folder as Folder
from coxless.savepoints.checkpoints.manifest import Saved as Saved
