"""Slots with a base, made as a rank makes them."""

import os

from coxless.savepoints.frozen import write_base
from coxless.savepoints.images import File, Image
from coxless.savepoints.rank.client.writer import Layout, Mapped, checksums
from coxless.savepoints.trees import Flattened
from tests.impl.savepoints.checkpoints.common import allocate


def slot_with_base(number, rank, weights, *, final=False):
    """All weights but "adapter" are frozen."""
    flat = Flattened({**weights, "job": {"is_final": final}})
    names = {key: flat.name_of(each) for key, each in weights.items()}
    digests = checksums({names[key]: each for key, each in weights.items() if key != "adapter"})
    layout = Layout(flat, names, rank, {}, frozen=digests)
    descriptor, base = allocate(layout.size), File(allocate(layout.base.size))
    write_base(base.descriptor, layout.in_base)
    layout.write(Mapped(os.dup(descriptor), pin=False), number, digests)
    return Image.of_file(descriptor, number, lambda _: base)


def weights_of(slot):
    return {key: slot.tensor(name) for key, name in slot.index.weights.items()}
