"""Marks the boundaries in the loops of one `fit`, and leads a new start back to one.

A boundary lies before each epoch, before each batch that follows an update, and before `on_train_end`. A new start
runs the whole set-up as the first did, up to `on_train_start`. Then all state is overwritten, and the loops go on.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from fsspec.core import url_to_fs

from coxless._internal.patching import replaced, skipped, wrapped
from coxless.errors import StateMismatchError
from coxless.savepoints._internal.introspection.libraries import Without
from coxless.savepoints._internal.pytorch.state_dicts import read_state
from coxless.savepoints.rank.extensions import extended
from coxless.savepoints.rank.extensions.variables import Variables
from coxless.savepoints.rank.marked import MarkedLoop
from coxless.savepoints.rank.session import Session
from coxless.savepoints.trainers import rollback
from coxless.savepoints.trainers.lightning import owners
from coxless.savepoints.trainers.lightning.arguments import Arguments
from coxless.savepoints.trainers.lightning.bars import resume_bar
from coxless.savepoints.trainers.lightning.data import Loaders
from coxless.savepoints.trainers.lightning.explicit import ExplicitState, is_stock
from coxless.savepoints.trainers.lightning.logged import Logged
from coxless.savepoints.trainers.lightning.outputs import Outputs
from coxless.savepoints.trainers.lightning.progress import CLOCKS, Progress
from coxless.savepoints.trainers.lightning.saved import KEY, Saved, Tree, decoder
from coxless.savepoints.trainers.samplers import refuse

_REBUILT = (
    "A hook has replaced an optimizer, a scheduler or a parameter, as StochasticWeightAveraging and ModelPruning do. "
    "A new start could not build that, so no more savepoints are taken: a fault repeats all steps since the last one. "
    "To keep the savepoints, leave that hook out."
)
_UNFIT_METRIC = (
    "The metric %r is logged with sync_dist_group, or is no attribute of the module or of a callback. So savepoints "
    "are taken only between epochs."
)


def roll_back_if_asked(session: Session, outputs: Outputs, ckpt_path: Any) -> None:
    """Leave the savepoint if `ckpt_path` is a rollback. The `Fit` then begins as a first one does."""
    if not ckpt_path or (setup := (saved := Saved(session)).part(saved.donor, "setup")) is None:
        return
    last = None if saved.released else setup.get("last ckpt_path", setup["ckpt_path"] or "")
    if rollback.rolls_back(session, "ckpt_path", rollback.named(ckpt_path), last, outputs.is_newest):
        outputs.roll_back()


class Fit:
    """It stands before a few methods of the Trainer's loop objects, which stay Lightning's own."""

    def __init__(self, trainer: Any, session: Session, outputs: Outputs, stock_attributes: frozenset[str]) -> None:
        """Raises StateMismatchError if the job has a savepoint of something else.

        stock_attributes: those of the Trainer that no subclass has added.
        """
        self._not_carried = Without(trainer, {*stock_attributes, *CLOCKS, "_arguments", "_run_stage", "_teardown"})
        self._trainer, self._session, self._outputs = trainer, session, outputs
        self._saved = saved = Saved(session)
        self._setup: Tree | None = saved.part(saved.donor, "setup")
        """What the first start was given."""
        self.resumes = self._setup is not None
        if saved.size and saved.part(0, "outputs") is None:
            raise StateMismatchError(
                "the job's savepoint is not that of a Lightning Trainer. Run the script that wrote it, or begin with "
                "an empty checkpoint folder"
            )
        self._training = Loaders(trainer, session, saved.part(saved.donor, "training"), trains=True)
        self._validation = Loaders(trainer, session, saved.part(saved.donor, "validation"), trains=False)
        self.has_begun = False
        """Whether the set-up is over. A Tuner's `fit` ends before that."""
        self._is_wanted = False
        self._epoch_began: int | None = None
        """The `global_step` at the start of this epoch. Savepoints of 0.5.0 lack it."""
        self._stage = ExitStack()
        self._prelude: Variables | None = None

    def first_ckpt_path(self, ckpt_path: Any) -> Any:
        """The checkpoint that the set-up loads: that of the first start, whatever "last" has come to mean."""
        if self._setup is None:
            self._setup = {"ckpt_path": ckpt_path and os.fspath(ckpt_path)}
            return ckpt_path
        if self._session.client.is_new_launch:
            self._setup["last ckpt_path"] = rollback.named(ckpt_path)
        path = self._setup["ckpt_path"]
        if path is None or url_to_fs(path)[0].exists(path):
            return path
        self._session.warn(
            "%s is gone. What on_load_checkpoint has taken from it may be missing in this start. "
            "Keep the Trainer's files on a disk that all machines share.",
            path,
        )
        return None

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Around the whole of `fit`."""
        with ExitStack() as stack:
            for part in (self._outputs, self._training, self._validation):
                stack.enter_context(part.installed())
            # Not before: the finders of batch size and learning rate run the same loops within the set-up.
            stack.enter_context(wrapped(self._trainer, "_run_stage", self._run_stage))
            yield

    def _run_stage(self, run_stage: Callable[[], Any]) -> Any:
        if self._trainer.state.fn != "fit":  # a hook calls `validate`, `test` or `predict`
            return run_stage()
        loop = self._trainer.fit_loop
        with self._stage as stack:
            stack.enter_context(self._outputs.watching_checkpoints())
            if self._trainer.ckpt_path:
                self._watch_prelude()
            stack.enter_context(wrapped(loop, "run", self._run))
            stack.enter_context(wrapped(loop, "on_advance_start", self._before_epoch))
            stack.enter_context(wrapped(loop, "on_advance_end", self._after_epoch))
            stack.enter_context(wrapped(loop, "on_run_end", self._before_end))
            stack.enter_context(wrapped(loop.epoch_loop, "advance", self._before_batch))
            stack.enter_context(wrapped(self._trainer.strategy, "on_train_batch_start", self._got_batch))
            run_stage()
            if self.has_begun:
                self._marked.end()
        return None

    def _watch_prelude(self) -> None:
        """Save what the sanity check and `on_train_start` leave in attributes, as far as that is possible.

        The next time they may see later weights, of a checkpoint that has been overwritten.
        """
        roots = owners.with_attributes(self._trainer) | {"model": self._trainer.lightning_module}
        self._prelude = extended(Variables)(roots, left_alone=owners.tracked(self._trainer), warn=lambda *_: None)

    def _begin(self) -> None:
        """The set-up is over, and all that changes from here on is state."""
        trainer, warn = self._trainer, self._session.warn
        assert self._setup is not None
        now, size = trainer.accumulate_grad_batches, self._saved.size
        if (then := self._setup.setdefault("accumulates", now)) != now and size != self._session.client.size:
            refuse(self._session, size, f"accumulate_grad_batches is {now} and was {then}, for the same global batches")
        self._setup["accumulates"] = now
        self._arguments = Arguments(trainer, self._setup.get("arguments"), warn)
        self._setup["arguments"] = self._arguments.given
        if self._session.client.is_new_launch and not self._session.client.replays:
            self._setup.pop("prelude", None)  # its hooks set this launch's deadlines and settings
        if self._prelude is not None and "prelude" in self._setup:
            self._prelude.load_state_dict(self._setup["prelude"])
        elif self._prelude is not None:
            self._setup["prelude"] = self._prelude.state_dict()
        self.has_begun, self._is_wanted = True, True
        self._progress, self._structure = Progress(trainer), owners.Structure(trainer)
        self._stage.callback(self._structure.close)
        things = owners.tracked(trainer)
        modules = [trainer.lightning_module, *(each for each in things[1:] if isinstance(each, torch.nn.Module))]
        self._logged = Logged(trainer, dict(torch.nn.ModuleList(modules).named_modules()))
        self._states: Tree = {}
        """What each `state_dict` of Lightning's protocol has last returned. It may hold any kind of value."""
        roots = owners.with_attributes(trainer) | self._training.roots(things) | self._validation.roots(things)
        left_alone: list[object] = [self._not_carried, *owners.unused_clocks(trainer)]
        self._carrier: ExplicitState | Variables
        if self._session.client.is_explicit:
            self._carrier = ExplicitState(trainer, self._states)
            left_alone += [each for each in trainer.callbacks if is_stock(type(each))]
            for feed in (*self._training.feeds, *self._validation.feeds):
                left_alone += feed.cursor.left_alone()
        else:
            self._carrier = extended(Variables)({"the state_dict": self._states}, left_alone=things, warn=warn)
        self._marked = MarkedLoop(self._session, things, roots | {"trainer": trainer}, left_alone)
        self._updates = self._count_updates()

    def _count_updates(self) -> tuple[int, int]:
        """With manual optimization, Lightning does not see the steps of an optimizer that it has not wrapped."""
        return self._trainer.global_step, self._marked.engine.gradients.steps

    # --- Saving

    def _before_epoch(self, begin_epoch: Callable[[], None]) -> None:
        if not self.has_begun:
            self._begin()
        self._reached(in_epoch=False)
        self._epoch_began = self._trainer.global_step
        begin_epoch()

    def _before_batch(self, advance: Callable[[Any], None], fetcher: Any) -> None:
        if self._count_updates() != self._updates:
            self._reached(in_epoch=True)
        advance(fetcher)

    def _got_batch(self, start: Callable[[Any, int], None], batch: Any, number: int) -> None:
        if self.has_begun:
            self._marked.got_batch("train_dataloader", number, batch)
        start(batch, number)

    def _after_epoch(self, end_epoch: Callable[[], None]) -> None:
        self._training.end_pass()
        end_epoch()

    def _before_end(self, end: Callable[[], None]) -> None:
        if self.has_begun:
            self._is_wanted = True
            self._reached(in_epoch=False, final=True)
        end()

    def _reached(self, *, in_epoch: bool, final: bool = False) -> None:
        trainer, earlier, self._updates = self._trainer, self._updates, self._count_updates()
        stepped = earlier != self._updates
        self._structure.check(thoroughly=not in_epoch)
        is_rebuilt = self._structure.is_changed
        self._outputs.remove_obsolete()
        metric = self._logged.unfit() if in_epoch else None
        if is_rebuilt or metric is not None:
            self._session.warn(*(_REBUILT,) if is_rebuilt else (_UNFIT_METRIC, metric))
            self._session.client.reached(stepped=stepped, wanted=False, unfit=True)
            return
        place, wanted = [trainer.current_epoch, trainer.global_step], self._is_wanted or bool(self._outputs.unnamed)
        self._marked.reached(place, partial(self._position, in_epoch=in_epoch), wanted=wanted, final=final)

    def _position(self, *, in_epoch: bool) -> Tree:
        self._is_wanted = False
        self._validation.end_pass()
        self._states.update({name: read_state(each) for name, each in owners.stateful(self._trainer).items()})
        states = self._carrier.state_dict()
        self._states.clear()
        parts: Tree = {"training": self._training, "validation": self._validation, "outputs": self._outputs}
        parts |= {"progress": self._progress, "logged": self._logged}
        tree = {name: part.state_dict() for name, part in parts.items()}
        return {
            KEY: tree | {"in epoch": in_epoch, "epoch began": self._epoch_began, "setup": self._setup, "states": states}
        }

    # --- Resuming

    def _run(self, run: Callable[[], None]) -> None:
        if self.has_begun:  # a finder runs the loops within the training, and then puts back a checkpoint
            self._structure.is_changed = True
        if self.has_begun or not self.resumes:
            run()
            return
        loop = self._trainer.fit_loop
        with torch.enable_grad():
            loop.setup_data()
            loop.reset()
            loop.on_run_start()
            self._begin()
            if self._restore():
                self._finish_epoch()
            if loop.done:
                loop.on_run_end()
                return
            with skipped(loop, "reset"), skipped(loop, "on_run_start"):
                run()

    def _restore(self) -> bool:
        """Returns whether the savepoint lies within an epoch."""
        saved, client = self._saved, self._session.client
        self._rest_of_batch: Callable[[], None] = lambda: None
        if saved.released is not None:
            self._rest_of_batch = decoder().restore(self._trainer, self._session, self._progress, self._move)
            in_epoch: bool = saved.part(saved.donor, "in epoch")
        else:
            own, context = self._marked.resumed[KEY], self._marked.engine.context
            is_edit = client.is_new_launch and not client.replays
            in_epoch, self._is_wanted = own["in epoch"], False
            self._epoch_began = own.get("epoch began")
            inherited = [saved.part(rank, "logged") for rank in range(client.rank, saved.size, client.size)]
            self._carrier.load_state_dict(own["states"])
            for name, owner in owners.stateful(self._trainer).items():
                if self._states.get(name) and self._arguments.is_same_kind(name):
                    state, changes = self._arguments.merged(name, self._states[name], applies=is_edit)
                    owner.load_state_dict(state)
                    context.changes += changes
                elif self._states.get(name):  # as Lightning's own resume leaves it out
                    context.amended.append(f"`{name}`")
            self._states.clear()
            self._progress.load_state_dict(own["progress"])
            if isinstance(self._carrier, ExplicitState):
                self._carrier.call_load_hooks(self._marked.engine.load_weights)
            if self._training.are_stale() or self._validation.are_stale():
                self._marked.load_roots()  # the hooks that make the loaders may read them
            self._move()
            self._progress.load_state_dict(own["progress"])
            self._training.resumed(context)
            self._validation.resumed(context)
            may_go_on = is_edit and self._trainer.should_stop and not in_epoch
            if may_go_on:
                context.amended.append("`trainer.should_stop`, which is decided anew")
            self._marked.restore()
            self._logged.load_state_dict(own["logged"])
            if saved.size != client.size:
                self._logged.inherit(inherited)
            if may_go_on and self._trainer.fit_loop._can_stop_early:
                owners.reconsider_stop(self._trainer)
        owners.restart_clocks(self._trainer)
        self._outputs.resume()
        self._updates = self._count_updates()
        return in_epoch

    def _move(self) -> None:
        """Bring the loaders to their places. That runs the script's code, and changes counters and RNG states."""
        for loaders in (self._training, self._validation):
            if loaders.are_stale():
                loaders.remake()
            loaders.resume()

    def _finish_epoch(self) -> None:
        trainer, loop = self._trainer, self._trainer.fit_loop

        def go_on(start: Callable[[Any], None], fetcher: Any) -> None:
            # The flag keeps Lightning from beginning a new pass.
            with replaced(loop, "_resuming_from_checkpoint", value=True), replaced(fetcher, "fetched", fetcher.fetched):
                start(fetcher)
            self._rest_of_batch()

        resume_bar(trainer, None if self._epoch_began is None else trainer.global_step - self._epoch_began)
        with skipped(loop.epoch_loop, "reset"), wrapped(loop.epoch_loop, "on_run_start", go_on):
            loop.advance()
        loop.on_advance_end()
        loop.on_iteration_done()
