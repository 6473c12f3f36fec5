"""Allocates tensors that are about to be filled."""

import ctypes
import mmap

import torch
from torch import Tensor

_LARGE = 4 << 20
"""Bytes. numpy asks for huge pages from the same size on."""
_MADV_HUGEPAGE, _MADV_POPULATE_WRITE = 14, 23


def empty_like(tensor: Tensor, device: str) -> Tensor:
    """As `torch.empty_like`, with fewer page faults in a large tensor on the CPU.

    To fault small pages in one by one takes several times as long as the copy that fills them.
    """
    made = torch.empty_like(tensor, device=device)
    if made.is_cpu and made.nbytes >= _LARGE:
        skipped = -made.data_ptr() % mmap.PAGESIZE
        pages = ctypes.c_void_p(made.data_ptr() + skipped), ctypes.c_size_t((made.nbytes - skipped) & -mmap.PAGESIZE)
        madvise = ctypes.CDLL(None).madvise  # only hints, which an older kernel refuses
        madvise(*pages, _MADV_HUGEPAGE)
        if torch.get_num_threads() == 1:  # else the copy faults them in with all threads
            madvise(*pages, _MADV_POPULATE_WRITE)
    return made
