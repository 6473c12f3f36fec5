"""What a Python process does before its script begins: it takes its seed, its sources, and its role for a standby.

Patches:
    - A `sitecustomize` module, which also runs yours, and finders in `sys.meta_path`: they seed the global RNGs with
      the job's seed. So `coxless` is imported, and `PYTHONHASHSEED` is set.
    - A finder in `sys.meta_path` notes for the standby under which variables torch is imported. What a preloaded import
      prints does not appear again in a warm rank.
"""

import json
import os
import sys
from importlib import import_module

from coxless.launcher.source_snapshot.process import source_snapshot
from coxless.launcher.standby import ROLE
from coxless.launcher.standby.seeding import take_seed


def begin() -> None:
    """Undo `hooked`, and take the role. Only a fork of the standby gets as far as the script."""
    role = json.loads(os.environ.pop(ROLE))
    hook, search = role.pop("hook"), role.pop("search")
    sys.path.remove(hook)
    sys.path_importer_cache.pop(hook, None)
    del sys.modules["sitecustomize"]
    rest = [each for each in os.environ.pop("PYTHONPATH").split(os.pathsep) if each != hook]  # a shell may add some
    if rest or search is not None:
        os.environ["PYTHONPATH"] = os.pathsep.join(rest)
    take_seed()
    if "channel" in role:
        source_snapshot().begin_standby()
    else:
        source_snapshot().begin_rank()
    try:
        import_module("sitecustomize")  # the one that the hook hides; `site` deals with its errors
    finally:
        if "notes" in role:
            from coxless.launcher.standby.imports import Recorder

            sys.meta_path.insert(0, Recorder(role["notes"], role["modules"]))
        elif role:
            from coxless.launcher.standby.server import serve_once_initialized

            serve_once_initialized(role)
