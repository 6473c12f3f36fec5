"""Asks torch for the CPUs to which torchrun's `--numa-binding` would bind a rank."""

import inspect

import torch
from torch.numa.binding import AffinityMode, NumaOptions, _get_logical_cpus_to_bind_to


def cpus_near_device(mode: str, index: int) -> set[int]:
    """The CPUs for the rank with this GPU. It makes no context. Raises ValueError with the reason if there are none."""
    if mode not in (modes := [each.value for each in AffinityMode]):
        raise ValueError(f"torch has only the modes {', '.join(modes)}")
    if index >= (count := torch.accelerator.device_count()):
        raise ValueError(f"local rank {index} needs a GPU of its own, and torch finds {count}")
    keyword = next(iter(inspect.signature(_get_logical_cpus_to_bind_to).parameters))  # gpu_index, later device_index
    try:
        cpus = _get_logical_cpus_to_bind_to(**{keyword: index}, numa_options=NumaOptions(AffinityMode(mode)))
    except Exception as error:  # noqa: BLE001  It asks the driver and parses sysfs, which a container may lack.
        raise ValueError(f"torch finds no CPUs for GPU {index} ({type(error).__name__}: {error})") from None
    if not cpus:
        raise ValueError(f"this process may use none of the CPUs near GPU {index}")
    return set(cpus)
