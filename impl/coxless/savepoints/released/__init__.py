"""Reads the checkpoints that `@coxless.elastic` wrote in earlier releases. No file is changed or deleted.

    released.py      which checkpoint is resumed, and what it holds. Start here
    shards.py        the files of `coxless run --sharded`
    slots.py         hands the engine a converted state in place of a savepoint
    tracked.py       converts the state of `coxless.track`
    transformers.py  and lightning.py convert that of the Trainers
    trees.py         decodes the values of the Trainers' callbacks, layers and logs

The library imports this package only when it has found such a checkpoint.
"""

from coxless.savepoints.released.released import Released as Released
from coxless.savepoints.released.released import open_released as open_released
from coxless.savepoints.released.slots import placed as placed
from coxless.savepoints.released.slots import resume_from as resume_from
from coxless.savepoints.released.slots import tree_of as tree_of
