"""What a Python process does before its script begins: it takes its seed, and its role in a run with a standby."""

import json
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from importlib import import_module
from pathlib import Path

from coxless.launcher.standby import ROLE
from coxless.protocol.variables import path_variable
from coxless.savepoints.seeding import SEED, seed_process
from coxless.savepoints.trackers import Trackers

_HOOK = f"try:\n    from {__name__} import begin\nexcept ImportError:\n    pass\nelse:\n    begin()\n"
"""A shell script may run another Python too, which has no coxless."""


def hooked(environment: Mapping[str, str], folder: Path, role: Mapping[str, object]) -> dict[str, str]:
    """The environment in which Python calls `begin`. `role` has `journal`, a path, or the arguments of `serve`."""
    hook = folder / "startup" / "sitecustomize.py"
    if not hook.exists():
        hook.parent.mkdir(parents=True, exist_ok=True)
        hook.with_suffix(".draft").write_text(_HOOK, encoding="ascii")
        hook.with_suffix(".draft").replace(hook)
    search = path_variable("PYTHONPATH", environment)
    told = json.dumps({"hook": str(hook.parent), "search": search, **role})
    return {**environment, "PYTHONPATH": os.pathsep.join(filter(None, [str(hook.parent), search])), ROLE: told}


def with_seeding(environment: Mapping[str, str], folder: Path) -> Mapping[str, str]:
    """The environment in which Python applies `SEED`, if that is set."""
    with suppress(OSError):  # on a full disk the rank starts unseeded, and its launcher warns
        if SEED in environment and ROLE not in environment:
            return hooked(environment, folder, {})
    return environment


def take_seed() -> None:
    """Apply `SEED`, and hide it from the script."""
    if seed := os.environ.pop(SEED, None):
        seed_process(seed)
        Trackers(seed).install()


def begin() -> None:
    """Undo `hooked`, and take the role. In the standby this returns only in a fork, which then runs the script."""
    role = json.loads(os.environ.pop(ROLE))
    hook, search = role.pop("hook"), role.pop("search")
    sys.path.remove(hook)
    sys.path_importer_cache.pop(hook, None)
    del sys.modules["sitecustomize"]
    rest = [each for each in os.environ.pop("PYTHONPATH").split(os.pathsep) if each != hook]  # a shell may add some
    if rest or search is not None:
        os.environ["PYTHONPATH"] = os.pathsep.join(rest)
    take_seed()
    try:
        import_module("sitecustomize")  # the one that the hook hides; `site` deals with its errors
    finally:
        if "journal" in role:
            from coxless.launcher.standby.journal import keep_journal

            keep_journal(role["journal"], dict(os.environ))
        elif role:
            from coxless.launcher.standby.server import serve

            serve(**role)
