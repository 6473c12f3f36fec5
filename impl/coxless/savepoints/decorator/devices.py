"""Whether a rank's GPU still works. A sticky CUDA error lasts as long as the process, so no new entry can help."""

import os

import torch

from coxless.protocol.variables import variable


def fault_of_device(error: BaseException | None) -> str | None:
    """After an entry has failed, with this error of the script or none: why the device is unusable, or None."""
    if isinstance(error, getattr(torch, "AcceleratorError", ())):
        return str(error).partition("\n")[0]
    if not torch.accelerator.is_available():
        return None
    kind = torch.accelerator.current_accelerator()
    module = torch.get_device_module(kind)
    if not getattr(module, "is_initialized", lambda: True)():
        return None  # the script has not used it, and a probe would take its memory
    try:
        # A failed `set_device` leaves device 0 current, which is another rank's.
        index = module.current_device() or int(variable("LOCAL_RANK", os.environ) or 0) % module.device_count()
        torch.ones(1, device=torch.device(kind.type, index)).item()
    except RuntimeError as failure:
        return str(failure).partition("\n")[0]
    return None
