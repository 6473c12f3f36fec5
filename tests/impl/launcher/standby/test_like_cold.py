"""A rank from the standby is what a cold one is, but for the imports that are done."""

import os
import signal
from pathlib import Path

import pytest

from coxless.launcher.rank_starter import RankStarter
from coxless.launcher.supervisor import Kind, Standby
from tests.impl.launcher.standby.conftest import TORCH, WITNESS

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
        "hash": hash("a"),
        "hooks": [len(sys.path_hooks), type(__import__).__name__, sys.getprofile(), heavy.is_initialized],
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
        "heavy",
        "meta = type('nb_meta', (type,), {'__module__': 'nanobind'}); "
        "kept = meta('Thing', (), {'__del__': lambda self, write=os.write: write(2, b'freed\\n')})(); kept.me = kept",
    )
    project.script(
        """
        import heavy
        tell()
        while not os.path.exists("go"):
            time.sleep(0.01)
        """,
        end="",
    )
    project.start(ranks=1)
    project.ready()
    assert project.restart(0)["ahead"] == ["heavy"]
    project.write("go", "")
    project.until(project.supervisor.poll)
    project.supervisor.stop()
    assert [line.strip() for _, stream, line in project.lines if stream == "stderr"] == ["freed"]


def test_only_torch_and_the_named_modules_are_imported_ahead_once_a_rank_has_imported_them(project):
    project.write("work/mine.py", WITNESS + "version = 1")
    project.library("torch", TORCH)
    for name in ("only_probed", "late"):
        project.library(name)
    project.script(
        """
        import importlib.util, heavy, mine, torch
        importlib.util.find_spec("only_probed")
        tell(version=mine.version)
        while not os.path.exists("go"):
            time.sleep(0.01)
        import late
        open("done", "w").close()
        """
    )
    project.start(ranks=1, standby=Standby(["mine", "only_probed", "late"]))
    assert "; without only_probed (no rank has imported it yet)" in project.ready().detail
    project.write("go", "")
    project.until(Path("done").exists)
    project.ready()
    project.write("work/mine.py", WITNESS + "version = 22")
    warm = project.restart(0)
    assert (warm["ahead"], warm["version"]) == (["late", "mine", "torch"], 1)


NATIVE = "import ctypes; get = ctypes.CDLL(None).getenv; get.restype = ctypes.c_char_p; seen = str(get(b'X'))\n"


def test_variables_that_the_script_sets_before_or_between_its_imports_hold(project):
    project.library("torch", TORCH + NATIVE)
    project.library("heavy", NATIVE)
    project.script(
        """
        before = os.environ.get("X")
        os.environ["X"] = "a"
        import torch
        os.environ["X"] = "b"
        import heavy
        os.environ["X"] = os.environ["RANK"]
        tell(seen=[before, torch.seen, heavy.seen])
        """
    )
    cold = project.start()[1]
    project.ready()
    warm = project.restart(1)
    assert (warm["ahead"], warm["seen"], cold["seen"]) == (["heavy", "torch"], *[[None, "b'a'", "b'b'"]] * 2)


def test_a_script_that_imports_torch_under_variables_of_its_rank_starts_cold_and_one_line_says_why(project):
    project.library("torch", TORCH + NATIVE)
    project.script("os.environ['X'] = os.environ['RANK']\nimport torch\ntell(seen=torch.seen)")
    project.start()
    assert project.lost().startswith("the script sets X before it imports torch, and not to the same value")
    cold = project.restart(1)
    assert (cold["ahead"], cold["seen"]) == ([], "b'1'")


ANEW = "os.environ['X'] = os.environ['TORCHELASTIC_RESTART_COUNT']"
SEES = """
from time import time
try:
    import optional
except ImportError:
    optional = None
seen = [seen, time.__name__, optional is None]
"""
PREAMBLES = {
    "a new value": (ANEW, "sets X", ["b'1'", "time", True]),
    "only in a restart": (
        f"if os.environ['TORCHELASTIC_RESTART_COUNT'] == '1': {ANEW}",
        "sets X",
        ["b'1'", "time", True],
    ),
    "a function": ("time.time = time.monotonic", "replaces time.time", ["None", "monotonic", True]),
    "a module": ("sys.modules['optional'] = os", "replaces the module optional", ["None", "time", False]),
}


@pytest.mark.parametrize(("before", "why", "seen"), PREAMBLES.values(), ids=PREAMBLES)
def test_a_warm_rank_begins_again_cold_if_torch_has_missed_what_its_script_did_before(project, before, why, seen):
    project.library("torch", TORCH + NATIVE + SEES)
    project.script(f"os.chdir('work')\n{before}\nimport torch\ntell(seen=torch.seen)")
    project.start(ranks=1)
    project.ready()
    again = project.restart(0)
    assert (again["ahead"], again["seen"], len(project.of(Kind.EXITED))) == ([], seen, 1)
    assert project.lost().startswith(f"the script {why} before it imports torch")


@pytest.mark.long_after_first
@pytest.mark.parametrize("words", [["-mcoxless.savepoints.trainers.bootstrap", "work/train.py"], ["work/train.py"]])
@pytest.mark.parametrize(
    "imports", ["import importlib; part = importlib.import_module('torch.a')", "import torch.a as part"]
)
def test_that_holds_for_each_way_to_import_a_part_of_torch(project, words, imports):
    project.write("site/torch/__init__.py", TORCH + "from . import a")
    project.write("site/torch/a.py", WITNESS + NATIVE)
    project.script(f"{ANEW}\n{imports}\ntell(seen=part.seen)")
    project.start(words, ranks=1)
    project.ready()
    assert project.restart(0)["seen"] == "b'1'"


@pytest.mark.parametrize(("before", "exits"), [("", 1), ("import socket; peer = socket.socketpair()", 2)])
def test_a_later_import_gets_the_variable_that_it_reads_and_a_rank_with_connections_ends_for_that(
    project, before, exits
):
    project.library("torch", TORCH)
    project.library("heavy", "seen = os.environ['X']")
    project.script(f"import torch\n{before}\n{ANEW}\nimport heavy\ntell(seen=heavy.seen)")
    project.start(ranks=1)
    project.ready()
    project.supervisor.kill(0)
    project.until(lambda: len(project.of(Kind.RESTARTED)) == exits)
    assert (project.told(0)["seen"], len(project.of(Kind.EXITED))) == (str(exits), exits)
    assert project.lost().startswith("the script sets X before it imports heavy")


def test_what_no_preloaded_import_can_have_missed_leaves_a_restart_warm(project):
    project.library("torch", TORCH + NATIVE + SEES + "import importlib.util; importlib.util.find_spec('wave')")
    project.library("heavy")
    project.script(
        f"os.environ['SAME'] = '1'\nsys.excepthook = print\nimport wave, torch\n{ANEW}\n"
        "time.time = time.monotonic\nimport heavy, torch"
    )
    project.start(ranks=1)
    project.ready()
    assert (project.restart(0)["ahead"], project.of(Kind.STANDBY_LOST)) == (["heavy", "torch"], [])


def test_after_an_installed_module_has_changed_one_restart_is_cold_and_one_line_says_why(project):
    project.library("heavy", "value = 'old'")
    project.script("import heavy\ntell(value=heavy.value)")
    project.start(ranks=1)
    project.ready()
    project.library("heavy", "value = 'newer'")
    cold = project.restart(0)
    project.ready(2)
    warm = project.restart(0)
    assert (cold["value"], warm["value"], warm["ahead"]) == ("newer", "newer", ["heavy"])
    assert project.of(Kind.RESTARTED)[0].detail == f"cold, {project.folder}/site/heavy.py has changed"


@pytest.mark.long
@pytest.mark.parametrize("words", [["work/train.py"], ["-mcoxless.savepoints.trainers.bootstrap", "work/train.py"]])
def test_a_restart_after_an_edit_of_the_project_is_warm_and_runs_the_old_sources(project, words):
    project.write("work/mine.py", "value = 'old'")
    project.script("import heavy, mine\ntell(value=mine.value)")
    project.start(words, ranks=1)
    project.ready()
    for name in ("train", "mine", "heavy"):
        project.write(f"work/{name}.py", "half (")
    warm = project.restart(0)
    assert (warm["ahead"], warm["value"]) == (["heavy"], "old")


@pytest.mark.parametrize(("before", "ahead"), [("", ["heavy"]), ("random.seed(1)", [])], ids=["untouched", "seeded"])
def test_an_import_that_draws_as_rich_does_leaves_random_as_in_a_cold_rank(project, monkeypatch, before, ahead):
    project.library("heavy", "import random; random.getrandbits(24)")
    monkeypatch.setattr(RankStarter, "_seed_of", lambda starter, rank: starter.extension.seeding(rank))  # as savepoints
    project.script(f"import random; {before}\nimport heavy\ntell(random=random.random())")
    (cold,) = project.start(ranks=1)
    project.ready() if ahead else project.lost()
    again = project.restart(0)
    assert (again["ahead"], again["random"]) == (ahead, cold["random"])
