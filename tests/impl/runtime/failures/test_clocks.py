"""No decision depends on the time of day.

Only two named places read it, and a crew works when the clocks of its ranks are hours apart and jump. Durations are
measured by each process with its own monotonic clock, and never compared with those of another process.
"""

import ast
import signal
import time
from pathlib import Path

import pytest

import coxless
from coxless.protocol import keys
from tests.impl.crews import SILENT, at, inside, starting, step

IMPL = Path(coxless.__file__).parent

ALLOWED = {
    ("runtime/reprieve.py", "is_asked"): "the time of the file is a deadline on the monotonic clock of this machine",
    ("savepoints/messages.py", "new_name"): "a part of a job's name, for people",
    ("savepoints/launcher/drivers/server.py", ""): "with the next: whether to warn of a file that the set-up has cut",
    ("savepoints/inferred_state/parts/paths.py", "_size"): "decides only that warning",
    ("launcher/source_snapshot/keeper.py", "__init__"): "with the next five: whether a file is newer than the launch",
    ("launcher/source_snapshot/keeper.py", "variable"): "or than this start",
    ("launcher/source_snapshot/ledger.py", "modified"): "a skew turns the stop for an edit into a warning, or back",
    ("launcher/source_snapshot/inputs.py", "_rename"): "a skew may take the job's own write for an edit, which is loud",
    ("launcher/source_snapshot/inputs.py", "_write"): "only keeps the list of written files short",
    ("launcher/source_snapshot/sources.py", "_is_added"): "whether a new file may shadow a module; see the limits",
    (
        "savepoints/rank/resumes/copies.py",
        "is_of_original",
    ): "whether a path is a run's input; the limits name the skew",
    ("savepoints/_internal/clocks.py", ""): "the type of a script's timer",
    ("savepoints/_internal/plain.py", ""): "the same",
    ("savepoints/_internal/clocks.py", "read_clocks"): "a script's own timer goes on by the clock that it reads",
    ("runtime/housekeeping.py", "_beat_if_due"): "a label in the heartbeat: only people read it",
    ("storage/objects.py", ""): "the type of an object's time, for the next",
    ("storage/listing.py", ""): "the import for the next",
    ("storage/listing.py", "time_of"): "a column of `coxless checkpoints`, for people",
    ("cli/log.py", ""): "the import for the next",
    ("cli/log.py", "stamp"): "the times of --log-times, for people",
    ("events.py", "happened"): "when an event happened, for people",
    ("protocol/values.py", "__str__"): "this label is written out",
    ("metrics/sharing.py", "_read"): "whether a file is another one than at the last look",
    ("storage/folder.py", "remove_unfinished"): "the age of half-written files that a dead process has left",
    ("training/restart/checkpoints.py", "_commit"): "whether a file is another one than at the last look",
    ("training/restart/checkpoints.py", "_non_finite_at"): "the same",
    (
        "savepoints/trainers/transformers/checkpoints.py",
        "ages",
    ): "Trainer deletes by these times; they are only put back",
    ("savepoints/trainers/transformers/checkpoints.py", "restore_ages"): "the same",
    ("savepoints/trainers/transformers/training.py", "__init__"): "Trainer reports its runtime by this clock",
    ("savepoints/trainers/transformers/training.py", "_position"): "the same",
    ("savepoints/_internal/introspection/kinds.py", ""): "the types of a script's variables: no clock is read",
    ("savepoints/_internal/numbers.py", ""): "the same",
    ("savepoints/_internal/numbers.py", "constant_tree"): "the same",
    ("launcher/standby/files.py", "stamp"): "whether a file is another one than at its import",
    ("launcher/run_folder.py", "clean_up"): "which rescued state is the newest, for a hint",
    ("cli/crew_status/report.py", "_process"): "`coxless status` passes the label on",
    ("cli/crew_status/screen.py", "_heartbeat"): "`coxless status` shows how old the label is",
}
OF_DAY = {
    *(
        "time.time",
        "time.time_ns",
        "time.localtime",
        "time.gmtime",
        "time.ctime",
        "time.asctime",
        "time.strftime",
        "time.mktime",
    ),
    *(
        "time.clock_gettime",
        "time.clock_gettime_ns",
        "datetime.datetime",
        "datetime.date",
        "datetime.now",
        "datetime.utcnow",
    ),
    *("datetime.today", "date.today"),
}
FILE_TIMES = {
    "st_mtime",
    "st_mtime_ns",
    "st_ctime",
    "st_ctime_ns",
    "st_atime",
    "st_atime_ns",
    "getmtime",
    "getctime",
    "getatime",
}


def reads_of_the_time_of_day(source: str) -> list[str]:
    """The function of each place; "" for the module."""
    found: list[str] = []

    def visit(node: ast.AST, function: str) -> None:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            function = node.name
        if isinstance(node, ast.Attribute) and (
            ast.unparse(node) in OF_DAY or node.attr in {*FILE_TIMES, "wall_clock"}
        ):
            found.append(function)
        if isinstance(node, ast.ImportFrom):
            found.extend(
                function for name in node.names if f"{node.module}.{name.name}" in OF_DAY or name.name in FILE_TIMES
            )
        for child in ast.iter_child_nodes(node):
            visit(child, function)

    visit(ast.parse(source), "")
    return found


@pytest.mark.parametrize(
    "source",
    [
        "def f():\n    return time.time() - beat > 30",
        "def f():\n    now = time.time\n    return now()",
        "def f():\n    from time import time",
        "def f():\n    return datetime.datetime.now()",
        "def f():\n    from datetime import datetime",
        "def f():\n    return path.stat().st_mtime",
        "def f():\n    return beat.wall_clock",
        "def f():\n    return time.clock_gettime(time.CLOCK_REALTIME)",
    ],
)
def test_a_read_of_the_time_of_day_is_found(source: str) -> None:
    assert reads_of_the_time_of_day(source) == ["f"]


def test_durations_and_the_monotonic_clock_are_no_time_of_day() -> None:
    assert not reads_of_the_time_of_day(
        "from datetime import timedelta\nnow = time.monotonic()\nlater = now + time.monotonic_ns()"
    )


@pytest.mark.slow
def test_every_place_that_reads_the_time_of_day_has_a_harmless_reason() -> None:
    found = {
        (str(path.relative_to(IMPL)), function)
        for path in IMPL.rglob("*.py")
        for function in reads_of_the_time_of_day(path.read_text(encoding="utf-8"))
    }
    assert found == set(ALLOWED)


# Python runs this before anything else. (The C++ code of torch does not use the time of day here: its waits use a
# steady clock.)
SITECUSTOMIZE = """
import os, time
hours, calls, real, real_ns = float(os.environ["HOURS"]), 0, time.time, time.time_ns

def jump():
    global calls
    calls += 1
    return 3600 * hours * (1 if calls % 2 else -2)

time.time = lambda: real() + jump()
time.time_ns = lambda: real_ns() + int(1e9 * jump())
"""
HOURS = (-5, 0.5, 7)


@pytest.mark.long
@pytest.mark.processes
def test_clocks_that_are_hours_apart_and_jump_change_nothing(address: str, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(SITECUSTOMIZE)
    store = inside(address)
    with starting(address) as start:
        ranks = [
            start(rank, environment={"PYTHONPATH": f"{tmp_path}:{IMPL.parent}", "HOURS": str(HOURS[rank])})
            for rank in range(3)
        ]
        for rank in ranks:
            rank.until(at(1))
        seen: set[int] = set()
        began, number = time.monotonic(), 1
        # Not suspected at once, nor after a heartbeat timeout, until each of the wrong clocks was used.
        while time.monotonic() < began + SILENT + 1 or not seen >= {-5, 10, 7, -14}:
            assert time.monotonic() < began + 60, "their clocks do not jump"
            views = step(ranks, number := number + 1)
            assert [(view["ranks"], view["committed"], view["rejoined"]) for view in views] == [
                ([0, 1, 2], True, False)
            ] * 3
            seen |= {hours_off(store.get(f"{keys.heartbeat('')}{view['member']}")) for view in views}
            time.sleep(0.1)

        ranks[2].signal(signal.SIGKILL)
        killed = time.monotonic()
        views = step(ranks[:2], number + 1)
        assert [view["ranks"] for view in views] == [[0, 1]] * 2
        assert SILENT - 0.5 < views[0]["at"] - killed < SILENT + 10, (
            "missed by its heartbeats, no sooner and not much later"
        )


def hours_off(beat: bytes) -> int:
    return round((float(beat.split()[2]) - time.time()) / 3600)
