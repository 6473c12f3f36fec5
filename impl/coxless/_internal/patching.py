"""Replaces an attribute for a while, where torch or a framework has no hook."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial, update_wrapper
from operator import itemgetter
from types import ModuleType
from typing import Any


@contextmanager
def replaced(owner: object, name: str, value: object) -> Iterator[None]:
    """Give an instance, a class or a module another attribute within the block."""
    is_own, before = name in vars(owner), vars(owner).get(name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        if is_own:
            setattr(owner, name, before)
        else:
            delattr(owner, name)


def pickled_as(value: object) -> tuple[Any, ...]:
    """Return the result of a `__reduce__` by which a copy or a pickle is that of `value`, and needs no coxless."""
    return itemgetter(0), ([value],)


class Wrapper(partial[Any]):
    """`Wrapper(function, original)` passes the original first. A copy or a pickle of it is that of the original."""

    def __reduce__(self) -> tuple[Any, ...]:
        return pickled_as(self.args[-1])


def wrapped(owner: object, name: str, wrapper: Callable[..., Any]) -> AbstractContextManager[None]:
    """Within the block, calls of an object's method go to `wrapper`, which gets that method as its first argument."""
    return replaced(owner, name, Wrapper(wrapper, getattr(owner, name)))


def overridden(owner: object, name: str, function: Callable[..., Any]) -> AbstractContextManager[None]:
    """Within the block, calls of an object's method go to `function` instead."""
    return wrapped(owner, name, lambda _, /, *arguments, **named: function(*arguments, **named))


def skipped(owner: object, name: str) -> AbstractContextManager[None]:
    """Within the block, an object's method does nothing."""
    return wrapped(owner, name, lambda *_, **__: None)


class _LikeBuiltin:
    """A wrapper that pickles by name and equals its original, for `pool.map(os.remove, ...)` and `os.supports_fd`."""

    def __init__(self, module: ModuleType, name: str, wrapper: Callable[..., Any]) -> None:
        original = getattr(module, name)
        update_wrapper(self, original)
        self._name, self._original, self._wrapper, self.__module__ = name, original, wrapper, module.__name__

    def __call__(self, *arguments: Any, **named: Any) -> Any:
        return self._wrapper(self._original, *arguments, **named)

    def __reduce__(self) -> str:
        return self._name

    def __eq__(self, other: object) -> bool:
        return other is self or other is self._original

    def __hash__(self) -> int:
        return hash(self._original)


def wrapped_builtin(module: ModuleType, name: str, wrapper: Callable[..., Any]) -> AbstractContextManager[None]:
    """As `wrapped`, for a function of the standard library, which any code may pass around."""
    return replaced(module, name, _LikeBuiltin(module, name, wrapper))
