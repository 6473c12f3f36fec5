"""Repeats the imports of a rank in the standby, as far as a fork can inherit them.

An import is *unfit* if it reaches a module of the user, reads a variable that differs between the ranks, or leaves a
thread, a device or an open file. It is cut short where possible, and so are all that lead to it. That leaves modules
half imported. So a standby that has met one only finds out all that are unfit, and the next leaves them out.
"""

import os
import random
import sys
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from importlib.machinery import ModuleSpec
from itertools import takewhile
from types import ModuleType
from typing import NoReturn

from coxless._internal.introspection.frames import function_of, module_of, stack
from coxless.launcher.standby.files import installed_in, origin_of
from coxless.launcher.standby.gate import Imported
from coxless.launcher.standby.journal import Import, changed, changes, is_import, set_environment
from coxless.launcher.standby.resources import held_resources
from coxless.launcher.standby.seeding import GeneratorWatch

_WHILE_IMPORTING = {"PYTORCH_NVML_BASED_CUDA_CHECK": "1"}
"""Without it, `torch.cuda.is_available()` initializes CUDA, and no fork could use it."""
_DRAWS_ONCE = "rich.style"
"""Its import draws one word from `random`. Lightning imports it, and is too slow to be left out for that."""
_READS = "{} is read at import, and is not the same in each process"


class _Unfit(BaseException):
    """Ends an import. It is no Exception, so that a library does not take it for a missing option."""


class Preloader:
    """Imports modules, and is a finder in `sys.meta_path` meanwhile."""

    def __init__(
        self, named: Iterable[str], exclude: Iterable[str], varying: Iterable[str], unfit: Mapping[str, str]
    ) -> None:
        """The arguments are those of `serve`. named: its `imports`, which need not be installed."""
        self.unfit = dict(unfit)
        """Modules that are left out, and why."""
        self.spoiled = False
        """Whether an unfit import has begun in this process."""
        self.done: dict[str, Imported] = {}
        """The modules that no other one has imported."""
        self.exported: dict[str, str | None] = {}
        """The variables that the imports have set."""
        self.added_paths: list[str] = []
        """What they have added to `sys.path`."""
        self.generators = GeneratorWatch()
        self.repeats_draw = True
        """Whether a fork has a `Gate` that repeats the draw of `_DRAWS_ONCE`."""
        self._named = {name.partition(".")[0] for name in named}
        self._exclude = frozenset(exclude)
        self._varying = frozenset(varying)
        self._at_start = dict(os.environ)
        self._tried: set[str] = set()
        self._current = ""
        self._path: Sequence[str] = ()
        self._installed: tuple[str, ...] = ()

    def load(self, imports: Iterable[Import]) -> None:
        """Do those of the imports that are new and fit."""
        path, quick = sys.path[:], sys.stdlib_module_names - self._named
        for each in imports:
            name = each.name
            if name in self.done and (late := each.disputed & self.done[name].read):  # a slower rank has got there
                self._leave_out([name], _READS.format(min(late)))
            elif name in sys.modules or name in self._tried or name.partition(".")[0] in quick:
                continue
            elif not self._why_left_out(name):
                self._import(each)
        sys.path[:] = path

    def _import(self, wanted: Import) -> None:
        name, search, varying = wanted.name, wanted.path, self._varying | wanted.disputed
        if search != self._path:
            self._path, self._installed = search, installed_in(search)
        sys.path[:] = path = [*search, *(each for each in self.added_paths if each not in search)]
        common = {key: value for key, value in wanted.variables.items() if key not in varying}
        environment = changed(self._at_start, self.exported | common)
        set_environment(given := _WHILE_IMPORTING | environment)
        self._current, held = name, held_resources()
        origin = "" if "." in name else origin_of(name)
        self._tried.add(name)
        self.generators.used()
        expected, had_rich = random.Random(), _DRAWS_ONCE in sys.modules
        expected.setstate(random.getstate())
        expected.getrandbits(32)
        try:
            with self._watching(varying - self.exported.keys()) as (read, written):
                import_module(name)
        except _Unfit:
            return
        except BaseException as error:  # noqa: BLE001  (also SystemExit)
            if not isinstance(error, ModuleNotFoundError) or not f"{name}.".startswith(f"{error.name}."):
                self._leave_out([name], f"its import fails with {type(error).__name__}: {error}"[:200])
            return
        # Lightning sets one of `_WHILE_IMPORTING` itself, which shows as no change.
        exported = changes(changed(given, dict.fromkeys(written & _WHILE_IMPORTING.keys())), dict(os.environ))
        self.done[name] = Imported(environment, frozenset(read - self.exported.keys()), exported, origin)
        self.exported |= self.done[name].exported
        self.added_paths += [each for each in sys.path if each not in path]
        used, brings_rich = self.generators.used(), self.repeats_draw and not had_rich and _DRAWS_ONCE in sys.modules
        if used == ["random"] and brings_rich and "." not in name and random.getstate() == expected.getstate():
            self.done[name] = self.done[name]._replace(draws=True)
        elif used:
            self._leave_out([name], f"its import uses the global generator of {used[0]}")
        if held_resources() - held and (left := held_resources(after_fork=True) - held):
            self._leave_out([name], f"its import leaves {min(left)[1]}")

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None) -> object:
        """Find a module as the other finders do, and end its import if it is unfit."""
        if not is_import():
            return None
        self._tried.add(name)
        finders = (each for each in sys.meta_path if hasattr(each, "find_spec") and not isinstance(each, Preloader))
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in finders)), None)
        if spec is not None and (why := self._why_left_out(name)):
            self._refuse(why)
        if spec is not None and not self._is_installed(spec):
            self._refuse(f"it imports {name}, which is not an installed module")
        return spec

    def _why_left_out(self, name: str) -> str:
        while name:
            if name in self._exclude:
                return f"it imports {name}, which is excluded"
            if name in self.unfit:
                return self.unfit[name]
            name = name.rpartition(".")[0]
        return ""

    def _is_installed(self, spec: ModuleSpec) -> bool:
        if spec.name.partition(".")[0] in {"coxless", *self._named}:
            return True
        places = [spec.origin] if spec.has_location and spec.origin else spec.submodule_search_locations or []
        added = tuple(os.path.join(each, "") for each in sys.path if each not in self._path)  # by a library
        return all(place.startswith(self._installed + added) for place in places)

    def _refuse(self, why: str, *, begun: bool = False) -> NoReturn:
        """End the import. Unless it has `begun`, nothing is spoiled if no module is being imported."""
        within = takewhile(lambda each: (module_of(each), function_of(each)) != (__name__, "_import"), stack())
        modules = (module_of(each) for each in within if function_of(each) == "<module>")
        importing = [name for name in modules if name in sys.modules]
        if importing or begun:
            self._leave_out([*importing, self._current], why)
        raise _Unfit

    def _leave_out(self, names: Iterable[str], why: str) -> None:
        self.spoiled = True
        self.unfit = dict.fromkeys(names, why) | self.unfit

    @contextmanager
    def _watching(self, varying: frozenset[str]) -> Iterator[tuple[set[str], set[str]]]:
        """Refuse what is unfit. Gives the names of the variables that are read, and of those that are set."""
        variables, start = type(os.environ), threading.Thread.start
        read, write, watching = variables.__getitem__, variables.__setitem__, True
        names, written = set[str](), set[str]()

        def reading(environ: os._Environ[str], key: str) -> str:
            if watching:
                names.add(name := os.fsdecode(key) if isinstance(key, bytes) else key)
                if name in varying:
                    self._refuse(_READS.format(name), begun=True)
            return read(environ, key)

        def writing(environ: os._Environ[str], key: str, value: str) -> None:
            write(environ, key, value)
            written.add(key)

        def starting(thread: threading.Thread) -> None:
            if watching:
                self._refuse("a thread is started at import", begun=True)
            start(thread)

        patches = [
            (variables, "__getitem__", reading, read),
            (variables, "__setitem__", writing, write),
            (threading.Thread, "start", starting, start),
        ]
        for owner, attribute, new, _ in patches:
            setattr(owner, attribute, new)
        sys.meta_path.insert(0, self)  # type: ignore[arg-type]
        try:
            yield names, written
        finally:
            sys.meta_path.remove(self)  # type: ignore[arg-type]
            watching = False  # a library may have wrapped a patch, which then stays
            for owner, attribute, new, old in patches:
                if getattr(owner, attribute) is new:
                    setattr(owner, attribute, old)
