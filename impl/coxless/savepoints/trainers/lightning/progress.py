"""The counters and flags of Lightning's loops, and the settings that hooks change.

Lightning's own `load_state_dict` sets flags from which the loops guess where they were. They then skip validations
and plateau schedulers. So the values are copied as they are.
"""

from collections.abc import Iterator
from typing import Any

from coxless.savepoints.trainers.lightning.packages import stock

_FLAGS = frozenset(
    {"_restarting", "_loaded_from_state_dict", "_resuming_from_checkpoint", "_restart_stage", "_has_run"}
    | {"_batches_that_stepped", "_skip_next_val", "_last_train_dl_reload_epoch", "_last_val_dl_reload_epoch"}
    | {"should_stop"}
)
CLOCKS = frozenset({"_train_start_time", "_last_val_time"})


class Progress:
    """Those of one `fit`. A setting that no hook has changed stays the script's, so a resume can raise `max_epochs`."""

    def __init__(self, trainer: Any) -> None:
        self._loop, self._counter = stock(trainer, "loops.loop")._Loop, stock(trainer, "loops.progress")._BaseProgress
        self._owners = {"trainer": trainer, **dict(self._within("fit_loop", trainer.fit_loop))}
        self._validation = trainer.fit_loop.epoch_loop.val_loop
        self._first = {path: dict(vars(owner)) for path, owner in self._owners.items()}

    def _within(self, path: str, owner: object) -> Iterator[tuple[str, Any]]:
        yield path, owner
        for name, value in vars(owner).items():
            if isinstance(value, self._loop | self._counter):
                yield from self._within(f"{path}.{name}", value)

    def state_dict(self) -> dict[str, Any]:
        """The values by their paths."""
        tree = {
            f"{path}.{name}": value
            for path, owner in self._owners.items()
            for name, value in vars(owner).items()
            if type(value) in (bool, int, float, str, type(None)) and name not in CLOCKS
            if isinstance(owner, self._counter) or name in _FLAGS or value != self._first[path].get(name)
        }
        return tree | {"validated": dict(self._validation._seen_batches_per_dataloader)}

    def load_state_dict(self, tree: dict[str, Any]) -> None:
        """Undo `state_dict`."""
        for key, value in tree.items():
            path, _, name = key.rpartition(".")
            if path:
                vars(self._owners[path])[name] = value
        self._validation._seen_batches_per_dataloader.clear()
        self._validation._seen_batches_per_dataloader.update(tree["validated"])
