"""Where a launcher gets entropy before the job's first plan and the hash seed of its ranks."""

import os
from collections.abc import Mapping
from functools import partial

from coxless.protocol.variables import variable
from coxless.savepoints.checkpoints.listing import stored_entropy
from coxless.savepoints.entropy import Entropy, hash_seed
from coxless.storage.files import Place
from coxless.stores.blocking_calls import Attempt

_LOOK = 2.0
"""Seconds for the look into the folder. If it takes longer, the first plan starts the ranks again."""


def first_entropy(folder: Place | None) -> Entropy:
    """The entropy of the checkpoints in this folder, or else a new one."""
    if folder is not None and (look := Attempt(partial(stored_entropy, folder))).ended(_LOOK) and look.result():
        return look.result()
    return ((0, os.urandom(16).hex()),)


def hash_variable(entropy: Entropy, rank: int, environment: Mapping[str, str]) -> dict[str, str]:
    """A rank's PYTHONHASHSEED, unless the user has set it."""
    return {} if variable("PYTHONHASHSEED", environment) else {"PYTHONHASHSEED": str(hash_seed(entropy, rank))}
