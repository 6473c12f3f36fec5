"""What a rank that comes back learns of a call that has ended.

It cannot enter that function again: the others have left it. So it may go on only if a plain return value is all that
the call has left behind.
"""

from __future__ import annotations

import dis
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from types import FrameType, TracebackType
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from coxless.errors import UnfinishedJobError
from coxless.training.elastic.driver.exchange import decoded, encoded
from coxless.training.state.transfer import pack
from coxless.training.state.values import check_types

LARGEST = 1 << 20
"""Bytes of tensors in a return value. All ranks get it, and keep it."""


class TrainedParameters:
    """Notes, within a `with` block, one parameter of each optimizer that steps."""

    def __init__(self, on_step: Callable[[], object]) -> None:
        self._on_step = on_step
        self._seen: weakref.WeakValueDictionary[int, Tensor] = weakref.WeakValueDictionary()

    @property
    def alive(self) -> bool:
        """Whether something still refers to a model that was trained."""
        return bool(self._seen)

    def __enter__(self) -> None:
        self._hook = register_optimizer_step_pre_hook(self._note)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._hook.remove()

    def _note(self, optimizer: Optimizer, *_: object) -> None:
        self._on_step()
        for parameter in optimizer.param_groups[0]["params"][:1]:
            self._seen[id(parameter)] = parameter


def ends_script(frame: FrameType | None) -> bool:
    """Whether nothing of the script follows the call that this frame is in, as after `main()` on its last line."""
    while frame is not None:
        for instruction in dis.get_instructions(frame.f_code):
            if instruction.offset <= frame.f_lasti or instruction.opname in ("POP_TOP", "LOAD_CONST", "NOP"):
                continue
            if instruction.opname in ("RETURN_VALUE", "RETURN_CONST"):
                break
            return False
        if frame.f_code.co_name == "<module>":
            return bool(frame.f_globals.get("__name__") == "__main__")
        frame = frame.f_back
    return False


def as_sent(value: object) -> bytes:
    """A return value for the last vote: in a list, which is empty if it is no small plain value."""
    with suppress(TypeError, RecursionError):
        check_types(value)
        if sum(tensor.nbytes for tensor in pack(value)[1]) <= LARGEST:
            return encoded([value])
    return encoded([])


def journal_entry(ranks: Sequence[int], sent: Sequence[bytes], *, model_outlives: bool) -> dict[str, Any]:
    """What the journal keeps of a call."""
    values = [decoded(each) for each in sent]
    whole = all(values) and not model_outlives
    return {"returned": {rank: value[0] for rank, value in zip(ranks, values, strict=True)} if whole else None}


def returned(entry: dict[str, Any], rank: int, name: str) -> Any:
    """What the call has returned to a rank; to one that took no part, what it has to the first.

    Raises:
        UnfinishedJobError: The call has left more than that.
    """
    if (values := entry["returned"]) is None:
        raise UnfinishedJobError(
            f"{name} has ended, and rank {rank} was started again before the end of its script. This process lacks the "
            "trained model or the object that was returned, so it cannot run the code after that call. Move that code "
            "into the function. The last savepoint is in the checkpoint folder, or else in the rescue folder"
        )
    return values[rank if rank in values else min(values)]
