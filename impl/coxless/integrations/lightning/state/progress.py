"""The counters and flags of Lightning's loops, as they are.

Lightning's own `load_state_dict` sets flags from which the loops guess where they were. They then skip validations
and plateau schedulers. So the values are copied, and the loops are told where to go on.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from lightning.pytorch import Trainer
from lightning.pytorch.loops.loop import _Loop
from lightning.pytorch.loops.progress import _BaseProgress

_OF_LOOPS = (
    *("_restarting", "_loaded_from_state_dict", "_resuming_from_checkpoint", "_restart_stage", "_has_run"),
    *("_batches_that_stepped", "_skip_next_val", "_last_train_dl_reload_epoch", "_last_val_dl_reload_epoch"),
)


class Progress:
    """Those of one Trainer's `fit`."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._places = dict(_places("fit_loop", trainer.fit_loop))
        self._places |= {name: (trainer, name) for name in ("should_stop", "accumulate_grad_batches")}

    def capture(self) -> dict[str, Any]:
        """Return them by their paths."""
        tree = {path: getattr(owner, name) for path, (owner, name) in self._places.items()}
        return tree | {"validated": dict(self._trainer.fit_loop.epoch_loop.val_loop._seen_batches_per_dataloader)}

    def restore(self, tree: dict[str, Any]) -> None:
        """Undo `capture`."""
        for path, (owner, name) in self._places.items():
            setattr(owner, name, tree[path])
        self._trainer.fit_loop.epoch_loop.val_loop._seen_batches_per_dataloader.update(tree["validated"])


def _places(path: str, owner: object) -> Iterator[tuple[str, tuple[object, str]]]:
    for name, value in vars(owner).items():
        if isinstance(value, _Loop | _BaseProgress):
            yield from _places(f"{path}.{name}", value)
        elif isinstance(owner, _BaseProgress) or name in _OF_LOOPS:
            yield f"{path}.{name}", (owner, name)
