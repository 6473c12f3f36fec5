"""Snapshots the sources and watches the inputs of a rank, and of the workers that `multiprocessing` spawns for it.

Patches:
    - `multiprocessing.spawn.get_preparation_data`: spawned workers run the sources of the launch too. So does the
      fork server, whose list of modules to preload begins with `fork_server`.
"""

import json
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from types import ModuleType
from typing import Any

from coxless._internal.import_hook import ImportHook
from coxless._internal.patching import replaced
from coxless.launcher.source_snapshot import SOURCE_SNAPSHOT, WORKER_MODULES
from coxless.launcher.source_snapshot.inputs import Inputs, Stage
from coxless.launcher.source_snapshot.ledger import Fact, Launch, Ledger
from coxless.launcher.source_snapshot.script import SavedScript, save_script
from coxless.launcher.source_snapshot.sources import Sources
from coxless.launcher.standby.files import OURS, installed_in

_MAIN = "init_main_from_path"
"""The key of the script's path in what `multiprocessing` sends to a new process."""
_FORK_SERVER = f"{__package__}.fork_server"


class SourceSnapshot:
    """Installs the hooks by which this process runs the sources that the launch began with, and notices other edits."""

    def __init__(self) -> None:
        self.stage: Callable[[], Stage] = lambda: Stage(replays=False)
        """A training replaces it."""
        self._sources: Sources | None = None
        self._installed: tuple[str, ...] = ()

    def begin_rank(self) -> None:
        """Apply `SOURCE_SNAPSHOT` before the script runs, and hide it from the script."""
        if (launch := _take_launch()) is None:
            return
        self.stage = lambda: Stage(replays=launch.restarted, can_stop=launch.has_savepoints)
        with suppress(OSError):  # the working folder is gone
            inputs = Inputs(launch, self._install_sources(launch), self._installed, lambda: self.stage())
            if launch.restarted:
                inputs.check_deleted()
            inputs.install()
            file = os.path.join(os.getcwd(), sys.argv[0])
            if sys.argv[0] not in ("-m", "-c") and (saved := self.edited_script(file)):
                sys.path_importer_cache[file] = SavedScript(file, *saved)

    def begin_standby(self) -> None:
        """Import what the ranks have saved, and record nothing."""
        if (launch := _take_launch()) is not None:
            self._install_sources(launch).is_read_only = True

    def begin_worker(self, launch: Launch, preparation: dict[str, Any]) -> None:
        """Do in a spawned process what its rank has done, before `multiprocessing` imports the script there."""
        # Only its writes count: its rank has compared the config already.
        Inputs(launch, self._install_sources(launch), self._installed, self.stage).install(reads=False)
        file, imported = preparation.get(_MAIN), getattr(sys.modules["__main__"], "__file__", None)
        if file and file != imported and (saved := self.edited_script(file)):
            from multiprocessing import spawn

            spawn.prepare({key: value for key, value in preparation.items() if key != _MAIN})
            _import_main(file, saved[0])

    def begin_fork_server(self, launch: Launch, file: str) -> None:
        """Import the launch's script ahead, as the fork server would the one on the disk, so that no worker has to."""
        from multiprocessing import current_process, spawn

        self._install_sources(launch).is_read_only = True
        # An error is left to the worker, which then imports the script itself.
        with replaced(current_process(), "_inheriting", True), suppress(Exception):
            if saved := self.edited_script(file):
                _import_main(file, saved[0])
            else:
                spawn.import_main_path(file)

    def changed_inputs(self) -> list[str]:
        """The files that a restart of this launch has read with other contents than the first start."""
        if self._sources is None:
            return []
        ledger = self._sources.ledger
        return [path for path in ledger[Fact.WARNING] if path in ledger[Fact.VOLATILE]]

    def edited_script(self, file: str) -> tuple[bytes, str] | None:
        """As `save_script`; None in a process without a launcher."""
        return save_script(self._sources, file) if self._sources else None

    def _install_sources(self, launch: Launch) -> Ledger:
        ledger = Ledger(launch.ledger)
        ledger.refresh()
        if self._sources is None:
            self._installed = (*installed_in(["", *(each for each in sys.path if each != os.getcwd())]), OURS)
            self._sources = Sources(
                launch, ledger, self._installed, lambda: self.stage().replays and self.stage().can_stop
            )
            self._sources.install()
            ImportHook({"multiprocessing.spawn": self._patch_spawned_workers}, ()).install()
        else:  # a fork of the standby
            self._sources.launch, self._sources.ledger = launch, ledger
        return ledger

    def _patch_spawned_workers(self) -> None:
        spawn: Any = sys.modules["multiprocessing.spawn"]
        original = spawn.get_preparation_data

        def get_preparation_data(name: str) -> dict[str, Any]:
            assert self._sources is not None
            data: dict[str, Any] = original(name)
            if os.fsdecode(spawn.get_executable()) != sys.executable:  # that Python may have no coxless
                return data
            if name == "ignore":
                return _for_fork_server(self._sources.launch, data)
            return data | {SOURCE_SNAPSHOT: _WorkerStart(self._sources.launch, data)}

        spawn.get_preparation_data = get_preparation_data


@cache
def source_snapshot() -> SourceSnapshot:
    """Return the `SourceSnapshot` of this process."""
    return SourceSnapshot()


def _take_launch() -> Launch | None:
    told = os.environ.pop(SOURCE_SNAPSHOT, None)
    return Launch(*json.loads(told)) if told else None


def _import_main(file: str, text: bytes) -> None:
    earlier = sys.modules["__main__"]
    # `multiprocessing` leaves a main module alone that has the script's path.
    sys.modules["__main__"] = sys.modules["__mp_main__"] = main = ModuleType("__mp_main__")
    main.__file__ = file
    first, sys.argv[0] = sys.argv[0], file  # as `runpy` does
    try:
        exec(compile(text, file, "exec", dont_inherit=True), vars(main))
    except BaseException:
        sys.modules["__main__"] = sys.modules["__mp_main__"] = earlier
        raise
    finally:
        sys.argv[:1] = [first]


def _for_fork_server(launch: Launch, preparation: dict[str, Any]) -> dict[str, Any]:
    """Make the fork server call `begin_fork_server`. It takes no objects, so the arguments go into its `sys.argv`."""
    server = sys.modules["multiprocessing.forkserver"]._forkserver
    modules = [each for each in server._preload_modules if each != _FORK_SERVER]
    if (file := preparation.pop(_MAIN, None)) and "__main__" in modules:
        modules.insert(0, _FORK_SERVER)
        preparation["sys_argv"] = [json.dumps([launch, file]), *preparation["sys_argv"]]
    server._preload_modules = modules + [each for each in WORKER_MODULES if each not in modules]
    return preparation


class _WorkerStart:
    """Calls `begin_worker` where it is unpickled, which is the first thing that a spawned process does."""

    def __init__(self, launch: Launch, preparation: dict[str, Any]) -> None:
        self._arguments = launch, preparation

    def __reduce__(self) -> tuple[Any, ...]:
        return _begin_worker, self._arguments


def _begin_worker(launch: Launch, preparation: dict[str, Any]) -> None:
    source_snapshot().begin_worker(launch, preparation)
