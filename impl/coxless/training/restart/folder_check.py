"""Finds out whether a folder can hold checkpoints, before a job depends on it."""

import os

from coxless.errors import CheckpointError
from coxless.protocol.text import printable
from coxless.storage.objects import Url, locate
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.mount import Errand, suspect_of


def check_folder(folder: str | os.PathLike[str] | Url, limit: float = 10.0) -> str | None:
    """Test a folder, and return a message that says why checkpoints cannot be saved there; None if they can.

    It creates the folder, and writes, renames (not at a URL) and deletes a small file there. It returns after `limit`
    seconds at most. Raises ValueError for a URL that cannot be used.
    """
    place = locate(folder)
    name = printable(str(place))
    errand = Errand(lambda: Checkpoints(folder).check())
    if not errand.wait(limit):
        what, suspect = errand.operation.what, suspect_of(place)
        return f"the checkpoint folder {name} hangs: {what} got no answer within {limit:g} s. Check its {suspect}"
    try:
        errand.result()
    except OSError as error:
        return f"the checkpoint folder {name} cannot be written to: {printable(error.strerror or str(error))}"
    except (CheckpointError, ValueError) as error:
        return printable(str(error))
    return None
