"""Extension points for the state within a loader, beyond the counters and generators that its cursor saves."""

from collections.abc import Mapping
from typing import Any

from coxless.savepoints.rank.loading.anatomy import Anatomy, datasets_within, loaders_within
from coxless.savepoints.rank.loading.sources import State, differing, is_counter, numbers_of, set_numbers


class Contents:
    """What the samplers, the dataset and the collate function hold in the training process."""

    def __init__(self, parts: Anatomy, left_alone: list[object]) -> None:
        """left_alone: what the cursor restores."""

    @staticmethod
    def counted_within(parts: Anatomy) -> dict[str, object]:
        """Return the loaders and samplers in a wrapper or a stream whose counters the cursor has to save too."""
        return loaders_within(parts)

    def state_dict(self) -> State | None:
        """Return what has changed since this was made."""
        return None

    def load_state_dict(self, state: State | None) -> None:
        """Undo `state_dict`. None changes nothing."""

    def changed_for_workers(self) -> str:
        """Return the paths of what has changed and is not shared with running workers, for a message."""
        return ""


class WorkerContents:
    """What the passes change in a persistent worker's copy of a stream. The base saves counters, such as an epoch."""

    lost = ""
    """The path of something that has changed and cannot be saved."""

    def __init__(self, owners: Mapping[str, object]) -> None:
        """owners: the "dataset" and the "collate" function."""
        self._datasets = datasets_within(owners["dataset"])
        self._first = numbers_of(self._datasets)

    def state_dict(self) -> State:
        """Return what has changed since the worker began."""
        moved = differing(numbers_of(self._datasets), self._first)
        return {path: each for path, each in moved.items() if is_counter(path)}

    def load_state_dict(self, state: State) -> None:
        """Undo `state_dict`."""
        set_numbers(self._datasets, state)


class StreamFunctions:
    """The functions that a seekable stream applies to its rows. The base takes them to be stateless."""

    obstacle = ""
    """Why the stream cannot resume at a bookmark, as far as the first look tells."""

    def __init__(self, functions: Mapping[str, object], left_alone: list[Any]) -> None:
        """left_alone: the generators that a bookmark has."""

    def changed(self) -> str:
        """Return the path of something that the functions use and that has changed, or ""."""
        return ""
