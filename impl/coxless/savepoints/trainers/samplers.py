"""What both Trainers do to keep the batches of a sampler with another number of ranks.

Patches:
    - Both Trainers: the sampler of a single rank gets `process_index` and `num_processes`, so that more ranks can
      divide its batches later.
"""

import json
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch.utils.data import SequentialSampler

from coxless.errors import StateMismatchError
from coxless.savepoints._internal.pytorch.collectives import collective_device
from coxless.savepoints.rank.loading.anatomy import Anatomy
from coxless.savepoints.rank.loading.cursor import Cursor
from coxless.savepoints.rank.loading.resplit import layout_of
from coxless.savepoints.rank.loading.sources import Generators
from coxless.savepoints.rank.session import Session


def label(loader: Any, rank: int, size: int) -> None:
    """The frameworks give one process a sampler that knows no rank. With these names, a cursor can divide it later."""
    parts = Anatomy(loader)
    if parts.base is None or parts.stream or not hasattr(parts.samplers[0], "__dict__"):
        return
    if layout_of(parts.samplers, size)["rank"] is None:
        vars(parts.samplers[0]).update(process_index=rank, num_processes=size)


def agree_on_order(loader: Any, cursor: Cursor) -> None:
    """A pass begins. If it is shuffled by the global generators, all ranks take those of the first.

    Ranks with uneven shares of the batches have drawn different amounts, as for dropout.
    """
    if cursor.resplit is None or not dist.is_initialized():
        return
    samplers = Anatomy(loader).samplers
    is_seeded = any(hasattr(each, "set_epoch") or getattr(each, "generator", None) is not None for each in samplers[1:])
    if not (is_seeded or isinstance(samplers[-1], SequentialSampler)):
        generators = Generators.of_process()
        generators.set(json.loads(_of_the_first(json.dumps(generators.get()).encode())))


def _of_the_first(data: bytes) -> bytes:
    """As `broadcast_object_list`, which would unpickle."""
    device = collective_device()
    dist.broadcast(length := torch.tensor(len(data), device=device), 0)
    buffer = torch.frombuffer(bytearray(data.ljust(int(length))[: int(length)]), dtype=torch.uint8).to(device)
    dist.broadcast(buffer, 0)
    return bytes(buffer.tolist())


def refuse(session: Session, then: int, cause: str) -> NoReturn:
    """Tell the launcher that the training would change with this number of ranks, and raise StateMismatchError."""
    text = (
        f"The world size was {then} at the savepoint, and cannot become {session.client.size}: {cause}. Resume with a "
        f"world size of {then}."
    )
    session.client.refuse(text)
    raise StateMismatchError(text)
