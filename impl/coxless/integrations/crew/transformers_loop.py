"""The training loop of transformers' Trainer, cut into transactions."""

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from statistics import fmean
from typing import Any

import torch
from transformers.trainer_callback import ExportableState, TrainerCallback

from coxless._internal.patching import replaced
from coxless.integrations.crew.attributes import Attributes, by_class
from coxless.integrations.crew.batches import Piece
from coxless.integrations.crew.effects import Effects
from coxless.integrations.crew.evaluation import recorded, shared_evaluation
from coxless.integrations.crew.job import Job, shares_of

_FLAGS = ("should_evaluate", "should_save", "should_epoch_stop", "should_training_stop")
_PROGRESS = (
    *("epoch", "global_step", "num_input_tokens_seen", "total_flos"),
    *("best_metric", "best_global_step", "best_model_checkpoint"),
)
"""The fields of the TrainerState that the training changes, but for its log."""
_COUNTERS = ("_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step", "_initial_num_input_tokens_seen")
_SETTINGS = (
    *("learning_rate", "weight_decay", "adam_beta1", "adam_beta2", "adam_epsilon", "max_grad_norm", "optim"),
    *(
        "lr_scheduler_type",
        "warmup_steps",
        "gradient_accumulation_steps",
        "label_smoothing_factor",
        "seed",
        "data_seed",
    ),
)
_TOKENS = "_total_train_tokens"
"""TRL's Trainers add to it in each micro-batch."""


@dataclass
class _Place:
    """How far the loop has come within the epoch."""

    batch: int
    is_open: bool = True
    grad_norm: float | None = None
    learning_rate: float | None = None


class _Listener(TrainerCallback):  # type: ignore[misc]
    """Tells a function of the events that report results."""

    def __init__(self, tell: Callable[[str, dict[str, Any]], object]) -> None:
        self._tell = tell

    def on_log(self, *_: Any, logs: Any, **__: Any) -> None:
        self._tell("on_log", {"logs": logs})

    def on_evaluate(self, *_: Any, metrics: Any, **__: Any) -> None:
        self._tell("on_evaluate", {"metrics": metrics})


class Loop:
    """All epochs of one call of `train`. The Trainer has called `on_train_begin` and the first `on_epoch_begin`."""

    def __init__(self, trainer: Any, job: Job, *, model: Any, ignore_keys_for_eval: Any, **loop: Any) -> None:
        """Takes the arguments of the Trainer's `_run_epoch`."""
        self._trainer, self._job, self._model, self._ignored = trainer, job, model, ignore_keys_for_eval
        self._start_time, self._place = loop["start_time"], _Place(loop["steps_trained_in_current_epoch"])
        job.batches.epoch = loop["epoch"]
        self._callbacks = list(trainer.callback_handler.callbacks)
        stateful = [each for each in self._callbacks if isinstance(each, ExportableState) or not _is_stock(each)]
        self._attributes = Attributes({"trainer": trainer, **by_class(stateful)}, model)
        self._effects = Effects({"trainer": trainer}, job.local, sums=[_TOKENS])
        self._log, self._logged = "", 0

    def run(self) -> None:
        """Train until the end."""
        trainer, args = self._trainer, self._trainer.args
        parts = trainer.model, trainer.optimizer, [trainer.lr_scheduler], trainer.accelerator.scaler
        settings, timeout = [getattr(args, name) for name in _SETTINGS], timedelta(seconds=args.ddp_timeout)
        trainer.add_callback(listener := _Listener(self._logged_by_first))
        try:
            self._job.run(self, parts, limit=trainer.state.max_steps, settings=settings, timeout=timeout)
        finally:
            trainer.remove_callback(listener)
        trainer.control.should_training_stop = True

    def _call(self, event: str) -> None:
        trainer = self._trainer
        trainer.control = getattr(trainer.callback_handler, event)(trainer.args, trainer.state, trainer.control)

    # -- the transactions

    def attempt(self) -> None:
        """Make the transaction that the callbacks of any rank ask for, and otherwise the next update."""
        trainer, job, place, control = self._trainer, self._job, self._place, self._trainer.control
        window = range(len(job.batches))[place.batch : place.batch + trainer.args.gradient_accumulation_steps]
        flags = {name: getattr(control, name) for name in _FLAGS}
        pieces = [each for each in job.load(window) if each.rows] if place.is_open and not any(flags.values()) else []
        flags, counts = job.agree(flags, {each.number: self._counts_of(each) for each in pieces})
        vars(control).update(flags)
        if control.should_evaluate:
            self._evaluate()
        elif control.should_save:
            self._save()
        elif place.is_open and window and not any(flags.values()):
            self._update(window, pieces, counts)
        elif place.is_open:
            job.commit()
            place.is_open = False
            self._call("on_epoch_end")
            self._log_if_due()
        elif control.should_training_stop or job.batches.epoch + 1 >= trainer.state.num_train_epochs:
            job.finish()
        else:
            job.commit()
            job.batches.next_epoch()
            place.batch, place.is_open = 0, True
            self._call("on_epoch_begin")

    def _counts_of(self, piece: Piece) -> tuple[float, bool]:
        """Return the number of terms in the mean of a micro-batch's loss, and whether the loss takes that number."""
        trainer = self._trainer
        if (items := trainer._get_num_items_in_batch([piece.data], "cpu")) is not None:
            return float(items), True
        labels = piece.data.get("labels") if hasattr(piece.data, "get") else None
        if not isinstance(labels, torch.Tensor) or labels.is_floating_point():
            return piece.rows, False
        return int((labels[..., 1:] if trainer._loss_shifts_labels else labels).ne(-100).sum()), False

    def _update(self, window: range, pieces: list[Piece], counts: dict[int, Any]) -> None:
        trainer, job, place, state = self._trainer, self._job, self._place, self._trainer.state
        shares = shares_of({number: count for number, (count, _) in counts.items()}, job.ranks)
        items = sum(count for count, _ in counts.values())
        self._call("on_step_begin")
        trainer.current_gradient_accumulation_steps, seen = len(window), state.num_input_tokens_seen
        results: dict[int, Any] = {}
        for piece in job.micro_batches(pieces, shares):
            job.seed(piece.number)
            share = shares[piece.number]
            # Times its share, this is the piece's part of the global batch's loss, whether that uses the number or not.
            own = torch.tensor(items * share, device=trainer.args.device) if counts[piece.number][1] else None
            flos = float(trainer.floating_point_ops(piece.data))
            with recorded(trainer, self._effects, "training_step") as record:
                loss = trainer.training_step(self._model, piece.data, own)
            trainer._track_num_input_tokens(piece.data)
            tokens, state.num_input_tokens_seen = state.num_input_tokens_seen - seen, seen
            results[piece.number] = [loss * share, flos, tokens, record]
        for _ in window[1:]:
            self._call("on_substep_end")
        job.average(round(sum(shares.values())))
        results = job.gather({number: [float(loss), *rest] for number, (loss, *rest) in results.items()})
        self._add_up(results)
        clipped = trainer._clip_grad_norm(self._model) if trainer.args.max_grad_norm > 0 else None
        norm = trainer._get_grad_norm(self._model, grad_norm=clipped)
        self._call("on_pre_optimizer_step")
        scaler = trainer.accelerator.scaler
        scale = scaler and scaler.get_scale()
        job.commit()
        asked = {number: record["logs"] for number, (*_, record) in results.items()}
        for batch, logs in _merged_logs(asked, shares, job.ranks):
            before = sum(tokens for number, (*_, tokens, _) in results.items() if number // job.ranks < batch)
            with replaced(state, "num_input_tokens_seen", seen + before):
                trainer.log(logs)
        self._call("on_optimizer_step")
        place.batch, place.grad_norm, place.learning_rate = window.stop, float(norm), trainer._get_learning_rate()
        is_skipped = scaler is not None and scaler.get_scale() < scale
        if not is_skipped and type(trainer.lr_scheduler).__name__ not in ("ReduceLROnPlateau", "GreedyLR"):
            trainer.lr_scheduler.step()
        state.global_step, state.epoch = state.global_step + 1, job.batches.epoch + window.stop / len(job.batches)
        self._call("on_step_end")
        self._log_if_due()

    def _add_up(self, results: dict[int, Any]) -> None:
        """Add the micro-batches of all ranks to the Trainer's sums."""
        trainer, loss = self._trainer, sum(loss for loss, *_ in results.values())
        for _, flos, tokens, record in results.values():
            trainer.current_flos += flos
            trainer.state.num_input_tokens_seen += tokens
            self._effects.replay(record, trainer.args.device)
        if trainer.args.logging_nan_inf_filter and loss - loss != 0:
            loss = trainer._tr_loss / (1 + trainer.state.global_step - trainer._globalstep_last_logged)
        trainer._tr_loss = trainer._tr_loss + loss
        if _TOKENS in vars(trainer) and "num_tokens" in trainer._metrics["train"]:
            trainer._metrics["train"]["num_tokens"] = [vars(trainer)[_TOKENS]]

    def _log_if_due(self) -> None:
        trainer, place, control = self._trainer, self._place, self._trainer.control
        later = {name: getattr(control, name) for name in ("should_evaluate", "should_save")}
        vars(control).update(dict.fromkeys(later, False))  # each is a transaction of its own
        arguments = place.grad_norm, self._model, None, self._job.batches.epoch, self._ignored, self._start_time
        trainer._maybe_log_save_evaluate(trainer._tr_loss, *arguments, learning_rate=place.learning_rate)
        vars(trainer.control).update(later)

    def _evaluate(self) -> None:
        trainer, handler, events = self._trainer, self._trainer.callback_handler, list[Any]()
        listener = _Listener(lambda *event: events.append(event))
        with replaced(handler, "callbacks", [listener]), shared_evaluation(trainer, self._job, self._effects):
            metrics = trainer._evaluate(None, self._ignored)
        self._job.commit()
        for name, details in events:
            trainer.control = handler.call_event(name, trainer.args, trainer.state, trainer.control, **details)
        trainer.control.should_evaluate = False
        is_best = trainer._determine_best_metric(metrics=metrics, trial=None)
        if trainer.args.save_strategy == "best":
            trainer.control.should_save = is_best

    def _save(self) -> None:
        trainer, job = self._trainer, self._job
        trainer.store_flos()
        if job.is_first:
            trainer._save_checkpoint(self._model, None)
        (best,) = job.gather({0: trainer.state.best_model_checkpoint} if job.is_first else {}).values()
        job.commit()
        trainer.state.best_model_checkpoint = best
        self._call("on_save")

    # -- the rank that writes

    def lead(self, is_first: bool) -> None:
        """Set the Trainer's flags for process zero. On a rank that becomes it, the callbacks begin as at a resume."""
        state, processes = self._trainer.state, self._trainer.args.distributed_state
        processes.process_index = processes.local_process_index = int(not is_first)
        state.is_world_process_zero = state.is_local_process_zero = is_first
        if is_first:
            for each in filter(_is_stock, self._callbacks):
                if getattr(each, "_initialized", False):  # a tracker has skipped its set-up on this rank
                    each._initialized = False
            self._repeat("on_train_begin", {})

    def _logged_by_first(self, event: str, details: dict[str, Any]) -> None:
        if event == "on_log":
            self._job.output(partial(self._repeat, event, details), is_written=True)

    def _repeat(self, event: str, details: dict[str, Any]) -> None:
        """Tell the callbacks of an event again, for the output that they have left to process zero."""
        trainer, handler = self._trainer, self._trainer.callback_handler
        with self._attributes.kept(), replaced(handler, "callbacks", self._callbacks):
            handler.call_event(event, trainer.args, trainer.state, type(trainer.control)(), **details)

    # -- the state

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the loop, the Trainer and the callbacks."""
        trainer, history = self._trainer, self._trainer.state.log_history
        if len(history) != self._logged:  # as one string, which the snapshot of each step need not copy
            self._log += "".join(f"{json.dumps(each, default=float)}\n" for each in history[self._logged :])
            self._logged = len(history)
        return {
            "place": dict(vars(self._place)),
            "state": {name: getattr(trainer.state, name) for name in (*_PROGRESS, "max_steps")},
            "log": self._log,
            "control": dict(vars(trainer.control)),
            "counters": {name: vars(trainer)[name] for name in _COUNTERS if name in vars(trainer)},
            "callbacks": self._attributes.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load that state. If it has reached its `max_steps`, and the script now has more, the training goes on."""
        trainer, progress = self._trainer, state["state"]
        self._attributes.load_state_dict(state["callbacks"])
        vars(self._place).update(state["place"])
        vars(trainer.state).update({name: progress[name] for name in _PROGRESS})
        vars(trainer.control).update(state["control"])
        vars(trainer).update(state["counters"])
        trainer.state.log_history[:] = map(json.loads, state["log"].splitlines())
        self._log, self._logged = state["log"], len(trainer.state.log_history)
        if progress["max_steps"] <= progress["global_step"] < trainer.state.max_steps:
            trainer.control.should_training_stop = False
            self._place.is_open |= self._place.batch < len(self._job.batches)
            self._job.reopen()


def _merged_logs(logs: dict[int, list[Any]], shares: dict[int, float], ranks: int) -> Iterator[tuple[int, Any]]:
    """Yield each global batch with what `compute_loss` would log for it: the means over its micro-batches."""
    parts: dict[Any, list[tuple[float, dict[str, Any]]]] = {}
    for number, own in logs.items():
        for at, call in enumerate(own):
            parts.setdefault((number // ranks, at, *call), []).append((shares[number], call))
    for (batch, *_), same in parts.items():
        weights, calls = zip(*same, strict=True)
        yield (
            batch,
            {
                name: first if isinstance(first, str) else fmean([each[name] for each in calls], weights)
                for name, first in calls[0].items()
            },
        )


def _is_stock(callback: object) -> bool:
    return type(callback).__module__.startswith("transformers.")
