"""Divides the evaluation of transformers' Trainer among the ranks."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from accelerate.data_loader import DataLoaderShard
from accelerate.utils import find_batch_size, send_to_device

from coxless._internal.patching import overridden, replaced
from coxless.integrations.crew.batches import is_indexed, share_of
from coxless.integrations.crew.effects import Effects, Record
from coxless.integrations.crew.job import Job


@contextmanager
def recorded(trainer: Any, effects: Effects, hook: str) -> Iterator[Record]:
    """Record the effects of one batch, and under "logs" what it gives to the Trainer's `log`."""

    def note(logs: dict[str, Any], *_: Any, **__: Any) -> None:
        record["logs"].append({name: each if isinstance(each, str) else float(each) for name, each in logs.items()})

    with effects.recorded(hook) as record, overridden(trainer, "log", note):
        record["logs"] = []
        yield record


@contextmanager
def shared_evaluation(trainer: Any, job: Job, effects: Effects) -> Iterator[None]:
    """Within this block, each rank predicts some batches. Then the Trainer's own loop reads the results of all."""
    loop: Callable[..., Any] = trainer.evaluation_loop

    def shared(loader: Any, description: str, prediction_loss_only: bool | None = None, **options: Any) -> Any:
        job.batches.evaluations += 1
        if not is_indexed(loader):
            return loop(loader, description, prediction_loss_only, **options)
        only_loss = trainer.args.prediction_loss_only if prediction_loss_only is None else prediction_loss_only
        results = list(job.gather(_predicted(trainer, job, effects, loader, only_loss, options)).values())
        replay = _Replay(results, effects, trainer)
        inputs = DataLoaderShard([each["inputs"] for each in results], batch_size=None, device=trainer.args.device)
        with (
            overridden(trainer, "prediction_step", replay.step),
            replaced(trainer, "preprocess_logits_for_metrics", None),
        ):
            if trainer.gather_function != trainer.accelerator.gather:  # Seq2SeqTrainer lets a short batch count fully
                trainer.gather_function = replay.gather  # the loop resets it
            output = loop(inputs, description, prediction_loss_only, **options)
        trainer.callback_handler.eval_dataloader = loader
        return output._replace(num_samples=len(loader.dataset))

    with overridden(trainer, "evaluation_loop", shared):
        yield


def _predicted(trainer: Any, job: Job, effects: Effects, loader: Any, only_loss: bool, options: Any) -> dict[int, Any]:
    """Return what the evaluation needs of this rank's batches, by their numbers."""
    trainer.model.eval()
    if callable(getattr(trainer.optimizer, "eval", None)):  # a schedule-free optimizer swaps its weights
        trainer.optimizer.eval()
    results, wants_inputs = {}, "inputs" in trainer.args.include_for_metrics
    for number, inputs in share_of(loader, job.step.index, job.step.size, job.batches.seed):
        job.seed("evaluation", number)
        rows, kept = find_batch_size(inputs), dict(inputs) if wants_inputs else {}
        with recorded(trainer, effects, "prediction_step") as record:
            ignored = options.get("ignore_keys")
            loss, logits, labels = trainer.prediction_step(trainer.model, inputs, only_loss, ignore_keys=ignored)
        if logits is not None and trainer.preprocess_logits_for_metrics is not None:
            logits = trainer.preprocess_logits_for_metrics(logits, labels)
        kept = kept or {"rows": torch.empty(rows, 0)}
        results[number] = record | send_to_device({"inputs": kept, "outputs": (loss, logits, labels)}, "cpu")
        results[number]["rows"] = rows
    return results


class _Replay:
    """Gives the Trainer's evaluation loop the results of all ranks, batch by batch."""

    def __init__(self, results: list[Any], effects: Effects, trainer: Any) -> None:
        self._results, self._effects, self._trainer = iter(results), effects, trainer
        self._rows: int | None = None

    def step(self, *_: Any, **__: Any) -> Any:
        result = next(self._results)
        self._effects.replay(result, device := self._trainer.args.device)
        for logs in result["logs"]:
            self._trainer.log(logs)
        self._rows = None if result["outputs"][0] is None else result["rows"]
        return send_to_device(result["outputs"], device)

    def gather(self, value: Any) -> Any:
        """The loop first gathers the loss, repeated for a whole batch. That of a short batch counts less."""
        rows, self._rows = self._rows, None
        return value if rows is None else value[:rows]
