"""The interface of adapters, and the table of the classes that have one."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, ClassVar, NamedTuple

from torch import Tensor

from coxless.errors import StateMismatchError


class FlatShard(NamedTuple):
    """This rank's piece of a flattened parameter. The pieces of all ranks, concatenated, may end with padding."""

    tensor: Tensor
    """The piece, with one dimension. If all ranks have equally many whole rows, it may keep their dimensions: each
    machine then writes its own rows to a checkpoint."""
    shape: Sequence[int]
    """The shape of the whole parameter."""
    ranks: Sequence[int]
    """The global ranks that have the pieces, in their order."""


class Adapter:
    """The base class for telling coxless how to save and restore a custom object. Override only what the object needs.

    Give an instance to `coxless.track` in place of the object, or `register` the class. The object's own `state_dict`
    is then not called. Attributes that change are saved automatically, like the variables of a loop, except for what
    the methods below name. Only `after_load` may run a collective.

        @register("mylib.engine.Engine")  # or the class itself
        class EngineAdapter(Adapter):
            def parts(self):  # tracked as usual; the optimizer's steps count as the updates
                return [self.target.model, self.target.optimizer]

            def tensors(self):  # saved without another copy, and restored in place
                return {"master": self.target.master_weights}

            def state_dict(self):
                return {"calls": self.target.calls}

            def load_state_dict(self, state):
                self.target.calls = state["calls"]

            def left_alone(self):  # not searched for changes
                return [(self.target, ["calls", "cache"])]

    The script then calls `coxless.track(engine, loader)`.

    Args:
        target: The object. It becomes the attribute `target`.
    """

    name: ClassVar[str] = "adapter"
    """What savepoints and messages call the object."""

    def __init__(self, target: Any) -> None:
        self.target = target

    def parts(self) -> Iterable[Any]:
        """Return the objects to track along with the target: its modules, optimizers, or anything that `track` takes.

        The steps of these optimizers count as updates, and are compared after a resume. The first part gets the
        object's keyword in `track`. The object itself may be a part, and is then tracked as without an adapter, but an
        optimizer only by its `state` and `param_groups`.
        """
        return ()

    def tensors(self) -> Mapping[str, Tensor]:
        """Return the large tensors that no module holds, such as master weights, by name.

        They go into a savepoint without another copy, and are restored in place, so each start must build them with the
        same shapes. A tracked optimizer's state for them is saved even while they are in none of its groups.
        """
        return {}

    def shards(self) -> Mapping[Tensor, FlatShard | Mapping[str, FlatShard]]:
        """Map each sharded parameter to this rank's shard, which is saved instead. Checkpoints have the whole weights.

        A parameter that packs several has a shard for each of them, by its name within the same module.
        """
        return {}

    def state_dict(self) -> dict[str, Any]:
        """Return the state that `parts`, `tensors` and `shards` do not cover: containers of plain values and tensors.

        After a resume, coxless checks that it was restored.
        """
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a `state_dict`. A resume calls it several times, the last time after the parts are restored."""

    def before_load(self) -> None:
        """Prepare for a restore: drop stale copies such as gathered parameters. A resume may call it repeatedly."""

    def after_load(self) -> None:
        """Rebuild what derives from the restored tensors and optimizer state. Called after each `before_load`."""

    def left_alone(self) -> Iterable[Any]:
        """Return the objects to exclude from automatic saving: caches, bookkeeping, and what `state_dict` covers.

        Each item is an object, or a pair of an object and the names of some of its attributes.
        """
        return ()

    def can_save(self) -> bool:
        """Return False to put a savepoint off, as while the object accumulates gradients. All ranks must agree."""
        return True

    def check(self, tracked: Sequence[Any]) -> None:
        """Raise if the target is configured in a way that cannot be resumed.

        It is called before the first step, if the job has savepoints.

        Args:
            tracked: All tracked objects, with the parts of all adapters.

        Raises:
            ValueError: The message names the unsupported setting and how to fix it.
        """

    def check_resize(self) -> None:
        """Raise if the target's state cannot be resumed with a different number of ranks. By default it always raises.

        Override it if the state does not depend on that number.

        Raises:
            StateMismatchError: With the reason, as a clause.
        """
        raise StateMismatchError(f"the state of a {type(self.target).__name__} cannot be divided among other ranks")


class Resizable(Adapter):
    """An adapter whose own state does not depend on the number of ranks."""

    def check_resize(self) -> None:
        """Leave that to the parts."""


_registered: dict[type | str, type[Adapter]] = {}


def register[A: type[Adapter]](*kinds: type | str) -> Callable[[A], A]:
    """Return a class decorator that registers an `Adapter` subclass for these classes and their subclasses.

    It applies to what `track` or a Trainer is given, and to the layers of their modules. The adapter of the nearest
    base class wins, and of several the last.

    Args:
        kinds: Classes, or their names with the module that defines them, which then need not be imported.

    Raises:
        TypeError: A kind is neither a class nor a name, or the decorated class is not an `Adapter`.
    """
    named = (not issubclass(each, Adapter) if isinstance(each, type) else _is_dotted(each) for each in kinds)
    if not (kinds and all(named)):
        raise TypeError(f"register is given {kinds!r}: write @register(Engine), or @register('package.module.Engine')")

    def decorate(adapter: A) -> A:
        if not (isinstance(adapter, type) and issubclass(adapter, Adapter)):
            raise TypeError(f"{adapter!r} cannot be registered: derive it from coxless.adapters.Adapter")
        _registered.update(dict.fromkeys(kinds, adapter))
        return adapter

    return decorate


def adapter_for(kind: type) -> type[Adapter] | None:
    """Return the adapter that is registered for a class."""
    for base in kind.__mro__:
        if found := _registered.get(base) or _registered.get(f"{base.__module__}.{base.__qualname__}"):
            return found
    return None


def _is_dotted(name: object) -> bool:
    return isinstance(name, str) and "." in name
