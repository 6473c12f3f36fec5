"""Runs the training loaders through cursors, so that an epoch can go on after any batch."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from lightning.pytorch import Trainer
from lightning.pytorch.loops import fit_loop
from lightning.pytorch.loops.fetchers import _DataFetcher, _PrefetchDataFetcher

from coxless.integrations.lightning.patching import replaced
from coxless.training.elastic import generators
from coxless.training.elastic.entry import Entry
from coxless.training.elastic.loading import Cursor, resumable


class _Feed:
    """What Lightning iterates in place of one loader."""

    def __init__(self, loader: Any, cursor: Cursor) -> None:
        self._loader, self.cursor = loader, cursor
        self.resume: dict[str, Any] | None = None
        self._pass: Any = None

    def __iter__(self) -> Iterator[Any]:
        resume, self.resume = self.resume, None
        if resume is not None and resume["pass"] is None:
            self.cursor.load_state_dict(resume)
            return iter(())
        opened = self._pass = self.cursor.begin(resume)
        return opened

    def __len__(self) -> int:
        return len(self._loader)

    def end_pass(self) -> None:
        if self._pass is not None:
            self._pass.close()


class _Fed(_DataFetcher):  # type: ignore[misc]  # Lightning's types are not followed
    feeds: list[_Feed]
    behind: dict[str, Any] | None = None
    """The place before the batch that was fetched ahead. Lightning does that for a loader without a length."""
    place: dict[str, Any] | None = None
    """Where the next pass resumes."""

    def __iter__(self) -> _Fed:
        with replaced(self.combined_loader, "_flattened", self.feeds):
            super().__iter__()
        place, self.place, self.behind = self.place, None, None
        if place is not None and place["cycled"]:
            self.combined_loader._iterator._consumed = list(place["cycled"])
        if place is not None and "generators" in place:
            generators.restore(place["generators"])
        return self

    def __next__(self) -> Any:
        if self.length is None:
            self.behind = self.present_place() | {"generators": generators.capture()}
        return super().__next__()

    def present_place(self) -> dict[str, Any]:
        cycled = list(getattr(self.combined_loader._iterator, "_consumed", ()))
        return {"cursors": [feed.cursor.state_dict() for feed in self.feeds], "cycled": cycled}


class _Fetcher(_PrefetchDataFetcher, _Fed):  # type: ignore[misc]  # Lightning's types are not followed
    """Lightning's fetcher, on top of the feeds."""


class TrainingData:
    """The training loaders of one `fit`."""

    def __init__(self, trainer: Trainer, entry: Entry) -> None:
        self._trainer, self._entry = trainer, entry
        self._fetcher = _Fetcher()
        self._fetcher.feeds = []
        self.saved: dict[str, Any] | None = None
        """The place to resume at. Loaders that are made for its epoch take their length from it."""
        self.origin: dict[str, Any] = {}
        """What the script's hook saw when it made the loaders."""
        self.outdated = False
        """Whether the loaders are divided as for fewer ranks than there are now."""

    @contextmanager
    def being_made(self) -> Iterator[None]:
        """Lightning makes the loaders within this block, and begins a pass."""
        trainer, connector = self._trainer, self._trainer._data_connector
        self.close()
        self._fetcher, self.outdated = _Fetcher(), False
        feeds = self._fetcher.feeds = []
        self.origin = {"epoch": trainer.current_epoch, "generators": generators.capture()}
        saved = self.saved if self.saved and self.saved["epoch"] == trainer.current_epoch else None
        prepare, process = connector._prepare_dataloader, trainer.strategy.process_dataloader
        layouts = []

        def prepared(loader: Any, **options: Any) -> Any:
            layouts.append(None if saved else self._full_layout(loader, lambda: prepare(loader, **options)))
            return prepare(loader, **options)

        def processed(loader: Any) -> Any:
            loader = process(loader)
            cursor = self._cursor(loader, self._entry.size)
            if saved:
                cursor.load_state_dict(saved["cursors"][len(feeds)])
                self.outdated |= (
                    saved["cursors"][len(feeds)]["layout"]["size"] < self._entry.size == self._entry.full_size
                )
            elif layouts[-1] is not None:
                cursor.load_state_dict(cursor.state_dict() | {"layout": layouts[-1]})
            feeds.append(_Feed(loader, cursor))
            if saved:  # the pass that Lightning begins now would be dropped
                feeds[-1].resume = saved["cursors"][len(feeds) - 1] | {"pass": None}
            return loader

        with (
            replaced(connector, "_prepare_dataloader", prepared),
            replaced(trainer.strategy, "process_dataloader", processed),
            replaced(fit_loop, "_select_data_fetcher", lambda *_: self._fetcher),
        ):
            yield

    def _cursor(self, loader: Any, size: int) -> Cursor:
        entry = self._entry
        return resumable(loader, rank=entry.rank, size=size, full_size=entry.full_size, warn=entry.warn_once)

    def _full_layout(self, loader: Any, prepare: Callable[[], Any]) -> Any:
        """With fewer ranks: how all of them would divide this loader, if it is Lightning that does so."""
        entry = self._entry
        if entry.size == entry.full_size:
            return None
        with replaced(self._trainer, "_sampler_replicas", entry.full_size):
            divided = prepare()
        if divided is not loader:
            return self._cursor(divided, entry.full_size).state_dict()["layout"]
        entry.warn_once(
            "The training loader is made while %d of %d ranks are here, and Lightning does not divide it. An update "
            "has the batches that the script makes for %d ranks.",
            *(entry.size, entry.full_size, entry.size),
        )
        return None

    def end_pass(self) -> None:
        """Say that the epoch takes no more batches. A resume then need not find its end again."""
        self._fetcher.behind = None
        for feed in self._fetcher.feeds:
            feed.end_pass()

    def capture(self) -> dict[str, Any]:
        """Return the place after the last batch that was trained."""
        return (self._fetcher.behind or self._fetcher.present_place()) | {"epoch": self.origin.get("epoch")}

    def resume(self, batches: int) -> None:
        """Go to the saved place, which is after so many batches of the epoch. This changes the generators."""
        place, self.saved, fetcher = self.saved, None, self._fetcher
        if place is None or not fetcher.feeds:
            return
        for feed, state in zip(fetcher.feeds, place["cursors"], strict=True):
            feed.resume = state
        fetcher.place = place
        iter(fetcher)
        fetcher.fetched += batches
        if "generators" not in place:
            fetcher.behind = None

    def close(self) -> None:
        """End all workers, and leave the loaders as the script made them."""
        for feed in self._fetcher.feeds:
            feed.cursor.close()
