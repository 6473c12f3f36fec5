"""Runs the loaders of a loop through the engine's cursors, so that an epoch can go on after any batch.

They are not among the tracked objects: Lightning begins a pass before it has optimizers, and may make new loaders in
each epoch.
"""

import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

from coxless._internal.patching import Wrapper, pickled_as, replaced, wrapped
from coxless._internal.trees import generators
from coxless.errors import StateMismatchError
from coxless.savepoints.rank.extensions import extended
from coxless.savepoints.rank.extensions.variables import Variables
from coxless.savepoints.rank.loading.anatomy import Anatomy
from coxless.savepoints.rank.loading.cursor import resumable
from coxless.savepoints.rank.loading.resplit import data_parallel_place
from coxless.savepoints.rank.resizing.weighting import Weighting
from coxless.savepoints.rank.resumes.check import Context
from coxless.savepoints.rank.session import Session
from coxless.savepoints.trainers.lightning.layouts import carried_over
from coxless.savepoints.trainers.lightning.packages import stock
from coxless.savepoints.trainers.samplers import agree_on_order, label, refuse

Tree = dict[str, Any]
_UNDIVIDED = "the training loader is no DataLoader with a DistributedSampler over one map-style dataset"
_UNKNOWN = "it is not known which batches the script's new loader would have had for the old ranks"


class _Feed:
    """What Lightning iterates in place of one loader."""

    def __init__(self, loader: Any, session: Session) -> None:
        parts = Anatomy(loader)
        rank, size = data_parallel_place(parts.samplers, session.client.rank, session.client.size)
        self.loader, self.cursor = loader, resumable(loader, rank=rank, size=size, full_size=size, warn=session.warn)
        self.resume: Tree | None = None
        self._samples_late = not (parts.workers or parts.stream)
        self._pass: Callable[[], Any] = lambda: None

    def __iter__(self) -> Iterator[Any]:
        resume, self.resume = self.resume, None
        if resume is not None and resume["pass"] is None:  # it has run out before a longer one
            self.cursor.load_state_dict(resume)
            return iter(())
        if resume is None:
            agree_on_order(self.loader, self.cursor)
        opened = self.cursor.begin(resume)
        self._pass = weakref.ref(opened)
        return opened

    def __len__(self) -> int:
        return len(self.loader)

    def __reduce__(self) -> tuple[Any, ...]:
        return pickled_as(self.loader)

    def before_fetch(self) -> None:
        """Lightning calls `set_epoch` after the first `iter`, and without workers the sampler has not run by then."""
        if self._samples_late and not self.cursor.consumed and self.cursor.is_open:
            self._pass().at_start["numbers"] = self.cursor.state_dict()["numbers"]

    def end_pass(self) -> None:
        if (opened := self._pass()) is not None:
            opened.close()


class _Combined:
    """What Lightning's fetcher gets in place of the CombinedLoader, in which the script still finds its loaders."""

    def __init__(self, combined: Any, feeds: list[_Feed], before_fetch: Callable[[], None]) -> None:
        self._combined, self._feeds, self._before_fetch = combined, feeds, before_fetch
        self.reset = combined.reset

    def __iter__(self) -> Iterator[Any]:
        with replaced(self._combined, "_flattened", self._feeds):
            iter(self._combined)
        return self

    def __next__(self) -> Any:
        self._before_fetch()
        return next(self._combined)

    def __len__(self) -> int:
        return len(self._combined)

    def __reduce__(self) -> tuple[Any, ...]:
        return pickled_as(self._combined)


class Loaders:
    """Those of the training, or of its validations."""

    def __init__(self, trainer: Any, session: Session, saved: Tree | None, *, trains: bool) -> None:
        """saved: the `state_dict` that is going to be resumed."""
        self._trainer, self._session, self._saved, self._trains = trainer, session, saved, trains
        self._loop = trainer.fit_loop if trains else trainer.fit_loop.epoch_loop.val_loop
        self.feeds: list[_Feed] = []
        self._origin: Tree | None = None
        """The epoch in which the script's hook has made the loaders, and the RNG states before."""
        self._first: Tree = saved.get("first", {}) if saved else {}
        """Of the first start: whether Lightning has divided the data, and the layouts of the first loaders."""
        self._own_first: list[Tree] = []
        """The layouts that the script gives to those loaders in this start."""
        self._is_whole = False
        """Whether the loaders have no DistributedSampler only because the training began with one process."""
        self._unweight: Callable[[], None] = lambda: None
        self._fetcher: Any = None
        self._moved_to: int | None = None
        """The batch at which the pass goes on, if the user has edited a loader."""
        self._behind: Tree | None = None
        """The place before the batch that Lightning fetches ahead from a loader without a length."""
        self._installed = ExitStack()
        self._left_alone: list[Any] | None = None
        self._attributes: Variables | None = None
        """Those of the datasets that were made after `roots`."""

    @contextmanager
    def installed(self) -> Iterator[None]:
        """At the end of the block all workers end. Left to the garbage collector, each would take five seconds."""
        module = stock(self._trainer, "loops.fit_loop" if self._trains else "loops.evaluation_loop")
        with self._installed as stack:
            stack.callback(self._close)
            stack.enter_context(wrapped(self._loop, "setup_data", self._set_up))
            stack.enter_context(wrapped(module, "_select_data_fetcher", self._select_fetcher))
            yield

    def _close(self) -> None:
        self._unweight()
        for feed in self.feeds:
            feed.cursor.close()

    def _set_up(self, set_up: Callable[[], None]) -> None:
        origin = {"epoch": self._trainer.current_epoch, "generators": generators.capture()}
        earlier = {id(feed.loader): feed for feed in self.feeds}

        def process(own: Callable[[Any], Any], loader: Any) -> Any:
            loader = own(loader)
            if self._origin is not origin:
                self._origin, self.feeds, self._behind = origin, [], None
            self.feeds.append(earlier.pop(id(loader)) if id(loader) in earlier else self._feed(loader, len(self.feeds)))
            return loader

        with wrapped(self._trainer.strategy, "process_dataloader", process), self._as_at_first():
            set_up()
        if self._origin is not origin:
            return
        if self._left_alone is not None:
            self._attributes = extended(Variables)(
                self._datasets(), left_alone=self._left_alone, warn=self._session.warn
            )
        self._unweight()
        cursors = [feed.cursor for feed in self.feeds if self._trains and feed.cursor.resplit is not None]
        self._unweight = Weighting(cursors, self._session.warn).install() if cursors else lambda: None

    def _as_at_first(self) -> AbstractContextManager[None]:
        """Lightning adds a DistributedSampler, which has another order, only to the loaders of several processes."""
        connector, saved = self._trainer._accelerator_connector, self._saved
        had_ranks = saved and any(each["layout"]["size"] > 1 for each in saved["cursors"])  # for an older savepoint
        divides = self._first.setdefault("divides", had_ranks or connector.is_distributed)
        self._is_whole = connector.use_distributed_sampler and not divides
        if divides == connector.is_distributed:
            return nullcontext()
        if divides:
            return replaced(self._trainer.strategy, "is_distributed", value=True)
        return replaced(connector, "use_distributed_sampler", value=False)

    def roots(self, left_alone: list[Any]) -> Tree:
        """The datasets, samplers and collators so far. The caller carries their attributes, this class later ones."""
        self._left_alone = left_alone
        return self._datasets()

    def _datasets(self) -> Tree:
        kind = "train_dataloader" if self._trains else "val_dataloaders"
        return {
            f"{kind}[{index}].{name}": part
            for index, feed in enumerate(self.feeds)
            for name in ("dataset", "sampler", "batch_sampler", "collate_fn")
            if (part := getattr(feed.loader, name, None)) is not None
        }

    def _feed(self, loader: Any, index: int) -> _Feed:
        """Its length has to be the saved one at once: `configure_optimizers` may compute a schedule from it."""
        client = self._session.client
        if self._is_whole:
            label(loader, client.rank, client.size)
        feed = _Feed(loader, self._session)
        now = feed.cursor.state_dict()
        if index == len(self._own_first):
            self._own_first.append(now["layout"])
        saved = self._saved["cursors"] if self._saved else []
        firsts = self._first.setdefault("layouts", [each["layout"] for each in saved])
        if not firsts or (index == len(firsts) and firsts[0]["size"] == now["size"]):
            firsts.append(now["layout"])
        if (then := firsts[0]["size"]) == now["size"]:
            return feed
        layout, cause = None, _UNDIVIDED
        if index < len(saved) and not self.are_stale():
            layout = saved[index]["layout"] if saved[index]["samples"] == now["samples"] or not self._trains else None
        elif index < len(firsts):
            layout = carried_over(firsts[index], self._own_first[index], now["layout"], loader)
            cause = cause if layout else _UNKNOWN
        if self._trains and not (layout and feed.cursor.can_keep(layout)):
            refuse(self._session, then, f"{cause}, so the global batches cannot be kept")
        if layout:
            feed.cursor.weighted = True
            feed.cursor.load_state_dict(now | {"layout": layout})
        return feed

    def _select_fetcher(self, select: Callable[..., Any], trainer: Any, stage: object) -> Any:
        fetcher = select(trainer, stage)

        def set_up(own: Callable[[Any], None], combined: Any) -> None:
            if combined is self._loop._combined_loader:  # a hook may run another loop, such as that of `test`
                self._fetcher, combined = fetcher, _Combined(combined, self.feeds, self._before_fetch)
            own(combined)

        if trainer is self._trainer:
            fetcher.setup = Wrapper(set_up, fetcher.setup)
        return fetcher

    def _before_fetch(self) -> None:
        if not self._trains:
            return
        for feed in self.feeds:
            feed.before_fetch()
        if self._fetcher.length is None:
            self._behind = self._place() | {"generators": generators.capture()}

    def _place(self) -> Tree:
        cycled = getattr(getattr(self._loop._combined_loader, "_iterator", None), "_consumed", ())
        return {"cursors": [feed.cursor.state_dict() for feed in self.feeds], "cycled": list(cycled)}

    def end_pass(self) -> None:
        """Lightning takes no more batches from the open pass. A resume then need not find its end again."""
        self._behind = None
        for feed in self.feeds:
            feed.end_pass()

    def state_dict(self) -> Tree:
        """The place after the last batch that was used."""
        ahead = len(getattr(self._fetcher, "batches", ())) if self._behind else 0
        place = self._behind if self._behind and ahead else self._place()
        fetched, attributes = getattr(self._fetcher, "fetched", 0) - ahead, self._attributes
        return place | {
            "origin": self._origin,
            "first": self._first,
            "fetched": fetched,
            "attributes": attributes and attributes.state_dict(),
        }

    def are_stale(self) -> bool:
        """Whether the saved loaders were made in another epoch than those of this start."""
        then = self._saved and self._saved["origin"]
        return bool(then and then["epoch"] != (self._origin or {}).get("epoch"))

    def remake(self) -> None:
        """Have the script's hook make the loaders as it last did. This changes the counters and the RNG states."""
        assert self._saved is not None
        origin, epochs = self._saved["origin"], self._trainer.fit_loop.epoch_progress.current
        epochs.processed = epochs.completed = origin["epoch"]
        generators.restore(origin["generators"])
        self._loop._combined_loader, self._trainer.validating = None, not self._trains
        self._loop.setup_data()
        self._trainer.training = True

    def resume(self) -> None:
        """Go to the saved place. This changes the RNG states. Raises StateMismatchError."""
        if (saved := self._saved) is None or saved["origin"] is None:
            return
        if len(saved["cursors"]) != len(self.feeds):
            raise StateMismatchError(
                f"the savepoint has {len(saved['cursors'])} loaders for a loop, and the script now gives it "
                f"{len(self.feeds)}. Give the same loaders, or begin with an empty checkpoint folder"
            )
        self._origin, self._behind = saved["origin"], None
        if any(state["pass"] for state in saved["cursors"]):
            self._resume_pass(saved)
        else:
            for feed, state in zip(self.feeds, saved["cursors"], strict=True):
                feed.cursor.load_state_dict(state)
        if self._attributes is not None and saved["attributes"] is not None:
            self._attributes.load_state_dict(saved["attributes"])

    def resumed(self, context: Context) -> None:
        """Lightning's counters are restored: fit them to edited loaders, and tell what the cursors have found."""
        for feed in self.feeds:
            context.add_loader("train_dataloader" if self._trains else "val_dataloaders", feed.cursor)
        if self._trains and self._moved_to is not None:
            progress = self._loop.epoch_loop.batch_progress
            progress.is_last_batch = self._fetcher.done
            for name, value in vars(progress.current).items():
                vars(progress.current)[name] = self._moved_to
                vars(progress.total)[name] = (
                    self.feeds[0].cursor.rebatched(vars(progress.total)[name] - value) + self._moved_to
                )

    def _resume_pass(self, saved: Tree) -> None:
        fetcher = self._fetcher
        for feed, state in zip(self.feeds, saved["cursors"], strict=True):
            feed.resume = state
        fetcher.iterator = iter(fetcher.combined_loader)
        fetcher.reset()
        fetcher.fetched = saved["fetched"]
        if any(feed.cursor.changes for feed in self.feeds):
            fetcher.fetched = self._moved_to = max(feed.cursor.consumed for feed in self.feeds)
            fetcher.done = fetcher.fetched == fetcher.length
        if saved["cycled"]:
            self._loop._combined_loader._iterator._consumed = list(saved["cycled"])
        if "generators" in saved:
            generators.restore(saved["generators"])
            fetcher.batches.append(next(fetcher.iterator))
            fetcher.fetched += 1
