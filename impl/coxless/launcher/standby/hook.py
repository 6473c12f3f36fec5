"""Makes a new Python call `startup.begin` before its script, through a `sitecustomize`."""

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from coxless.launcher.source_snapshot import SOURCE_SNAPSHOT
from coxless.launcher.standby import ROLE
from coxless.launcher.standby.seeding import SEED
from coxless.protocol.variables import path_variable

_HOOK = f"try:\n    from {__package__}.startup import begin\nexcept ImportError:\n    pass\nelse:\n    begin()\n"
"""A shell script may run another Python too, which has no coxless."""


def hooked(environment: Mapping[str, str], folder: Path, role: Mapping[str, object]) -> dict[str, str]:
    """The environment in which Python calls `begin`. `role` has the arguments of `Recorder` or `serve`."""
    hook = folder / "startup" / "sitecustomize.py"
    if not hook.exists():
        hook.parent.mkdir(parents=True, exist_ok=True)
        hook.with_suffix(".draft").write_text(_HOOK, encoding="ascii")
        hook.with_suffix(".draft").replace(hook)
    search = path_variable("PYTHONPATH", environment)
    told = json.dumps({"hook": str(hook.parent), "search": search, **role})
    return {**environment, "PYTHONPATH": os.pathsep.join(filter(None, [str(hook.parent), search])), ROLE: told}


def with_seeding(environment: Mapping[str, str], folder: Path) -> Mapping[str, str]:
    """The environment in which Python applies `SEED` and `SOURCE_SNAPSHOT`, if one is set."""
    with suppress(OSError):  # on a full disk the rank starts unseeded, and its launcher warns
        if (SEED in environment or SOURCE_SNAPSHOT in environment) and ROLE not in environment:
            return hooked(environment, folder, {})
    return environment
