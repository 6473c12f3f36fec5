"""Repeats the imports of a rank in the standby, as far as a fork can inherit them.

An import is *unfit* if it reaches a module of the user, reads a variable that differs between the ranks, or leaves a
thread, a device or an open file. It is cut short where possible, and so are all that lead to it. That leaves modules
half imported. So a standby that has met one only finds out all that are unfit, and the next leaves them out.
"""

import os
import site
import sys
import sysconfig
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from importlib import import_module
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import FrameType, ModuleType
from typing import NoReturn

from coxless.launcher.standby.journal import Import, changed, changes, is_import, set_environment

_WHILE_IMPORTING = {"PYTORCH_NVML_BASED_CUDA_CHECK": "1"}
"""Without it, `torch.cuda.is_available()` initializes CUDA, and no fork could use it."""
_HARMLESS_FILES = (
    "/dev/null",
    "/dev/urandom",
    "/dev/random",
    "/dev/nvidiactl",
    *(f"/dev/nvidia{n}" for n in range(64)),
)
"""NVML opens the last ones. CUDA opens /dev/nvidia-uvm as well."""
_HARMLESS_THREADS = ("jemalloc_bg_thd",)
"""Of pyarrow. jemalloc handles a fork."""


class _Unfit(BaseException):
    """Ends an import. It is no Exception, so that a library does not take it for a missing option."""


class Preloader:
    """Imports modules, and is a finder in `sys.meta_path` meanwhile."""

    def __init__(self, named: Iterable[str], exclude: Iterable[str], unfit: Mapping[str, str]) -> None:
        """named: modules that may be imported wherever they are. unfit: as an earlier standby has found."""
        self.unfit = dict(unfit)
        """Modules that are left out, and why."""
        self.spoiled = False
        """Whether an unfit import has begun in this process."""
        self.exported: dict[str, str | None] = {}
        """The variables that the imports have set."""
        self.added_paths: list[str] = []
        """What they have added to `sys.path`."""
        self.imported_under: dict[str, dict[str, str]] = {}
        """The variables under which each package was imported, unless another one has imported it."""
        self._named = {name.partition(".")[0] for name in named}
        self._exclude = tuple(exclude)
        self._at_start = dict(os.environ)
        self._tried: set[str] = set()
        self._current = ""
        self._path: Sequence[str] = ()
        self._installed: tuple[str, ...] = ()

    def load(self, imports: Iterable[Import], varying: set[str]) -> None:
        """Do those of the imports that are new and fit. varying: the variables that no import may read."""
        path = sys.path[:]
        with self._watching(varying):
            for name, variables, search in imports:
                if name in sys.modules or name in self._tried or name.partition(".")[0] in sys.stdlib_module_names:
                    continue
                if not self._why_left_out(name):
                    common = {key: value for key, value in variables.items() if key not in varying}
                    self._import(name, changed(self._at_start, {**self.exported, **common}), search)
        sys.path[:] = path

    def _import(self, name: str, environment: dict[str, str], search: Sequence[str]) -> None:
        if search != self._path:
            self._path, self._installed = search, _installed_in(search)
        sys.path[:] = path = [*search, *(each for each in self.added_paths if each not in search)]
        set_environment(given := {**_WHILE_IMPORTING, **environment})
        self._current, count, held = name, len(sys.modules), _held()
        try:
            import_module(name)
        except _Unfit:
            pass
        except BaseException as error:  # noqa: BLE001  (also SystemExit)
            if not isinstance(error, ModuleNotFoundError) or not f"{name}.".startswith(f"{error.name}."):
                self._leave_out([name], f"its import fails with {type(error).__name__}: {error}"[:200])
        self._tried.add(name)
        if len(sys.modules) == count:
            return
        self.exported |= changes(given, dict(os.environ))
        self.added_paths += [each for each in sys.path if each not in path]
        if "." not in name:
            self.imported_under[name] = environment
        if _held() - held and (left := _held(after_fork=True) - held):
            self._leave_out([name], f"its import leaves {min(left)[1]}")

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None) -> object:
        """Find a module as the other finders do, and end its import if it is unfit."""
        if not is_import():
            return None
        self._tried.add(name)
        finders = (finder for finder in sys.meta_path if finder is not self and hasattr(finder, "find_spec"))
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
        if spec.name.partition(".")[0] in {"coxless", "coxless_deprecated", *self._named}:
            return True
        places = [spec.origin] if spec.has_location and spec.origin else spec.submodule_search_locations or []
        added = tuple(os.path.join(each, "") for each in sys.path if each not in self._path)  # by a library
        return all(place.startswith(self._installed + added) for place in places)

    def _refuse(self, why: str) -> NoReturn:
        importing = []
        frame: FrameType | None = sys._getframe()
        while frame is not None and frame.f_code is not Preloader._import.__code__:
            if frame.f_code.co_name == "<module>" and (name := frame.f_globals.get("__name__")) in sys.modules:
                importing.append(name)
            frame = frame.f_back
        if importing:  # else nothing has run yet
            self._leave_out([*importing, self._current], why)
        raise _Unfit

    def _leave_out(self, names: Iterable[str], why: str) -> None:
        self.spoiled = True
        self.unfit = dict.fromkeys(names, why) | self.unfit

    @contextmanager
    def _watching(self, varying: set[str]) -> Iterator[None]:
        variables, start = type(os.environ), threading.Thread.start
        read, watching = variables.__getitem__, True

        def reading(environ: "os._Environ[str]", name: str) -> str:
            if watching and name in varying and name not in self.exported:
                self._refuse(f"{name} is read at import, and is not the same for each process")
            return read(environ, name)

        def starting(thread: threading.Thread) -> None:
            if watching:
                self._refuse("a thread is started at import")
            start(thread)

        patches = [(variables, "__getitem__", reading, read), (threading.Thread, "start", starting, start)]
        for owner, attribute, new, _ in patches:
            setattr(owner, attribute, new)
        sys.meta_path.insert(0, self)  # type: ignore[arg-type]
        try:
            yield
        finally:
            sys.meta_path.remove(self)  # type: ignore[arg-type]
            watching = False  # a library may have wrapped a patch, which then stays
            for owner, attribute, new, old in patches:
                if getattr(owner, attribute) is new:
                    setattr(owner, attribute, old)


def _installed_in(path: Sequence[str]) -> tuple[str, ...]:
    """The folders with the standard library and with what an installer has put there. The first is the script's."""
    folders = [sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages()]
    folders += [each for each in path[1:] if each.endswith("lib-dynload") or any(Path(each).glob("*.dist-info"))]
    return tuple(os.path.join(folder, "") for folder in folders)


def _held(*, after_fork: bool = False) -> set[tuple[str, str]]:
    """The open files, which all forks would share, and the threads, which they would lack: each with a description."""
    if after_fork:  # OpenBLAS ends its threads then, and starts them again when it needs them
        if (pid := os.fork()) == 0:
            os._exit(0)
        os.waitpid(pid, 0)
    held = set()
    for number in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # that of the listing itself
            if (file := os.readlink(f"/proc/self/fd/{number}")) not in _HARMLESS_FILES:
                held.add((f"file {number}", f"{file} open"))
    for number in os.listdir("/proc/self/task"):
        with suppress(OSError):
            if Path(f"/proc/self/task/{number}/comm").read_text(errors="replace").strip() not in _HARMLESS_THREADS:
                held.add((f"thread {number}", "a thread"))
    for kind in ("cuda", "xpu", "mtia"):
        if getattr(sys.modules.get(f"torch.{kind}"), "_initialized", False):
            held.add((kind, f"{kind} initialized"))
    return held
