"""A rank from the standby is what a cold one is, but for the imports that are done."""

import os
import signal
from pathlib import Path

import pytest

from coxless.launcher.supervisor import Kind

pytestmark = [pytest.mark.processes, pytest.mark.slow]

NVML = "PYTORCH_NVML_BASED_CUDA_CHECK"
"""Both Lightning and the standby set it."""
PORTRAIT = """
import heavy, ctypes, multiprocessing, random, signal, stat, threading

def square(x):
    return x * x

if __name__ == "__main__":
    death = ctypes.c_int()
    ctypes.CDLL(None).prctl(2, ctypes.byref(death))
    status = dict(line.split(":", 1) for line in open("/proc/self/status"))
    same = {
        "argv": [sys.argv, sys.orig_argv],
        "path": sys.path,
        "main": [__name__, __file__, __spec__ and __spec__.name, type(__loader__).__name__, sorted(globals())],
        "hooks": [len(sys.path_hooks), sys.getprofile(), heavy.is_initialized],
        "flags": [list(sys.flags), sys.warnoptions],
        "folder": os.getcwd(),
        "files": {n: stat.S_IFMT(os.fstat(n).st_mode) for n in range(99) if os.path.exists(f"/proc/self/fd/{n}")},
        "stdio": [sys.stdin.read(), sys.stdout.seekable(), sys.stdout.write_through, sys.stdout.encoding],
        "family": [os.getppid(), os.getsid(0) == os.getpgid(0) == os.getpid(), death.value],
        "status": [status[key] for key in ("Name", "SigBlk", "SigIgn", "SigCgt", "Umask", "Cpus_allowed", "Threads")],
        "nice": os.nice(0),
        "thread": threading.main_thread().native_id == os.getpid(),
        "site": sys.modules["sitecustomize"].mark,
    }
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        same["spawned"] = pool.map(square, [3])
    print("to stderr", file=sys.stderr)
    tell(same=same, variables=dict(os.environ), random=random.random())
    time.sleep(600)
"""


@pytest.mark.long_after_first
@pytest.mark.parametrize("words", [["work/train.py", "a b", "-c"], ["-O", "-W", "error", "-m", "work.train", "x"]])
def test_a_warm_rank_finds_what_the_cold_one_has_found(project, words):
    project.script(PORTRAIT, end="")
    project.write("site/sitecustomize.py", "mark = 'of the user'")
    asks = "import ctypes; is_initialized = ctypes.pythonapi.Py_IsInitialized()"
    project.library("heavy", f"import random; os.environ['SET_BY_HEAVY'] = os.environ[{NVML!r}] = '1'; {asks}")
    cold = project.start(words)[1]
    project.ready()
    warm = project.restart(0, 1)

    assert (cold["ahead"], warm["ahead"], project.told(0)["ahead"]) == ([], ["heavy"], ["heavy"])
    assert [event.detail for event in project.of(Kind.RESTARTED)] == ["from the standby"] * 2
    assert warm["same"] == cold["same"]
    assert warm["same"]["family"] == [os.getpid(), True, signal.SIGKILL]
    assert warm["random"] != project.told(0)["random"]
    differences = {name for name, _ in warm["variables"].items() ^ cold["variables"].items()}
    assert differences == {"TORCHELASTIC_RESTART_COUNT", "COXLESS_MEMBER_FILE"}
    assert warm["variables"]["PYTHONPATH"] == project.search
    assert "COXLESS_STANDBY" not in warm["variables"]
    project.until(lambda: project.lines.count((1, "stderr", "to stderr")) == 2)


@pytest.mark.long
def test_tracebacks_exit_codes_and_atexit_are_those_of_a_run_without_a_standby(project):
    project.write("work/mine.py", "def fail():\n    import missing_module")
    project.script(
        """
        import atexit, heavy, mine
        atexit.register(print, "at exit", file=sys.stderr)
        life = os.environ["TORCHELASTIC_RESTART_COUNT"]
        tell()
        while not os.path.exists("go"):
            time.sleep(0.01)
        {"0": mine.fail, "1": mine.fail, "2": lambda: sys.exit(7)}.get(life, int)()
        """,
        end="",
    )
    project.start(ranks=1)
    project.ready()
    project.write("go", "")
    project.until(project.supervisor.poll)
    project.supervisor.stop()

    assert [event.code for event in project.of(Kind.EXITED)] == [1, 1, 7, 0]
    assert {event.detail for event in project.of(Kind.RESTARTED)} == {"from the standby"}
    cold, warm, *rest = "\n".join(line for _, stream, line in project.lines if stream == "stderr").split("at exit")
    assert warm.strip() == cold.strip()
    assert (cold.count("File "), len(rest)) == (2, 3)


def test_a_warm_rank_frees_the_objects_that_nanobind_would_report_as_leaks(project):
    project.library(
        "binding",
        "meta = type('nb_meta', (type,), {'__module__': 'nanobind'}); "
        "kept = meta('Thing', (), {'__del__': lambda self, write=os.write: write(2, b'freed\\n')})(); kept.me = kept",
    )
    project.script(
        """
        import binding
        tell()
        while not os.path.exists("go"):
            time.sleep(0.01)
        """,
        end="",
    )
    project.start(ranks=1)
    project.ready()
    assert project.restart(0)["ahead"] == ["binding"]
    project.write("go", "")
    project.until(project.supervisor.poll)
    project.supervisor.stop()
    assert [line.strip() for _, stream, line in project.lines if stream == "stderr"] == ["freed"]


def test_only_installed_modules_that_a_rank_has_imported_are_imported_ahead(project):
    project.write("work/mine.py", "import os, used_by_mine; importer = [os.getpid()]; version = 1")
    for name in ("used_by_mine", "only_probed", "unused", "late"):
        project.library(name)
    project.script(
        """
        import importlib.util, mine
        importlib.util.find_spec("only_probed")
        tell(version=mine.version)
        while not os.path.exists("go"):
            time.sleep(0.01)
        import late
        open("done", "w").close()
        """
    )
    project.start(ranks=1)
    project.ready()
    project.write("go", "")
    project.until(Path("done").exists)
    project.ready()
    project.write("work/mine.py", "import os, used_by_mine; importer = [os.getpid()]; version = 22")
    warm = project.restart(0)
    assert (warm["ahead"], warm["version"]) == (["late", "used_by_mine"], 1)


def test_variables_that_the_script_sets_before_or_between_its_imports_hold(project):
    for name in ("first", "second"):
        project.library(name, "home = os.environ.get('HOME_OF_IT'); os.environ['FORCED'] = __name__")
    project.script(
        """
        os.environ["HOME_OF_IT"] = "a"
        import first
        os.environ["HOME_OF_IT"] = os.environ["FORCED"] = "b"
        import second
        os.environ["HOME_OF_IT"] = os.environ["RANK"]
        tell(seen=[first.home, second.home, os.environ["FORCED"]])
        """
    )
    cold = project.start()[1]
    project.ready()
    warm = project.restart(1)
    assert (warm["ahead"], warm["seen"], cold["seen"]) == (["first", "second"], *[["a", "b", "second"]] * 2)
    assert not project.of(Kind.STANDBY_LOST)


NATIVE = "import ctypes; get = ctypes.CDLL(None).getenv; get.restype = ctypes.c_char_p; seen = str(get(b'X'))"
LAZY = "import lazy; {}; import importlib; heavy = importlib.import_module('lazy.part')"


@pytest.mark.parametrize(
    ("first", "then", "seen"),
    [
        ("os.environ['X'] = os.environ['RANK']; import heavy", None, "b'1'"),
        pytest.param(
            "os.environ['X'] = os.environ['TORCHELASTIC_RESTART_COUNT']; import heavy",
            None,
            "b'1'",
            marks=pytest.mark.long,
        ),
        pytest.param("import heavy", "os.environ['X'] = 'edited'; import heavy", "b'edited'", marks=pytest.mark.long),
        ("os.environ['X'] = 'removed'; import heavy", "import heavy", "None"),
        (LAZY.format("pass"), LAZY.format("os.environ['X'] = 'edited'"), "edited"),
    ],
    ids=["by rank", "by life", "added", "removed", "before a lazy part"],
)
def test_a_script_that_imports_under_other_variables_starts_cold_and_one_line_says_why(project, first, then, seen):
    project.library("heavy", NATIVE)
    project.library("lazy/__init__")
    project.library("lazy/part", "seen = os.environ.get('X')")
    project.script(f"if os.path.exists('then'): {then or first}\nelse: {first}\ntell(seen=heavy.seen)")
    project.start()
    project.ready()
    project.write("then", "")
    warm = project.restart(1)
    assert (warm["ahead"], warm["seen"]) == ([], seen)
    (lost,) = project.until(lambda: project.of(Kind.STANDBY_LOST))
    assert "X is not the same in each process; restarts are cold from now on" in str(lost)
    assert len(project.of(Kind.EXITED)) == 1


@pytest.mark.long
@pytest.mark.parametrize(
    ("source", "ahead"), [("import rich.style", ["heavy"]), ("import random; random.random()", [])]
)
def test_an_import_that_draws_leaves_the_generator_as_in_a_cold_rank(project, source, ahead):
    project.script(
        "import random\nrandom.seed(1)\nimport heavy\ntell(random=random.random())\ntime.sleep(600)\n", end=""
    )
    project.library("heavy", source)
    cold = project.start(["work/train.py"])[1]
    project.ready()
    warm = project.restart(0, 1)
    assert (warm["ahead"], warm["random"]) == (ahead, cold["random"])


@pytest.mark.parametrize(
    ("value", "ahead"),
    [("'1'", ["heavy"]), ("os.environ['RANK']", []), ("os.environ['TORCHELASTIC_RESTART_COUNT']", [])],
    ids=["constant", "by rank", "by life"],
)
def test_with_explicit_state_the_variables_are_checked_and_import_is_pythons_own(project, value, ahead):
    project.library("heavy", NATIVE)
    project.script(
        f"os.environ['X'] = {value}; import heavy; os.environ['X'] = str(os.getpid())\n"
        "tell(seen=heavy.seen, own=type(__import__) is type(len))"
    )
    project.start(COXLESS_STATE="explicit")
    project.ready()
    warm = project.restart(1)
    assert (warm["ahead"], warm["seen"], warm["own"]) == (ahead, "b'1'", True)
