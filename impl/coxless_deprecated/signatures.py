"""Arguments and attributes of an earlier release, added to today's classes by decorators."""

import functools
import inspect
from collections.abc import Callable
from dataclasses import is_dataclass
from enum import EnumType
from types import ModuleType
from typing import Any

from coxless_deprecated import warn

_MAX_RESTARTS = 3


def _accept[Class: type](cls: Class, name: str, default: object, translate: Callable[[dict[str, Any]], None]) -> Class:
    """Give the constructor one more keyword. `translate` rewrites the keywords of each call to today's."""
    init = vars(cls)["__init__"]

    @functools.wraps(init)
    def accepting(self: object, *arguments: Any, **keywords: Any) -> None:
        translate(keywords)
        init(self, *arguments, **keywords)

    if is_dataclass(cls):  # its constructor is generated, and has no source for `inspect` to follow
        del accepting.__wrapped__
    signature = inspect.signature(init)
    old = inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default)
    vars(accepting)["__signature__"] = signature.replace(parameters=[*signature.parameters.values(), old])
    cls.__init__ = accepting  # type: ignore[misc]
    return cls


def with_max_restarts[Class: type](policy: type, backoff: Callable[[int], object]) -> Callable[[Class], Class]:
    """Let Supervisor take `max_restarts`, and a plain function as `restart`. `policy` is RestartPolicy."""

    def translate(keywords: dict[str, Any]) -> None:
        restart = keywords.get("restart")
        if "max_restarts" not in keywords and (restart is None or isinstance(restart, policy)):
            return
        what = "max_restarts=" if "max_restarts" in keywords else "restart=function"
        warn(f"Supervisor({what})", "pass restart=backoff(n) or restart=RestartPolicy(n, function)", stacklevel=4)
        most = keywords.pop("max_restarts", _MAX_RESTARTS)
        if most < 0:
            raise ValueError(f"max_restarts is {most}: it must be 0 (no restart) or more")
        keywords["restart"] = backoff(most) if restart is None else policy(most, restart)

    return lambda cls: _accept(cls, "max_restarts", _MAX_RESTARTS, translate)


def _with_renamed_field[Class: type](old: str, new: str) -> Callable[[Class], Class]:
    """Let a dataclass offer its field `new` under the name `old` too, as an argument and as an attribute."""

    def decorate(cls: Class) -> Class:
        notice = f"{cls.__name__}.{old}", f"use {new}"

        def translate(keywords: dict[str, Any]) -> None:
            if old in keywords:
                warn(*notice, stacklevel=4)
                keywords[new] = keywords.pop(old)

        def read(self: object) -> object:
            warn(*notice)
            return getattr(self, new)

        def write(self: object, value: object) -> None:
            warn(*notice)
            setattr(self, new, value)

        setattr(cls, old, property(read, write))
        return _accept(cls, old, inspect.signature(cls).parameters[new].default, translate)

    return decorate


class Constant:
    """A class attribute that the library no longer reads."""

    def __init__(self, value: object, instead: str) -> None:
        self._value, self._instead = value, instead

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = f"{owner.__name__}.{name}"

    def __get__(self, instance: object, owner: type) -> object:
        warn(self._name, self._instead)
        return self._value


class _FormerNamespace(EnumType):
    """The metaclass of an Enum that was a plain class of constants, whose instances had them as attributes too."""

    def __call__(cls, value: Any = None, names: Any = None, *values: Any, **options: Any) -> Any:
        """Return the member with this value. Without one, return the class."""
        if value is not None:
            return super().__call__(value)
        warn(f"{cls.__name__}()", f"use {cls.__name__}")
        return cls


def add_former_names(state: ModuleType) -> None:
    """Give the classes of `coxless.protocol.state` what they had in a release. That module imports nothing of this."""
    _with_renamed_field("looked_at", "arrived")(state.RankState)
    state.Phase.__class__ = _FormerNamespace
