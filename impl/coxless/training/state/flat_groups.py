"""Groups of parameters that one call copies or checksums, since a call for each would take longer than the work."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from operator import attrgetter, methodcaller

import torch
from torch import Tensor

from coxless.training.group.bucket import buckets

_WORDS = {2: torch.int16, 4: torch.int32, 8: torch.int64}
LANES = 1021
"""The number of sums in a checksum. It is a prime, so that the rows of a matrix begin in different lanes."""
_SMALL_ON_CPU = 32 << 10
"""In bytes. Up to this size, copying a tensor takes less time than making it copy-on-write."""
_ALONE = 16 << 20
"""In bytes. A larger tensor is a group by itself, so that its checksum needs no copy."""
_GROUP_BYTES = 128 << 20
_LAYOUT = (methodcaller("data_ptr"), Tensor.stride, attrgetter("shape"), attrgetter("dtype"))


class FlatGroup:
    """Parameters of one dtype and device, with flat views of their memory as integers. It serves for many steps."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self.parameters = parameters
        self._memories = [each.detach() for each in parameters]
        self._orders = list(map(_memory_order, self._memories))
        self._layout = layout_of(parameters)
        self._words = self._present_words()
        self.is_cpu: bool = parameters[0].is_cpu
        self.nbytes: int = sum(each.nbytes for each in parameters)

    def is_current(self) -> bool:
        """Whether the parameters still have the memory that they had at construction. Assigning `.data` ends that."""
        return layout_of(self.parameters) == self._layout

    def copy(self) -> Tensor:
        """Returns the bits of all parameters in one new tensor. The group must be current."""
        return torch.cat(self._words)

    def copy_on_host(self) -> Tensor:
        """As `copy`, in the host's memory. It takes none on the device."""
        return torch.cat([each.to("cpu") for each in self._words])

    def checksum(self) -> Tensor:
        """Returns a checksum of all parameters on their device, without waiting for it. The group must be current."""
        return lane_sums(self._words)

    def matches(self, checksum: Tensor) -> Tensor:
        """Returns whether the parameters still have this `checksum`, as a tensor, even if they lie elsewhere now."""
        pairs = zip(self.parameters, self._memories, strict=True)
        if any((now.dtype, now.shape, now.device) != (then.dtype, then.shape, then.device) for now, then in pairs):
            return torch.tensor(False)
        return (lane_sums(self._present_words()) == checksum).all()

    def split(self, copy: Tensor) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
        """Yields each parameter, its memory at construction, and its values in `copy`. Yields none if all are equal."""
        if self.is_current() and copy.is_cpu == self.is_cpu and torch.equal(self.copy(), copy):
            return
        parts = copy.split([len(each) for each in self._words])
        for each, memory, part in zip(self.parameters, self._memories, parts, strict=True):
            yield each, memory, part.view(memory.dtype).as_strided(memory.shape, memory.stride())

    def _present_words(self) -> list[Tensor]:
        pairs = zip(self.parameters, self._orders, strict=True)
        return [each.detach().permute(order).reshape(-1).view(_WORDS[each.itemsize]) for each, order in pairs]


def flat_groups(parameters: Iterable[Tensor]) -> tuple[list[FlatGroup], list[Tensor]]:
    """Returns groups of these parameters, and the parameters that no group can take.

    Those are large ones on the CPU, wrapper subclasses such as quantized weights, views with gaps, and those whose
    elements have other than 2, 4 or 8 bytes.
    """
    alike: dict[object, list[Tensor]] = defaultdict(list)
    others = []
    for each in parameters:
        if _fits(each):
            alike[each.device, each.dtype, each.nbytes > _ALONE and id(each)].append(each)
        else:
            others.append(each)
    return [FlatGroup(part) for same in alike.values() for part in buckets(same, _GROUP_BYTES)], others


def layout_of(tensors: Collection[Tensor]) -> list[list[object]]:
    """Returns the addresses, strides, shapes and dtypes of dense tensors, to tell whether they view the same memory."""
    return [list(map(get, tensors)) for get in _LAYOUT]


def _fits(parameter: Tensor) -> bool:
    plain = parameter.detach()
    if hasattr(parameter, "__tensor_flatten__") or plain.layout is not torch.strided or plain.is_quantized:
        return False
    if plain.is_cpu and (type(plain) is not Tensor or plain.nbytes > _SMALL_ON_CPU):
        return False
    is_dense = plain.numel() and plain.permute(_memory_order(plain)).is_contiguous()
    return bool(is_dense) and plain.itemsize in _WORDS and not (plain.is_conj() or plain.is_neg())


def _memory_order(tensor: Tensor) -> list[int]:
    """Returns the dimensions from the largest stride to the smallest."""
    return sorted(range(tensor.dim()), key=tensor.stride, reverse=True)


def lane_sums(flats: list[Tensor]) -> Tensor:
    """Returns `LANES` sums, to which the integers of `flats` are added round-robin.

    Unlike a single sum, they also show reordered weights, unless those have moved by multiples of `LANES`. They wrap
    alike on all devices.
    """
    words = flats[0] if len(flats) == 1 else torch.cat(flats)
    if words.itemsize == 2 and not (len(words) % 2 or words.storage_offset() % 2):
        words = words.view(torch.int32)  # or the sum would first copy them to that type
    rows, rest = divmod(len(words), LANES)
    sums = words[rest:].view(rows, LANES).sum(0, dtype=torch.promote_types(words.dtype, torch.int32))
    sums[:rest].add_(words[:rest])
    return sums
