"""Converts what the Trainer of transformers has saved in an elastic function.

Its savepoints lay right after the optimizer's step, and its loader's place was a count and the generators' states. So
besides the trees, a resume has to finish that update, and to load the epoch so far once more.
"""

import math
import warnings
from typing import Any

import torch
from torch import Tensor
from transformers.trainer_utils import has_length

from coxless._internal.trees import generators
from coxless.errors import StateMismatchError
from coxless.savepoints.rank.marked import POSITION
from coxless.savepoints.rank.session import Session
from coxless.savepoints.rank.state.settings import Settings
from coxless.savepoints.rank.state.tensors import Tensors
from coxless.savepoints.rank.state.things import Things
from coxless.savepoints.released.released import Released, Tree
from coxless.savepoints.released.slots import placed, resume_from, tree_of
from coxless.savepoints.released.trees import decode
from coxless.savepoints.trainers.transformers.progress import Progress
from coxless.savepoints.trainers.transformers.resuming import ResumedTraining
from coxless.savepoints.trainers.transformers.tracked import things_of
from coxless.savepoints.trainers.transformers.training import Call

_FOLLOW_A_METRIC = {"ReduceLROnPlateau", "GreedyLR"}


def convert(released: Released, trainer: Any, session: Session) -> ResumedTraining:
    """The training that goes on from this checkpoint.

    Raises:
        StateMismatchError: It is not that of this Trainer, or the global batch size has changed.
    """
    if "predictions" not in released.shared:
        raise StateMismatchError(
            "the checkpoint is not that of a Trainer of transformers. Run the script that wrote it, or give another "
            "checkpoint folder"
        )
    args, size = trainer.args, session.client.size
    batch = args.per_device_train_batch_size * (1 if trainer.accelerator.split_batches else size)
    if (then := math.prod(released.private_of(0)["layout"])) != (now := batch * args.gradient_accumulation_steps):
        raise StateMismatchError(
            f"the checkpoint has a global batch of {then} samples, and the script now has {now} with {size} ranks. "
            "Choose the ranks, per_device_train_batch_size or gradient_accumulation_steps so that it stays"
        )
    return _Converted(released, trainer, session)


class _Converted(ResumedTraining):
    def __init__(self, released: Released, trainer: Any, session: Session) -> None:
        self._released, args, client = released, trainer.args, session.client
        self._rank = client.rank if client.rank < released.size else 0
        self._private = private = released.private_of(self._rank)
        loop, saved, place = decode(private["loop"]), private["progress"], private["place"]
        self._was, self._fraction = private["batches"] or {"skipped": 0, "taken": 0}, loop["fraction"]
        accumulation = private["layout"][2]
        updates = -(-(self._was["skipped"] + self._was["taken"]) // accumulation)
        skipped = self._was["skipped"] // accumulation
        if place == "begun":
            updates = skipped = loop["batches_in_checkpoint"] // accumulation
        self._is_alike = (released.size, accumulation) == (client.size, args.gradient_accumulation_steps)
        self._lines = [line for chunk in (*private["rare"]["lines"], saved["newer_lines"]) for line in decode(chunk)]
        counters = {name: decode(each) for name, each in saved["counters"].items()}
        loss = float(saved["loss"])
        if released.size != client.size:
            everyone = [released.private_of(rank)["progress"] for rank in range(released.size)]
            loss = sum(float(each["loss"]) for each in everyone) / released.size
            counters["current_flos"] = sum(each["counters"]["current_flos"] for each in everyone) / client.size
        progress = Progress(
            size=client.size,
            accumulation=args.gradient_accumulation_steps,
            epoch=loop["epoch"],
            updates=updates,
            skipped=skipped * args.gradient_accumulation_steps,
            epoch_ended=loop["epoch_ends"],
            saves=place == "saving",
            loss=loss,
            grad_norm=loop["grad_norm"],
            learning_rate=loop["learning_rate"],
            checkpoint_ages=loop["checkpoint_ages"],
            eval_workers=private["eval_workers"],
            output=loop["output"],
            state={name: each for name, each in decode(saved["state"]).items() if name != "log_history"},
            control=decode(saved["control"]),
            counters=counters,
        )
        super().__init__(trainer, session, progress)

    def _plan(self, original: Call, args: Any, loader: Any, *arguments: Any, **named: Any) -> Any:
        self._progress.length = len(loader) if has_length(loader) else None
        return super()._plan(original, args, loader, *arguments, **named)

    def _track(self) -> None:
        step = self._progress.state["global_step"] + (self._private["place"] == "updated")
        resume_from(self._session, [self._tree()] * self._session.client.size, step)
        super()._track()

    def _tree(self) -> Tree:
        """The live objects read the old state of the optimizer and the scheduler, and so give it its names."""
        trainer, released, shared = self._trainer, self._released, self._released.shared
        things = Things()
        things.add(things_of(trainer))
        live, device = Tensors(things), trainer.args.device
        trainer.optimizer.load_state_dict(shared["optimizer"])
        trainer.lr_scheduler.load_state_dict(decode(shared["scheduler"], device))
        if shared["scaler"] is not None:
            trainer.accelerator.scaler.load_state_dict(shared["scaler"])
        settings = Settings(things, live)
        frozen = [name for name, trained in zip(shared["model"], shared["trainable"], strict=True) if not trained]
        modes = {"frozen": frozen, "evaluating": [] if self._private["training"] else list(settings.modules)}

        def on_device(tensors: dict[str, Tensor | None]) -> dict[str, Any]:
            return {name: each if each is None else placed(each, device) for name, each in tensors.items()}

        own = {
            "tracked": things.names(),
            "hooks": settings.hooks(),
            "ddp": released.buckets_of(self._rank),
            POSITION: {"converted": True},
        }
        optimizers = {name: dict(each) for name, each in live.state_dict()["optimizers"].items()}
        weights, buffers = on_device(shared["model"]), on_device(released.buffers_of(self._rank))
        large = {"gradients": on_device(shared["gradients"])}
        return tree_of(weights, buffers, optimizers, settings.state_dict() | modes, shared=large, own=own)

    def _restore(self) -> None:
        super()._restore()
        self._trainer.state.log_history = self._lines
        if self._batches is not None and (start := self._private["rare"]["start"]) is not None:
            self._load_again(start)
        self._load_attributes()
        generators.restore(self._private["generators"])
        if self._private["place"] == "updated":
            self._finish_update()

    def _load_again(self, start: Tree) -> None:
        batches, progress = self._own_batches(), self._progress
        loader = batches.loop[0].loader
        for generator, state in zip(_sampling_generators(loader), start["samplers"], strict=False):
            generators.set_state(generator, state)
        _set_generators(start["generators"], loader)
        taken = 0 if progress.epoch_ended else progress.updates * progress.accumulation - progress.skipped
        for left in range(taken := min(taken, batches.left()), 0, -1):
            if left == 1 < taken and self._is_alike and self._was["before_last"] is not None:
                _set_generators(self._was["before_last"], loader)  # for the batch that Accelerate reads ahead
            if next(batches, self) is self:
                break

    def _load_attributes(self) -> None:
        trainer, device = self._trainer, self._trainer.args.device
        owners = dict(trainer.model.named_modules(prefix="model")) | {"trainer": trainer}
        for role in ("data_collator", "compute_metrics"):
            owners[role] = getattr(given := getattr(trainer, role), "__self__", given)
        for callback in trainer.callback_handler.callbacks:
            names = (f"{type(callback).__qualname__}#{number}" for number in range(1, len(owners) + 2))
            owners[next(name for name in names if name not in owners)] = callback
        for name, saved in (self._private["layers"] | self._private["attributes"]).items():
            for attribute, tree in saved.items() if name in owners else ():
                value = decode(tree, device, live=(live := getattr(owners[name], attribute, None)))
                if value is not None or not hasattr(live, "__dict__"):  # a writer that this start has opened stays
                    setattr(owners[name], attribute, value)

    def _finish_update(self) -> None:
        """What the loop does after the optimizer's step."""
        trainer, progress, handler = self._trainer, self._progress, self._trainer.callback_handler
        trainer.control = handler.on_optimizer_step(trainer.args, trainer.state, trainer.control)
        rate, kinds = trainer._get_learning_rate(), {each.__name__ for each in type(trainer.lr_scheduler).__mro__}
        if not (self._released.shared["step_was_skipped"] or kinds & _FOLLOW_A_METRIC):
            with warnings.catch_warnings():  # the optimizer has made its step, in another process
                warnings.filterwarnings("ignore", r"Detected call of `lr_scheduler\.step")
                trainer.lr_scheduler.step()
        trainer.model_wrapped.zero_grad()
        trainer.state.global_step += 1
        trainer.state.epoch, progress.updates = progress.epoch + self._fraction, progress.updates - 1
        trainer.control = handler.on_step_end(trainer.args, trainer.state, trainer.control)
        loss = torch.tensor(progress.loss, device=trainer.args.device)
        model, epoch = trainer.model_wrapped, progress.epoch
        trainer._maybe_log_save_evaluate(
            loss, progress.grad_norm, model, None, epoch, None, self._began, learning_rate=rate
        )
        progress.loss = loss.item()


def _set_generators(state: Tree, loader: Any) -> None:
    generators.restore(state["shared"])
    collator = getattr(loader, "collate_fn", None)
    collator = getattr(collator, "data_collator", collator)
    for name, tree in state["collator"].items():
        setattr(collator, name, decode(tree, live=getattr(collator, name, None)))


def _sampling_generators(loader: Any) -> list[torch.Generator]:
    """Those that go on from one epoch to the next, in the order in which they were saved."""
    found, holders = [], [loader, getattr(loader, "dataset", None)]
    while holders:
        holder = holders.pop()
        seeds_itself = type(holder).__name__ == "SeedableRandomSampler"
        for name in () if seeds_itself else ("generator", "synchronized_generator"):
            if isinstance(generator := getattr(holder, name, None), torch.Generator):
                found.append(generator)
        holders += [each for name in ("sampler", "batch_sampler") if (each := getattr(holder, name, None)) is not None]
    return list({id(each): each for each in found}.values())
