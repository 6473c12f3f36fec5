"""Watches the optimizers of a Python process below `coxless run --savepoints`, once it imports torch.

Any Python 3 may import this file, also one without coxless.
"""

import os
import sys


class _BeforeTorch:
    """A finder for `sys.meta_path` that finds nothing. It spares other processes the import of coxless."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if name == "torch":
            try:
                from coxless.savepoints.trainers.unprotected import watch
            except Exception:  # noqa: BLE001  (an older Python can fail in any way)
                return
            watch()


if __name__ == "sitecustomize":
    sys.path[:] = [each for each in sys.path if each != os.path.dirname(__file__)]
    if "-mcoxless.savepoints.trainers.bootstrap" not in getattr(sys, "orig_argv", ()):  # that calls `watch` itself
        sys.meta_path.insert(0, _BeforeTorch())
    del sys.modules[__name__]
    __import__(__name__)  # the one that this file hides; `site` deals with its errors
