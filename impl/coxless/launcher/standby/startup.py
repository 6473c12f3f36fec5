"""What a Python process of a run with a standby does before its script begins."""

import json
import os
import sys
from collections.abc import Mapping
from importlib import import_module
from pathlib import Path

from coxless.launcher.standby import ROLE
from coxless.protocol.variables import path_variable

_HOOK = f"from {__name__} import begin\n\nbegin()\n"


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


def begin() -> None:
    """Undo `hooked`, and take the role. In the standby this returns only in a fork, which then runs the script."""
    role = json.loads(os.environ.pop(ROLE))
    hook, search = role.pop("hook"), role.pop("search")
    sys.path.remove(hook)
    sys.path_importer_cache.pop(hook, None)
    del os.environ["PYTHONPATH"], sys.modules["sitecustomize"]
    if search is not None:
        os.environ["PYTHONPATH"] = search
    try:
        import_module("sitecustomize")  # the one that the hook hides; `site` deals with its errors
    finally:
        if "journal" in role:
            from coxless.launcher.standby.journal import keep_journal

            keep_journal(role["journal"], dict(os.environ))
        else:
            from coxless.launcher.standby.server import serve

            serve(**role)
