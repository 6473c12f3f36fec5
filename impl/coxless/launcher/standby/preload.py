"""Makes the imports of the standby, and refuses one after which a fork would differ from a cold rank."""

import os
import random
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from importlib import import_module

from coxless.launcher.standby.files import installed_in, stamp
from coxless.launcher.standby.imports import NATIVE, Import, changed, changes, is_within, set_environment
from coxless.launcher.standby.preamble import Preloaded
from coxless.launcher.standby.resources import held_resources
from coxless.launcher.standby.seeding import GeneratorWatch

_WHILE_IMPORTING = {"PYTORCH_NVML_BASED_CUDA_CHECK": "1"}
"""Without it, `torch.cuda.is_available()` initializes CUDA, and no fork could use it."""


class Preloader:
    """Imports modules as the ranks have, and keeps what a fork needs to know of that."""

    def __init__(self, exclude: Collection[str], varying: Collection[str]) -> None:
        """The arguments are those of `serve`."""
        self.exported: dict[str, str | None] = {}
        """The variables that the imports have set."""
        self.added_paths: list[str] = []
        """What they have added to `sys.path`."""
        self.stamps: dict[str, str] = {}
        """Of the installed modules that were asked for, and of their folders, which any installer changes."""
        self.preloaded: list[Preloaded] = []
        self.generators = GeneratorWatch()
        self.draws = False
        """Whether one has drawn a word from `random`, before the script has touched that. A fork repeats it."""
        self._exclude, self._varying, self._at_start = exclude, varying, dict(os.environ)

    def load(self, wanted: Import) -> str:
        """Import a module. Returns why this process must not be forked any more, or ""."""
        held, modules, path = held_resources(), set(sys.modules), sys.path[:]
        common = {name: value for name, value in wanted.variables.items() if name not in self._varying}
        set_environment(given := changed(self._at_start, self.exported | common))
        sys.path[:] = search = [*wanted.path, *self.added_paths]
        self.generators.used()
        after_a_word = _state_after_a_word()
        try:
            with _watching_variables() as read, _watching_modules() as sought:
                module = import_module(wanted.name)
        except BaseException as error:  # noqa: BLE001  (also SystemExit)
            failure = f"fails with {type(error).__name__}: {error}"[:200]
        else:
            failure, installed = "", installed_in(search)
            files = (str(getattr(module, "__file__", "")), *installed)
            self.stamps = {each: stamp(each) for each in files if each.startswith(installed)} | self.stamps
        self.exported |= (exported := changes(given, os.environ))
        self.added_paths += [each for each in sys.path if each not in search]
        sys.path[:] = path
        if wanted.name in (new := sys.modules.keys() - modules):
            entrances = [each for each in new if is_within(each, (wanted.name, *new.intersection(NATIVE)))]
            earlier = [] if new.isdisjoint(NATIVE) else list(sys.modules)
            self.preloaded.append(Preloaded(wanted, changed(given, wanted.variables), read, sought, entrances, earlier))

        if differing := read & {*self._varying, *wanted.disputed}:
            return f"reads {min(differing)}, which is not the same in each process"
        if failure:
            return failure
        if overwritten := exported.keys() & {*wanted.variables, *wanted.disputed}:
            return f"overwrites {min(overwritten)}, which the script has set"
        if excluded := [each for each in new if is_within(each, self._exclude)]:
            return f"imports {min(excluded)}, which is excluded"
        if (
            (used := self.generators.used()) == ["random"]
            and not wanted.has_drawn
            and random.getstate() == after_a_word
        ):
            self.draws = True  # as rich does, which Lightning imports
        elif used:
            return f"uses the global generator of {used[0]}"
        if held_resources() - held and (left := held_resources(after_fork=True) - held):
            return f"leaves {min(left)[1]}"
        return ""


def _state_after_a_word() -> object:
    copy = random.Random()
    copy.setstate(random.getstate())
    copy.getrandbits(32)
    return copy.getstate()


@contextmanager
def _watching_modules() -> Iterator[set[str]]:
    """Give the names of the modules that are looked for."""
    sought = set[str]()

    class Finder:
        def find_spec(self, name: str, path: object = None, target: object = None) -> None:
            sought.add(name)

    sys.meta_path.insert(0, finder := Finder())
    try:
        yield sought
    finally:
        sys.meta_path.remove(finder)


@contextmanager
def _watching_variables() -> Iterator[set[str]]:
    """Give the names of the variables that Python code reads. It finds `_WHILE_IMPORTING` among them."""
    read, plain = set[str](), type(os.environ)

    class Watched(plain):  # type: ignore[misc,valid-type]
        def __getitem__(self, name: str) -> str:
            read.add(name)
            return _WHILE_IMPORTING.get(name) or str(super().__getitem__(name))

    os.environ.__class__ = Watched
    try:
        yield read
    finally:
        os.environ.__class__ = plain
