"""The adapters of one training, as the engine uses them."""

from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from torch import Tensor, nn

from coxless.savepoints._internal.introspection.libraries import Without
from coxless.savepoints.adapters.adapter import Adapter, adapter_for
from coxless.savepoints.rank.inexact import Inexact

_LONG = 200
"""Boundaries without a savepoint, after which the user is told."""
_PUT_OFF = (
    "`%s` has allowed no savepoint for %d iterations, and a fault would repeat them all. Let an iteration of the "
    "tracked loop end with an update, before more gradients are accumulated."
)
_UNTRACKED = Inexact(
    "The loop uses `%s`, a %s that is not tracked. A resume may fail, or lose its state: name it in coxless.track(), "
    "even if it is not trained."
)


class AdapterState:
    """An adapter's `state_dict`. Unlike a user's adapter, an object of this package is not searched for changes."""

    def __init__(self, adapter: Adapter) -> None:
        self.state_dict, self.load_state_dict = adapter.state_dict, adapter.load_state_dict


class Adapters(dict[str, Adapter]):
    """The adapters by name."""

    def __init__(self) -> None:
        super().__init__()
        self.replaced: dict[str, object] = {}
        """The targets whose own `state_dict` is not called, by the name of their adapter."""
        self.warn: Callable[..., None] = lambda *_: None
        self._put_off = 0
        self._views: dict[int, Namespace] = {}

    def covers(self, thing: object) -> bool:
        """Return whether it is the target of one."""
        return any(thing is each.target for each in self.values())

    def tensors(self) -> dict[str, Tensor]:
        """Return the tensors of all, by name. Raises TypeError for anything else."""
        found = {f"({name}) {key}": each for name, adapter in self.items() for key, each in adapter.tensors().items()}
        for name, each in found.items():
            if not isinstance(each, Tensor):
                raise TypeError(f"tensors() gives a {type(each).__name__} as {name!r}: return that from state_dict()")
        return found

    def can_save(self) -> bool:
        """Return whether all allow a savepoint now."""
        busy = [name for name, each in self.items() if not each.can_save()]
        self._put_off = self._put_off + 1 if busy else 0
        if self._put_off == _LONG:
            self.warn(_PUT_OFF, busy[0], _LONG)
        return not busy

    def warn_of_untracked(self, modules: Mapping[str, nn.Module]) -> None:
        """Name those of a loop's modules that need their adapter. modules: by path."""
        for path, module in modules.items():
            if adapter_for(type(module)) and not self.covers(module):
                self.warn(_UNTRACKED, path, type(module).__name__)

    def roots(self) -> dict[str, object]:
        """Return the objects in which the search for changes begins, by name."""
        owners = [each.owner for each in self._left_alone() if type(each) is Without]
        tensors = [each for each in owners if isinstance(each, Tensor)]
        return self.replaced | {f"<parameter {number}>": self._view(each) for number, each in enumerate(tensors)}

    def left_alone(self) -> Iterator[object]:
        """Yield what the search skips. It belongs after the tracked objects."""
        yield from (Without(each, (), is_tracked=True) for each in self.replaced.values())
        for each in self._left_alone():
            if type(each) is Without and isinstance(each.owner, Tensor):
                yield from (vars(each.owner), each._replace(owner=self._view(each.owner)))
            else:
                yield each
        yield from (*self.values(), *self.tensors().values())

    def _left_alone(self) -> Iterator[Any]:
        for adapter in self.values():
            for each in adapter.left_alone():
                if isinstance(each, nn.Module):  # by itself it would count as tracked, and its attributes be searched
                    yield from (Without(layer, set(vars(layer))) for layer in each.modules())
                elif not isinstance(each, tuple):
                    yield from () if each is None else (each,)
                elif len(each) == 2 and isinstance(each[1], list | tuple | set | frozenset):
                    yield Without(each[0], each[1])
                else:
                    raise TypeError(
                        f"{type(adapter).__name__}.left_alone() gives {each!r:.100}: write (owner, ['attribute', ...])"
                    )

    def _view(self, tensor: object) -> Namespace:
        """The search sees a parameter's attributes as a dictionary, of which it cannot skip single entries."""
        view = self._views.setdefault(id(tensor), Namespace())
        view.__dict__ = vars(tensor)
        return view
