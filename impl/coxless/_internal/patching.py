"""Replaces an attribute for a while, where torch or a framework has no hook."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial, update_wrapper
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


def wrapped(owner: object, name: str, wrapper: Callable[..., Any]) -> AbstractContextManager[None]:
    """Within the block, calls of an object's method go to `wrapper`, which gets that method as its first argument."""
    return replaced(owner, name, partial(wrapper, getattr(owner, name)))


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
