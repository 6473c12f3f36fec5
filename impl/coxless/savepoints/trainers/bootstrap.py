"""Runs an unmodified script as Python would, and protects the Trainers that it imports.

`coxless run --savepoints` starts each rank with `python -m THIS_MODULE [-m] SCRIPT ARGUMENTS`. No framework is
imported before the script does it: the script may first set variables that the import reads.

That cannot work behind `--no-python`, or in a process that the script spawns. There the script has to import its
Trainer from `coxless.integrations`.

Patches:
    - A finder in `sys.meta_path` and a hook on optimizers, with `--savepoints`: they protect a Trainer when it is
      imported, and warn if the script has none.
"""

import io
import os
import pkgutil
import runpy
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import NoReturn

from coxless._internal.import_hook import ImportHook
from coxless.errors import CoxlessError
from coxless.launcher.source_snapshot.process import source_snapshot
from coxless.launcher.source_snapshot.script import execute, new_main, report_as_python
from coxless.savepoints.trainers.unprotected import watch

_TRAINERS = {
    "transformers.trainer": ("transformers", (), "train"),
    "lightning.pytorch": ("lightning", ("lightning.pytorch",), "fit"),
    "pytorch_lightning": ("lightning", ("pytorch_lightning",), "fit"),
}
"""By the module that has a Trainer: its integration, the arguments of `protect`, and the method that trains."""
_IMPORTING_THEM = ("lightning", "coxless.savepoints.trainers.transformers", "coxless.savepoints.trainers.lightning")
"""`protect` would find these half imported."""


def main() -> None:
    """Run the script that `sys.argv` names."""
    as_module = sys.argv[1] == "-m"
    script, *arguments = sys.argv[1 + as_module :]
    sys.argv[:] = ["-m" if as_module else script, *arguments]
    module = new_main()
    actions: dict[str, Callable[[], object]] = {name: partial(_protect, name) for name in _TRAINERS}
    reminder = watch()
    reminder.serve_rank()
    hook = ImportHook(actions, _IMPORTING_THEM)

    def run() -> None:
        run_script = partial(_run_module, script) if as_module else _prepare_file(script, module)
        hook.install()
        try:
            run_script()
        except SystemExit as ending:  # also that of runpy for a missing module, and that of argparse
            if ending.code:
                reminder.cancel()
            raise

    report_as_python(run)


def _run_module(name: str, *, sets_argv: bool = True) -> None:
    """Python itself calls this function. Those that are public put the old `__main__` back before `atexit`."""
    runpy._run_module_as_main(name, sets_argv)  # type: ignore[attr-defined]


def _prepare_file(script: str, module: ModuleType) -> Callable[[], None]:
    """Set `sys.path`. Returns what runs the file."""
    path = os.path.join(os.getcwd(), script)
    if pkgutil.get_importer(path) is not None:  # a zip file
        sys.path[: not sys.flags.safe_path] = [path]
        return partial(_run_module, "__main__", sets_argv=False)
    text, real_path = source_snapshot().edited_script(path) or (Path(path).read_bytes(), os.path.realpath(path))
    if not sys.flags.safe_path:
        sys.path[0] = os.path.dirname(real_path)
    code = pkgutil.read_code(io.BytesIO(text)) or compile(text, path, "exec", dont_inherit=True)
    return partial(execute, code, path, module)


def _protect(name: str) -> None:
    """A version that cannot be protected fails only when it trains: a library may import it for other reasons."""
    integration, arguments, method = _TRAINERS[name]
    try:
        import_module(f"coxless.savepoints.trainers.{integration}").protect(*arguments)
    except Exception as error:  # noqa: BLE001  (another version can fail in any way)
        package = name.partition(".")[0]
        version = getattr(sys.modules[package], "__version__", "of an unknown version")
        text = (
            f"--savepoints cannot protect the Trainer of {package} {version}: {str(error).rstrip('.')}. To train "
            "without protection, leave out that flag"
        )

        def refuse(*_: object, **__: object) -> NoReturn:
            # So the launcher prints the error once.
            import_module("coxless.savepoints.rank.session").attach("a Trainer")
            raise CoxlessError(text)

        with suppress(AttributeError):  # the script's own module of that name
            setattr(sys.modules[name].Trainer, method, refuse)


if __name__ == "__main__":
    __name__ = "coxless.savepoints.trainers.bootstrap"  # else its frames would count as the script's
    main()
