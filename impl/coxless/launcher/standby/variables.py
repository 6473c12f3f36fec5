"""Differences between two sets of environment variables."""

import os
from collections.abc import Mapping

Changes = Mapping[str, str | None]
"""Variables with their new values; None: removed."""


def changes(before: Mapping[str, str], after: Mapping[str, str]) -> dict[str, str | None]:
    """What makes `after` of `before`."""
    return {name: after.get(name) for name in before.keys() | after.keys() if before.get(name) != after.get(name)}


def changed(before: Mapping[str, str], by: Changes) -> dict[str, str]:
    """The reverse of `changes`."""
    return {name: value for name, value in {**before, **by}.items() if value is not None}


def set_environment(wanted: Mapping[str, str]) -> None:
    """Make these the variables of this process."""
    for name, value in changes(dict(os.environ), wanted).items():
        if value is None:
            del os.environ[name]
        else:
            os.environ[name] = value
