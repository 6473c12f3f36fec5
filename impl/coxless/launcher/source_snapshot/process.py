"""Snapshots the sources and watches the inputs of a rank, and of the workers that `multiprocessing` spawns for it.

Patches:
    - `multiprocessing.spawn.get_preparation_data`: spawned workers run the sources of the launch too.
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
from coxless.launcher.source_snapshot import SOURCE_SNAPSHOT
from coxless.launcher.source_snapshot.inputs import Inputs, Stage
from coxless.launcher.source_snapshot.ledger import Fact, Launch, Ledger
from coxless.launcher.source_snapshot.script import SavedScript, save_script
from coxless.launcher.source_snapshot.sources import Sources
from coxless.launcher.standby.files import OURS, installed_in

_MAIN = "init_main_from_path"
"""The key of the script's path in what `multiprocessing` sends to a new process."""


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
        if (file := preparation.get(_MAIN)) and (saved := self.edited_script(file)):
            from multiprocessing import spawn

            spawn.prepare({key: value for key, value in preparation.items() if key != _MAIN})
            # `multiprocessing` leaves a main module alone that has the script's path.
            sys.modules["__main__"] = sys.modules["__mp_main__"] = main = ModuleType("__mp_main__")
            main.__file__ = file
            exec(compile(saved[0], file, "exec", dont_inherit=True), vars(main))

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
            self._installed = (*installed_in(["", *(each for each in sys.path if each != os.getcwd())]), *OURS)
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
            if name == "ignore":  # for the fork server, which would import the script from the disk
                return {key: value for key, value in data.items() if key != _MAIN}
            if os.fsdecode(spawn.get_executable()) != sys.executable:  # that Python may have no coxless
                return data
            return data | {SOURCE_SNAPSHOT: _WorkerStart(self._sources.launch, data)}

        spawn.get_preparation_data = get_preparation_data


@cache
def source_snapshot() -> SourceSnapshot:
    """Return the `SourceSnapshot` of this process."""
    return SourceSnapshot()


def _take_launch() -> Launch | None:
    told = os.environ.pop(SOURCE_SNAPSHOT, None)
    return Launch(*json.loads(told)) if told else None


class _WorkerStart:
    """Calls `begin_worker` where it is unpickled, which is the first thing that a spawned process does."""

    def __init__(self, launch: Launch, preparation: dict[str, Any]) -> None:
        self._arguments = launch, preparation

    def __reduce__(self) -> tuple[Any, ...]:
        return _begin_worker, self._arguments


def _begin_worker(launch: Launch, preparation: dict[str, Any]) -> None:
    source_snapshot().begin_worker(launch, preparation)
