"""With `reload_dataloaders_every_n_epochs`, the script makes loaders that the old ranks have never had."""

from typing import Any

from torch.utils.data import DistributedSampler

from coxless.savepoints.rank.loading.anatomy import Anatomy
from coxless.savepoints.rank.loading.resplit import named

Tree = dict[str, Any]


def carried_over(first: Tree, own_first: Tree, own: Tree, loader: Any) -> Tree | None:
    """The layout that this loader would have had for the old ranks; None if that cannot be told.

    Args:
        first: The layout of the training's first loader, for the old ranks.
        own_first: The one that the script has given it for the present ranks.
        own: That of this loader, for the present ranks.
        loader: This loader.
    """
    then, now = first["size"], own["size"]
    numbers: Tree = {}
    if not first["kinds"] == own_first["kinds"] == own["kinds"]:
        return None
    for name, sampler in named(Anatomy(loader).samplers).items():
        if isinstance(sampler, DistributedSampler):
            count = len(sampler.dataset)
            each, present = (count // size if sampler.drop_last else -(-count // size) for size in (then, now))
            if sampler.num_samples == present:  # a subclass may count otherwise
                numbers |= {f"{name}.num_samples": each, f"{name}.total_size": each * then}
    for path, value in own["numbers"].items():
        old, new = first["numbers"].get(path), own_first["numbers"].get(path)
        if path in numbers:
            continue
        if old == new:
            numbers[path] = value
        elif old is not None and value == new:
            numbers[path] = old
        elif path.endswith("batch_size") and old and new and old * then == new * now and not value * now % then:
            numbers[path] = value * now // then  # the script divides a global batch
        else:
            return None
    return first | {"numbers": numbers}
