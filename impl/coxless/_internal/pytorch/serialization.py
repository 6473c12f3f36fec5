"""`torch.save` that releases its tensors when it returns.

Before 2.10, each call defines a subclass of `Pickler` whose `persistent_id` refers to all saved storages. A class is a
reference cycle, so they live until a garbage collection (https://github.com/pytorch/pytorch/pull/165204).
"""

from contextlib import suppress
from pickle import Pickler
from types import SimpleNamespace
from typing import Any

import torch


class _SingleUsePickler(Pickler):
    def dump(self, value: object, /) -> None:
        try:
            super().dump(value)
        finally:
            with suppress(AttributeError):  # a build that defines no subclass
                del type(self).persistent_id


def save(value: object, file: Any) -> None:
    """Write the same bytes as `torch.save`. The file needs only `write` and `flush`."""
    if torch.__version__ < "2.10":
        torch.save(value, file, pickle_module=SimpleNamespace(__name__="pickle", Pickler=_SingleUsePickler))
    else:
        torch.save(value, file)
