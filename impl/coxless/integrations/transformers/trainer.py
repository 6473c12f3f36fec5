"""The Trainer that a script uses in place of transformers' own."""

from __future__ import annotations

import functools
import logging
from typing import Any, ClassVar

import transformers
from torch.nn.parallel import DistributedDataParallel
from transformers.trainer_utils import PredictionOutput, TrainOutput

from coxless.integrations.transformers import checkpoints
from coxless.integrations.transformers.layout import Layout, describe, fitted
from coxless.integrations.transformers.prelude import prelude_of
from coxless.integrations.transformers.requirements import check_arguments, check_private_api, check_unsharded
from coxless.integrations.transformers.resuming import ResumingLoop, shadowed
from coxless.integrations.transformers.run import Run
from coxless.integrations.trees import decode
from coxless.training.elastic.entry import Entry, current, is_inside

logger = logging.getLogger(__name__)

check_private_api()


class Trainer(ResumingLoop):
    """`transformers.Trainer`, which resumes in memory. Make and use it inside of a function with `@elastic`.

    It takes the same arguments. For a subclass of the original, derive from both: `class Mine(Trainer, TheirTrainer)`.
    It has to leave the training loop to `transformers.Trainer`. The package also has `Seq2SeqTrainer`.

    With the same ranks, a fault changes only timings: not the weights, the best model, the checkpoints that stay, the
    metrics or `log_history`. An interrupted save is made again, with its rotation, and `resume_from_checkpoint=True`
    skips an incomplete checkpoint. A resume loads three batches of a map-style dataset again; see `replay_workers`.

    The plain attributes of callbacks go to all ranks at each step; see `not_carried`. Callbacks may make collectives
    and write weights, which are copied before the first write. One with `on_optimizer_step` keeps the gradients alive
    until the next step. After `train()`, each rank keeps a copy of the final weights in host memory.

    Raises:
        RuntimeError: It is made or used outside of an elastic function, or trains twice in one.
        ValueError: The arguments ask for something that cannot be resumed, such as DeepSpeed or FSDP.
    """

    replay_workers: bool = True
    """After a fault, loader workers load the epoch's earlier batches again, so that their random numbers are as they
    would have been. With False they skip them, unless they are persistent."""
    not_carried: ClassVar[tuple[str, ...]] = ()
    """Attributes of a subclass that are not carried over a fault. A callback may have such a tuple, too."""

    def __init__(self, *arguments: Any, **named: Any) -> None:
        if not is_inside():
            raise RuntimeError(
                f"{type(self).__name__} is made outside of an elastic function: make it, and use it, in a function "
                "that is decorated with @elastic"
            )
        self._elastic_entry = entry = current()
        self._full_layout: dict[str, int] = {}
        for each in (*arguments, *named.values()):
            if isinstance(each, transformers.TrainingArguments):
                check_arguments(each, entry)
        super().__init__(*arguments, **named)
        check_arguments(self.args, entry)
        check_unsharded(self, entry)

    def train(self, resume_from_checkpoint: str | bool | None = None, *arguments: Any, **named: Any) -> TrainOutput:
        """Train, from the last savepoint if there is one. `resume_from_checkpoint` counts only if there is none."""
        entry = self._own_entry("train")
        entry.claim(f"{type(self).__name__}.train()")
        if entry.resumed is not None:
            resume_from_checkpoint = None
        elif resume_from_checkpoint is True:
            resume_from_checkpoint = checkpoints.last_whole(str(self.args.output_dir)) or True
        self._unprepare()
        layout, fitting = self._fit_to(entry)
        self._elastic_run = run = Run(self, entry, layout)
        events = functools.partial(run.call_event, self.callback_handler.call_event)
        try:
            with (
                shadowed(self.callback_handler, call_event=events),
                shadowed(self, **self._loss_for(layout)),
                shadowed(self.args, **fitting),
            ):
                if fitting:
                    self._train_batch_size = self.args.train_batch_size
                return super().train(resume_from_checkpoint, *arguments, **named)
        except BaseException:
            run.unwind()
            self._leave_training()  # the model may outlive this entry
            self._unprepare()
            raise
        finally:
            self._elastic_run = None

    def evaluate(self, *arguments: Any, **named: Any) -> dict[str, float]:
        """Evaluate. Before train(), a re-entry gets the result of the first entry."""
        entry = self._own_entry("evaluate")
        return prelude_of(entry).call(entry, "evaluate", functools.partial(super().evaluate, *arguments, **named))

    def predict(self, *arguments: Any, **named: Any) -> PredictionOutput:
        """Predict. Before train(), a re-entry gets the result of the first entry."""
        entry = self._own_entry("predict")
        return prelude_of(entry).call(entry, "predict", functools.partial(super().predict, *arguments, **named))

    def save_model(self, *arguments: Any, **named: Any) -> None:
        """Save the model. Before train(), a re-entry leaves what the first entry has saved."""
        entry = self._own_entry("save_model")
        if prelude_of(entry).saves(entry):
            super().save_model(*arguments, **named)

    def set_initial_training_values(self, args: Any, dataloader: Any) -> Any:
        """With fewer ranks, the number of updates and so the schedule stay those of the training's start."""
        values, run, entry = (
            super().set_initial_training_values(args, dataloader),
            self._elastic_run,
            self._elastic_entry,
        )
        if run is None or run.pending is None or entry.size == entry.full_size == run.loop.first_size:
            return values
        state = decode(run.pending["progress"]["state"])
        return state["num_train_epochs"], *values[1:-1], state["max_steps"]

    def _get_train_sampler(self, *arguments: Any, **named: Any) -> Any:
        # The groups of similar length depend on the batch, and the order must not change with the ranks.
        by_length = self.args.train_sampling_strategy == "group_by_length"
        with shadowed(self.args, **self._full_layout if by_length else {}):
            return super()._get_train_sampler(*arguments, **named)

    def _own_entry(self, method: str) -> Entry:
        if not is_inside() or current() is not self._elastic_entry:
            raise RuntimeError(
                f"{method}() is called after the elastic function that made this {type(self).__name__} was left, and "
                "its process group is closed: call it inside of that function"
            )
        return self._elastic_entry

    def _fit_to(self, entry: Entry) -> tuple[Layout, dict[str, int]]:
        """The layout of this entry, and the arguments that it changes."""
        args = self.args
        batch, accumulation = args.per_device_train_batch_size, args.gradient_accumulation_steps
        is_split = self.accelerator.split_batches  # then a batch is that of all ranks together
        full = Layout(entry.full_size, max(batch // entry.full_size, 1) if is_split else batch, accumulation)
        if entry.size == entry.full_size:
            return full, {}
        layout = fitted(full, entry.size)
        if entry.rank == 0:
            logger.warning("%s", describe(full, layout))
        self._full_layout = {"per_device_train_batch_size": batch, "gradient_accumulation_steps": accumulation}
        return layout, {
            "per_device_train_batch_size": layout.batch * (layout.size if is_split else 1),
            "gradient_accumulation_steps": layout.accumulation,
        }

    def _loss_for(self, layout: Layout) -> dict[str, Any]:
        """A `compute_loss` whose sum over more batches is what it was, if the Trainer does not divide it.

        Whether a script's loss heeds `num_items_in_batch` cannot be known. If it does, the two factors cancel.
        """
        share, original = self.args.gradient_accumulation_steps / layout.accumulation, self.compute_loss

        def compute_loss(model: Any, inputs: Any, *arguments: Any, **named: Any) -> Any:
            items, undivided = named.get("num_items_in_batch"), getattr(self, "loss_is_scaled_for_ga", None)
            if undivided is None:
                undivided = self.compute_loss_func is not None or (self.model_accepts_loss_kwargs and items is not None)
            if not undivided or not model.training or arguments or named.get("return_outputs"):
                return original(model, inputs, *arguments, **named)
            fewer = {} if items is None else {"num_items_in_batch": items * share}
            return share * original(model, inputs, **named | fewer)

        return {} if share == 1 else {"compute_loss": compute_loss}

    def _unprepare(self) -> None:
        """Take off the model what Accelerate has put on. A model that is marked as prepared gets no DDP."""
        model: Any = self.model
        if isinstance(model, DistributedDataParallel):  # the script has prepared it
            return
        self.accelerator.unwrap_model(model, keep_fp32_wrapper=False)
        vars(model).pop("_is_accelerate_prepared", None)
        self.model_wrapped = model
        self.accelerator._models.clear()


class Seq2SeqTrainer(Trainer, transformers.Seq2SeqTrainer):  # type: ignore[misc]
    """`transformers.Seq2SeqTrainer`, which resumes in memory. See `Trainer`."""
