"""How far one rank's Trainer has come: its TrainerState, its control flags, and the sums behind its logged means."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from coxless.integrations.transformers.requirements import COUNTERS
from coxless.integrations.trees import NotPlainError, decode, encode, encode_compactly

_OF_THIS_ENTRY = ("is_local_process_zero", "is_world_process_zero", "train_batch_size", "max_steps", "num_train_epochs")
_CHUNK = 16
"""Lines of the log."""


class Progress:
    """Takes and restores it. The log grows, so its older lines are packed once, and sent only when there are more."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._last_packed: object = None
        self.older_lines: list[Any] = []
        """In chunks. It is another list whenever it has changed."""

    def state_dict(self) -> dict[str, Any]:
        """A copy of all but `older_lines`. Raises TypeError if the log or the TrainerState holds an object."""
        trainer, state = self._trainer, self._trainer.state
        try:
            self._pack_older(state.log_history)
            return {
                "state": encode_compactly(vars(state) | {"log_history": None}),
                "newer_lines": encode_compactly(state.log_history[len(self.older_lines) * _CHUNK :]),
                "control": encode_compactly(vars(trainer.control)),
                "counters": {name: encode(getattr(trainer, name)) for name in COUNTERS},
                "loss": trainer._tr_loss,
            }
        except NotPlainError as error:
            raise TypeError(
                f"trainer.state or its log holds {error.what}, which cannot be sent to another rank: keep numbers, "
                "strings and arrays there"
            ) from None

    def load_state_dict(self, tree: dict[str, Any], older_lines: Sequence[Any]) -> None:
        """Put it back, into the objects that the training loop holds."""
        trainer, device = self._trainer, self._trainer.args.device
        for name, each in decode(tree["state"], device).items():
            if name not in _OF_THIS_ENTRY:
                setattr(trainer.state, name, each)
        chunks = [*older_lines, tree["newer_lines"]]
        trainer.state.log_history = [line for chunk in chunks for line in decode(chunk, device)]
        vars(trainer.control).update(decode(tree["control"]))
        for name, each in tree["counters"].items():
            setattr(trainer, name, decode(each, device))
        trainer._tr_loss.copy_(tree["loss"])

    def _pack_older(self, lines: list[Any]) -> None:
        packed = len(self.older_lines) * _CHUNK
        if packed and (len(lines) < packed or lines[packed - 1] is not self._last_packed):  # the script has cut it
            self.older_lines, packed = [], 0
        ends = range(packed + _CHUNK, len(lines), _CHUNK)  # never the last line, which a callback may still add to
        if ends:
            self.older_lines = [*self.older_lines, *(encode_compactly(lines[end - _CHUNK : end]) for end in ends)]
            self._last_packed = lines[ends[-1] - 1]


def pooled(own: dict[str, Any], all_ranks: Sequence[dict[str, Any]], size: int) -> dict[str, Any]:
    """The progress for each of another number of ranks, so that their mean loss and their sum of operations stay."""
    loss = sum(each["loss"] for each in all_ranks) / len(all_ranks)
    operations = sum(each["counters"]["current_flos"] for each in all_ranks) / size
    return own | {"loss": loss, "counters": own["counters"] | {"current_flos": operations}}
