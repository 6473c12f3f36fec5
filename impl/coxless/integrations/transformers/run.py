"""One call of train() in one entry: where it takes its savepoints, and how it comes back to the last one."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from transformers import TrainerCallback

from coxless.integrations.transformers.attributes import Attributes, Layers, digests, is_from_a_library, unchanged
from coxless.integrations.transformers.batches import Batches, has_live_workers, start_workers
from coxless.integrations.transformers.layout import Layout, batches_done
from coxless.integrations.transformers.loop import Loop, Place
from coxless.integrations.transformers.prelude import prelude_of, private_of
from coxless.integrations.transformers.progress import Progress, pooled
from coxless.integrations.transformers.savepoint import SharedState, load_optimization, load_weights
from coxless.integrations.trees import decode, encode
from coxless.training.elastic import generators
from coxless.training.elastic.buffers import Buffers
from coxless.training.elastic.entry import Entry


class Run:
    """The savepoints of a Trainer. The Trainer tells it where its loop is."""

    def __init__(self, trainer: Any, entry: Entry, layout: Layout) -> None:
        self._trainer, self._entry, self._layout = trainer, entry, layout
        self._prelude = prelude_of(entry)
        self._prelude.over = True
        self._progress, self._attributes = Progress(trainer), Attributes(trainer, entry.warn_once)
        self._parameters: dict[str, Any] = {}
        self._buffers: Buffers | None = None
        self._layers: Layers | None = None
        self._kept: SharedState | None = None
        self._shared_parts: dict[str, Any] = {}
        self._voted = False
        self.pending = None if entry.resumed is None else private_of(entry.resumed, entry.rank)
        """The private tree of the savepoint to resume at, until the loop has come there."""
        self.loop = Loop(time.time(), entry.size)
        if self.pending is not None:
            self.loop = Loop(**decode(self.pending["loop"], trainer.args.device))
        self._attributes_at_start = None if self.pending is None else self.pending["rare"]["attributes_at_start"]
        self.batches: Batches | None = None
        self.callbacks_running = 0

    def resumes_at(self, *places: Place) -> bool:
        """Whether the loop is on its way to one of these."""
        return self.pending is not None and self.pending["place"] in places

    def unwind(self) -> None:
        """Undo what the training has done to the attributes of the layers: the model may outlive the entry."""
        if self._layers is not None:
            self._layers.reset(everything=True)

    # -- savepoints

    def savepoint(self, place: Place) -> None:
        """Commit all up to here. All ranks call it together."""
        self._vote(place)
        self._keep(place)

    def protecting(self) -> AbstractContextManager[Any]:
        """A context in which the weights may be written."""
        return nullcontext() if self._kept is None else self._kept.protecting()

    def _vote(self, place: Place) -> None:
        trainer, batches = self._trainer, self.batches
        if place is not Place.UPDATED or not self._parameters:
            self._parameters = dict(trainer.model.named_parameters())
        assert self._layers is not None
        if self._entry.full_size > 1:
            self._layers.check_frozen([trainer.optimizer])
        buffers, attributes = self._model_buffers().snapshot(), self._attributes.state_dict()
        private = {
            "place": place.value,
            "layout": list(self._layout),
            "loop": encode(vars(self.loop)),
            "progress": self._progress.state_dict(),
            "attributes": attributes,
            "layers": self._layers.capture(thorough=place is not Place.UPDATED),
            "generators": generators.capture(),
            "buffers": buffers.private,
            "batches": None if batches is None else batches.state_dict(),
            "training": trainer.model.training,
            "eval_workers": [
                key for key, each in getattr(trainer, "_eval_dataloaders", {}).items() if has_live_workers(each)
            ],
        }
        start = None if batches is None else batches.starting_point() if self.loop.epoch_ends else batches.start
        if self._attributes_at_start is None:
            self._attributes_at_start = digests(attributes)
        rare = {
            "lines": self._progress.older_lines,
            "start": start,
            "prelude": self._prelude.calls,
            "attributes_at_start": self._attributes_at_start,
        }
        self._entry.vote(private | {"rare": rare})
        self._shared_parts = {"buffers": buffers.shared, "predictions": self._prelude.predictions}

    def _keep(self, place: Place) -> None:
        if self._kept is not None:
            self._kept.drop_copies()
        self._entry.keep(self._note_shared_state(place))
        if place is Place.FINISHED:
            self._entry.compare_whole()

    def _note_shared_state(self, place: Place) -> SharedState:
        gradients = place is Place.UPDATED and self._script_listens_to("on_optimizer_step")
        self._kept = SharedState(self._trainer, self._parameters, self._shared_parts, gradients=gradients)
        if place is Place.FINISHED:  # the script may now merge adapters, or cast the model
            self._kept.copy_weights()
        return self._kept

    def _model_buffers(self) -> Buffers:
        if self._buffers is None:  # train() may have made the model
            self._buffers = Buffers(self._trainer.model)
        return self._buffers

    # -- callbacks

    def call_event(self, call: Callable[..., Any], event: str, args: Any, state: Any, control: Any, **more: Any) -> Any:
        """Stands in for `CallbackHandler.call_event`, so that no callback runs between a vote and its savepoint."""
        if event == "on_train_begin":
            self._layers = Layers(self._trainer.model, self._entry.warn_once)
            if self.resumes_at(Place.FINISHED):
                return control
        self._before(event)
        self.callbacks_running += 1
        try:
            with self.protecting() if self._script_listens_to(event) else nullcontext():
                self._trainer.control = call(event, args, state, control, **more)
        finally:
            self.callbacks_running -= 1
        self._after(event)
        return self._trainer.control

    def _before(self, event: str) -> None:
        if event == "on_optimizer_step" and self._voted:
            self._voted = False
            self._keep(Place.UPDATED)
        elif event == "on_epoch_end":
            self.loop.epoch_ends = True
        elif event == "on_train_begin" and self.pending is not None:
            self._load_weights_and_progress()
        elif event == "on_epoch_begin" and self.pending is not None:
            self._trainer.state.epoch = float(self.loop.epoch)

    def _after(self, event: str) -> None:
        if event == "on_pre_optimizer_step":
            if self.batches is None:
                raise RuntimeError(
                    f"{type(self._trainer).__name__} has a training loop of its own, which cannot be resumed: let it "
                    "call that of transformers.Trainer, or write the loop with coxless.track"
                )
            self.loop.fraction = self.batches.position / self.loop.length
            self._vote(Place.UPDATED)
            self._voted = True
        elif event == "on_train_begin":
            if self.pending is None:
                self.savepoint(Place.BEGUN)
            elif self.resumes_at(Place.BEGUN):
                self.arrive()
            else:
                self._load_attributes()

    def _script_listens_to(self, event: str) -> bool:
        default = getattr(TrainerCallback, event, None)
        return any(
            getattr(getattr(each, event, None), "__func__", None) is not default
            for each in self._trainer.callback_handler.callbacks
            if not is_from_a_library(type(each))
        )

    # -- resuming

    def resume_batches(self, batches: Batches, length: int) -> None:
        """Bring the loader to the savepoint. length: the batches of a rank's epoch."""
        assert self.pending is not None
        start, place, before = self.pending["rare"]["start"], self.pending["batches"], Layout(*self.pending["layout"])
        if start["workers_live"]:
            self._entry.warn_once(
                "the persistent workers of the loader were started anew: the order of the samples stays, but random "
                "numbers that the workers draw differ from now on. Without dataloader_persistent_workers they do not"
            )
        if self.loop.epoch_ends:
            batches.return_to(start)
            return
        if before != self._layout:
            done = place["skipped"] + place["taken"]
            whole = done >= self.loop.length
            taken = batches_done(done, before=before, now=self._layout, whole=whole, length=length)
            place = {"skipped": 0, "taken": taken, "before_last": None}
        has_more = place["skipped"] + place["taken"] < length
        batches.resume(start, place, replay_workers=self._trainer.replay_workers and has_more)

    def arrive(self) -> Place:
        """The loop has come to the savepoint: put all state back, over what the callbacks have done on the way."""
        trainer, private, resumed = self._trainer, self.pending, self._entry.resumed
        assert private is not None
        assert resumed is not None
        self._load_weights_and_progress()
        load_optimization(trainer, resumed.shared)
        self._load_attributes()
        if (before := Layout(*private["layout"])) != self._layout and (done := self.loop.batches_in_checkpoint):
            self.loop.batches_in_checkpoint = batches_done(
                done, before=before, now=self._layout, whole=False, length=sys.maxsize
            )
        for key in private["eval_workers"]:
            if key != "eval" or not isinstance(trainer.eval_dataset, dict | None):
                start_workers(trainer.get_eval_dataloader(None if key == "eval" else key))
        if trainer.model.training != private["training"]:
            trainer.model.train(private["training"])
        generators.restore(private["generators"])
        self._shared_parts = {name: resumed.shared[name] for name in ("buffers", "predictions")}
        self.pending, place = None, Place(private["place"])
        self._entry.restored(self._note_shared_state(place))
        if place is Place.FINISHED:
            self._entry.compare_whole()
        return place

    def _load_attributes(self) -> None:
        private, resumed = self.pending, self._entry.resumed
        assert private is not None
        assert resumed is not None
        assert self._layers is not None
        self._layers.restore(private["layers"], self._trainer.args.device)
        if resumed.size == self._entry.size:
            self._attributes.load_state_dict(private["attributes"], set())
            return
        # One that has never changed may be the rank or the size, and those are others now.
        constants = unchanged(private["attributes"], private["rare"]["attributes_at_start"])
        self._attributes.load_state_dict(private["attributes"], constants)
        now = digests(self._attributes.state_dict())
        self._attributes_at_start = {attribute: now[attribute] for attribute in constants & now.keys()}

    def _load_weights_and_progress(self) -> None:
        private, resumed = self.pending, self._entry.resumed
        assert private is not None
        assert resumed is not None
        self._parameters = dict(self._trainer.model.named_parameters())
        self._entry.receive(self._parameters)
        load_weights(self._parameters, resumed.shared)
        self._model_buffers().restore(resumed.shared["buffers"], private["buffers"])
        progress = private["progress"]
        if resumed.size != self._entry.size:
            everyone = [resumed.private_of(rank)["progress"] for rank in range(resumed.size)]
            progress = pooled(progress, everyone, self._entry.size)
        self._progress.load_state_dict(progress, private["rare"]["lines"])
