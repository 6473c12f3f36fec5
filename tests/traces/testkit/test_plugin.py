"""The pytest plug-in: crews of real processes, with faults at exact points."""

import atexit
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

import coxless
from coxless.training import DataParallel, batch_at
from coxless_traces.testkit import CrewFailed, Fault, RunCrew, cut_at, freeze_at, kill_at, lose_store_at
from coxless_traces.testkit.crew import run_crew
from coxless_traces.testkit.fork_server import ForkServer
from coxless_traces.testkit.store_process import StoreProcess

pytestmark = pytest.mark.processes

PAGE = Path(__file__).parents[3] / "docs" / "testing.md"
UPDATES = 12


def train(fails: str = "") -> tuple[torch.Tensor, list[str]]:
    """Returns the weights, and who took part in the updates that this process made."""
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    timing: dict[str, Any] = {"heartbeat_interval": timedelta(seconds=0.1), "heartbeat_timeout": timedelta(seconds=0.7)}
    with coxless.join_from_env(min_ranks=2, **timing) as crew:
        if fails == str(crew.rank):
            raise LookupError(f"no data on rank {fails}")
        trainer = DataParallel(crew, model, torch.optim.SGD(model.parameters(), lr=0.1))
        seen = []
        for step in trainer.steps(UPDATES):
            seen.append("".join(str(member.rank) for member in step.iteration.participants))
            rows = step.shard(batch_at(step.position, samples=40, batch_size=12))
            model(rows[:, None].expand(-1, 4) / 40).square().mean().backward()
    return model.weight.detach(), seen


@pytest.fixture(scope="module")
def usual(coxless_processes: ForkServer) -> torch.Tensor:
    (weights, seen), _ = run_crew(coxless_processes, 2, train).results
    assert seen == ["01"] * UPDATES
    return weights


@pytest.mark.quick
@pytest.mark.long_after_first
@pytest.mark.parametrize(
    "faults",
    [
        [kill_at("arrive@5", rank=1)],
        [kill_at("bucket@5"), kill_at("averaged@8", rank=0)],
        [cut_at("arrive@4", rank=0), cut_at("won@7")],
        [lose_store_at("won@6")],
        [freeze_at("arrive@5", rank=1, duration=timedelta(seconds=1.5))],
    ],
    ids=lambda faults: faults[0].kind,
)
def test_a_crew_ends_with_the_same_weights_whatever_happens(
    crew: RunCrew, usual: torch.Tensor, faults: list[Fault], capsys: pytest.CaptureFixture[str]
) -> None:
    for weights, _ in crew(2, train, *faults).results:
        torch.testing.assert_close(weights, usual)
    said = capsys.readouterr().out
    for fault in faults:
        assert f"[coxless] {fault} strikes rank " in said


@pytest.mark.long
def test_a_rank_that_stays_dead_has_no_result_and_the_others_go_on(crew: RunCrew) -> None:
    first, second, third = crew(3, train, kill_at("bucket@4", rank=1), restart=False).results
    assert second is None
    assert first[1] == third[1] == ["012"] * 4 + ["02"] * (UPDATES - 3), (
        "the update that lacks its gradients is repeated"
    )


def test_a_script_gets_its_arguments_and_the_environment_of_the_test(
    crew: RunCrew, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "helper.py").write_text("def name(): return __name__")
    (tmp_path / "script.py").write_text(
        "import os, sys, helper\n"
        "print(__name__, helper.name(), sys.argv[1:], os.environ['RANK'], os.environ['MINE'], os.getcwd())\n"
        "print('no line end', end='')\n"
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MINE", "ä")
    told = crew(2, ["script.py", "--lr", "0.1"])
    assert told.results == (None, None)
    assert told.output == tuple(
        f"__main__ helper ['--lr', '0.1'] {rank} ä {tmp_path}\nno line end" for rank in range(2)
    )


def test_an_error_of_a_rank_is_in_the_report_with_the_traceback_of_the_users_code(
    crew: RunCrew, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(CrewFailed, match=r"^rank 1 ended with exit code 1: LookupError: no data on rank 1$"):
        crew(2, partial(train, fails="1"))
    lines = [line for line in capsys.readouterr().out.splitlines() if line.startswith("[rank 1] ")]
    assert lines[0] == "[rank 1] Traceback (most recent call last):"
    assert f'File "{__file__}"' in lines[1]


def fail_and_report_leaks() -> None:
    atexit.register(os.write, 2, b'nanobind: leaked 1 types!\n - leaked type "ir.block"\n')
    raise LookupError("no data")


def test_what_triton_prints_at_the_exit_does_not_hide_the_error_of_a_rank(crew: RunCrew) -> None:
    with pytest.raises(CrewFailed, match=r"LookupError: no data$"):
        crew(1, fail_and_report_leaks)


def outer() -> Callable[[], None]:
    return lambda: None


def lock() -> object:
    return threading.Lock()


@pytest.mark.parametrize(
    ("what", "faults", "error", "message"),
    [
        (outer(), [], TypeError, r"cannot be given outer.<locals>.<lambda>: .*Define the function at the top level"),
        ("nowhere.py", [], ValueError, "there is no script /.*/nowhere.py"),
        (train, [kill_at("arive@4")], ValueError, r"^kill_at\('arive@4'\): 'arive@4' is no point .* or an event of"),
        (train, [kill_at("arrive@4", rank=2)], ValueError, r"^kill_at\('arrive@4', rank=2\): the ranks are 0 to 1"),
        (train, [kill_at("arrive@99")], CrewFailed, r"no rank came to the point of kill_at\('arrive@99'\)"),
        (lock, [], CrewFailed, "what a rank returns has to be pickled for the test"),
    ],
    ids=["no name", "no file", "no point", "no rank", "never struck", "no result"],
)
def test_a_crew_that_makes_no_sense_is_refused_with_the_reason(
    crew: RunCrew, what: Callable[[], object], faults: list[Fault], error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        crew(2, what, *faults)


def one_computes() -> None:
    with coxless.join_from_env(heartbeat_interval=timedelta(seconds=0.2)) as crew:
        crew.advance()
        print("process", os.getpid(), flush=True)
        if crew.rank == 1:
            subprocess.Popen(["sleep", "100"])
            time.sleep(100)
        crew.advance()


def processes_in(told: str) -> list[str]:
    """Those that do not end, of the ranks that have printed their numbers, and what these have started."""
    sessions = ",".join(re.findall(r"process (\d+)", told))
    assert sessions
    deadline = time.monotonic() + 30  # on a busy machine a killed process takes a moment to end
    while True:
        lines = subprocess.run(["ps", "-o", "stat=,args=", "-s", sessions], stdout=subprocess.PIPE, text=True).stdout
        left = [line for line in lines.splitlines() if not line.startswith("Z")]  # a zombie has ended
        if not left or time.monotonic() > deadline:
            return left
        time.sleep(0.05)


@pytest.mark.long
def test_a_hang_ends_with_who_waits_for_whom_and_where_each_rank_stands(
    crew: RunCrew, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(CrewFailed, match=r"^after 4 s rank 0, 1 had not ended: iteration 2 waits for rank 1 \(.*\)$"):
        crew(2, one_computes, timeout=timedelta(seconds=4))
    told = capsys.readouterr().out
    assert re.search(r"\[rank 1\]   File .*test_plugin.py\", line \d+ in one_computes", told)
    assert processes_in(told) == []


def test_ctrl_c_ends_every_process(crew: RunCrew, capsys: pytest.CaptureFixture[str]) -> None:
    told = ""

    def strike() -> None:
        nonlocal told
        while told.count("process") < 2:
            told += capsys.readouterr().out
            time.sleep(0.02)
        os.kill(os.getpid(), signal.SIGINT)

    striker = threading.Thread(target=strike)
    striker.start()
    with pytest.raises(KeyboardInterrupt):
        crew(2, one_computes)
    striker.join()
    assert processes_in(told) == []


def test_a_store_that_was_killed_comes_back_empty(coxless_store: StoreProcess) -> None:
    coxless.connect(coxless_store.address).set("key", "value")
    coxless_store.kill()
    coxless_store.start()
    assert not coxless.connect(coxless_store.address).check(["key"])


def test_the_plug_in_imports_nothing_heavy_before_it_is_used() -> None:
    code = "import sys, pytest; old = set(sys.modules); import {}; print(*sys.modules.keys() - old)"
    plugin = code.format("coxless_traces.testkit.plugin")
    told = subprocess.run([sys.executable, "-c", plugin], stdout=subprocess.PIPE, text=True, check=True).stdout
    foreign = {name.partition(".")[0] for name in told.split()} - set(sys.stdlib_module_names)
    assert foreign == {"coxless_traces"}


@pytest.mark.long
def test_the_page_has_a_first_test_that_passes_and_a_report_has_the_output_of_the_ranks(
    pytester: pytest.Pytester,
) -> None:
    section = PAGE.read_text().partition("## Inject one fault")[2]
    code = re.findall(r"```python\n(.*?)```", section, re.DOTALL)[0]
    pytester.makepyfile(code + "\n\ndef test_that_fails(crew):\n    crew(2, 'script.py')\n")
    (pytester.path / "script.py").write_text("print('before')\nraise SystemExit('this rank gives up')\n")
    told = pytester.runpytest_subprocess("-p", "coxless_traces.testkit.plugin", "--import-mode=importlib")
    told.assert_outcomes(passed=1, failed=1)
    told.stdout.fnmatch_lines(
        [
            "E *CrewFailed: rank [01] ended with exit code 1: this rank gives up",
            "*Captured stdout call*",
            "[[]rank [01]] before",
        ]
    )
    assert "crew.py" not in told.stdout.str(), "the report begins at the line of the test"
