"""Describes the public interface as plain data, and says what today's lacks of an earlier description.

`capture.py` runs `describe` on a release, so this file imports nothing of the project.
"""

import inspect
import pkgutil
import re
import tomllib
import warnings
from enum import EnumType

REQUIRED = "required"
VARIADIC = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


def parameters(function):
    """Each parameter and its default, as `name=default`. `*` precedes those that are only keywords."""
    if isinstance(function, EnumType):  # its signature is Python's, and differs by version
        return []
    try:
        found = inspect.signature(function).parameters.values()
    except TypeError, ValueError:
        return []
    return [
        f"{'*' * (each.kind is each.KEYWORD_ONLY)}{each.name}="
        + (REQUIRED if each.default is each.empty else re.sub(r"<.*>|environ\(.*", "…", repr(each.default), flags=re.S))
        for each in found
        if each.kind not in VARIADIC
    ] + [f"*{each.kind.description}=…" for each in found if each.kind in VARIADIC]


def of_name(name):
    """Yield the entries of a dotted name, and those of its public members. Nothing, if it cannot be imported."""
    try:
        thing = pkgutil.resolve_name(name)
    except ImportError, AttributeError:
        return
    yield name, parameters(thing)
    if not inspect.isclass(thing):
        return
    if issubclass(thing, BaseException):
        yield from ((f"{name} is a {base.__name__}", []) for base in thing.__mro__[1:])
    if hasattr(thing, "_fields"):
        yield f"{name} unpacks as {', '.join(thing._fields)}", []
    for base in thing.__mro__:
        if base.__module__.startswith("coxless"):
            members = {*vars(base), *inspect.get_annotations(base), *assigned_in(vars(base).get("__init__"))}
            for member in members:
                if not member.startswith("_"):
                    yield f"{name}.{member}", parameters(getattr(thing, member, None))


def assigned_in(constructor):
    try:
        return re.findall(r"\bself\.(\w+)(?::[^=\n]+)? = ", inspect.getsource(constructor))
    except OSError, TypeError:
        return []


def of_command(name, command):
    """Yield an entry for the command, and for each of its options and their choices."""
    # The optional ones too: an option that is no longer required is still there.
    yield f"coxless {name}", [f"*{each.opts[0]}={REQUIRED if each.required else 'optional'}" for each in command.params]
    for each in command.params:
        default = [f"default={each.default!r}"] if isinstance(each.default, int | float | str) else []
        for option in (*each.opts, *each.secondary_opts) if each.param_type_name == "option" else ():
            yield f"coxless {name} {option}", default
            yield from ((f"coxless {name} {option} {choice}", []) for choice in getattr(each.type, "choices", ()))


def describe(names, pyproject):
    """The entries of these names, of the commands and of the extras."""
    project = tomllib.loads(pyproject.read_text(encoding="utf-8"))["project"]
    entries = {f"coxless[{extra}]": [] for extra in project["optional-dependencies"]}
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        for name in names:
            entries.update(of_name(name))
        for name, target in project["entry-points"]["coxless.commands"].items():
            entries.update(of_command(name, pkgutil.resolve_name(target)))
    return dict(sorted(entries.items()))


def by_name(entry):
    """Name -> position (None for a keyword) and default."""
    split = (parameter.split("=", 1) for parameter in entry)
    return {name.lstrip("*"): (None if name[0] == "*" else at, default) for at, (name, default) in enumerate(split)}


def breaks(released, today):
    """Yield a sentence for each use that `released` allows and `today` does not."""
    for entry in released:
        if entry not in today:
            yield f"{entry}: is gone"
            continue
        old, new = by_name(released[entry]), by_name(today[entry])
        for name, (position, default) in old.items():
            if name not in new:
                yield f"{entry}: {name} is gone"
            elif position not in (None, new[name][0]):
                yield f"{entry}: {name} has moved"
            elif default not in (REQUIRED, new[name][1]):
                yield f"{entry}: {name} has another default"
        yield from (f"{entry}: {name} is required" for name in new if name not in old and new[name][1] == REQUIRED)
