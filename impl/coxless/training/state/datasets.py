"""Tells whether a checkpoint was trained on a dataset that this script lacks, and so is another experiment's."""

import re
import weakref
from collections.abc import Collection

from coxless._internal.state.dataset_fingerprint import ANY, differ
from coxless.errors import StateMismatchError
from coxless.protocol.text import printable

MAY_CHANGE = ", which may change"
"""Ends the description of a dataset that the user has marked with `ANY`."""
_DESCRIPTION = re.compile(r"(\d+ samples|a stream) in batches of \d+(?: with seed -?\d+)?(?:, fingerprint (\w+))?")

loaders: dict[str, list[weakref.ref[object]]] = {}
"""The script's `Batches`, by the description of their samples."""


def note_loader(loader: object, samples: str) -> None:
    """Record that the script has made a loader of these samples."""
    loaders[samples] = [weakref.ref(loader), *(each for each in loaders.get(samples, ()) if each())]


def in_use() -> list[str]:
    """Return the descriptions of the loaders that the script still has."""
    return [samples for samples, made in list(loaders.items()) if any(each() for each in made)]


def forget_unused() -> None:
    """Forget the loaders of earlier trainings in this process."""
    for samples in loaders.keys() - in_use():
        loaders.pop(samples, None)


def are_other(trained: str, samples: str) -> bool:
    """Whether two descriptions are known to be of different data. Batch size and seed do not count."""
    then, now = _DESCRIPTION.fullmatch(trained), _DESCRIPTION.fullmatch(samples)
    if then is None or now is None:  # either may change, or is the script's own text
        return False
    if then[1] != now[1] or not (then[2] and now[2]):
        return then[1] != now[1]
    return differ(then[2], now[2])


def refuse_other_data(trained: str, own: Collection[str], position: int) -> None:
    """Raise StateMismatchError if each of the script's loaders, `own`, has other data than a checkpoint's last step."""
    if own and all(are_other(trained, each) for each in own):
        raise StateMismatchError(
            printable(
                f"the checkpoint of position {position} was trained on {trained}, and this script has "
                f"{'; '.join(sorted(own)[:4])}. Give another experiment a checkpoint folder of its own. Seed "
                "random_split and the like, and sort lists of files. If you have changed the data on purpose, set "
                f'dataset.coxless_fingerprint = "{ANY}" for this resume'
            )
        )
