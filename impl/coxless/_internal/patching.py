"""Replaces an attribute for a while, where torch or a framework has no hook."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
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
