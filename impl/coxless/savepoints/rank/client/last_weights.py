"""Builds the savepoint of a script that ends between two boundaries: the previous one, plus the final weights.

A loop that the script has left cannot resume at that place, and only the script can tell an early stop from a time
limit. So a resume takes the earlier state and repeats the last steps, while the files for users get the last weights.

The last weights are not saved, with a warning, after `os._exit`, or a change of the world size that no savepoint has
followed. They are also copied after `sys.exit(1)`, since `atexit` does not learn the code. That can delay the restart
by 10 s and their copy. The launcher learns the code, and drops them then.
"""

from collections.abc import Mapping, Sequence

from torch import Tensor

from coxless._internal.pytorch.dtensors import local
from coxless._internal.trees.packing import pack, unpack
from coxless._internal.trees.pieces import same_bits
from coxless.savepoints import trainings, trees
from coxless.savepoints.rank.client.writer import Kept
from coxless.savepoints.slots import Index, Reader, Stored, tensor_of
from coxless.savepoints.trainings import Record
from coxless.savepoints.trees import SHARED

_KEY = "last weights"


class LastWeights:
    """One rank's slot of the final savepoint: the previous savepoint's state, plus the current weights."""

    def __init__(self, weights: Mapping[str, Tensor], last: Sequence[Reader], rank: int, record: Record) -> None:
        """Combine the previous savepoint with `weights`. last: the slots of that savepoint, if any."""
        slot = last[rank] if last else None
        index = slot.index if slot else Index(pack({})[0], {}, {})
        stored = {name: each for name, each in index.tensors.items() if not name.startswith(f"[{SHARED!r}][{_KEY!r}]")}
        frozen = {
            key: name
            for key, name in index.weights.items()
            if key in weights and name in stored and _is_still(weights[key], stored[name], last)
        }
        self.tree = trees.Flattened({SHARED: {_KEY: {key: each for key, each in weights.items() if key not in frozen}}})
        self.tree.text = pack(unpack(index.tree, []) | {trainings.KEY: record._asdict()})[0]
        self.names = {key: frozen.get(key) or str(self.tree.name_of(each)) for key, each in weights.items()}
        """The name of the stored tensor for each weight, as in `Index.weights`."""
        views = {name: tensor_of(last, each) for name, each in stored.items() if each.owner == rank}
        self.kept = Kept(stored, views, slot.base if slot else None)


def _is_still(weight: Tensor, stored: Stored, last: Sequence[Reader]) -> bool:
    """Return whether a frozen weight has the saved bits, and so need not be stored twice."""
    return not weight.requires_grad and trees.fits(weight, stored) and same_bits(tensor_of(last, stored), local(weight))
