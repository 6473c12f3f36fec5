"""`make demo`, `make demo-savepoints` and `make test-gpu`."""

import base64
import gzip
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from examples.savepoints import demo

from tests.gpu import report

ROOT = Path(__file__).parents[3]
CALM = "".join(f"[rank {rank}] holds 2 of 4 weights, with the digest a{rank}\n" for rank in (0, 1))
KILLED = f"after step 45, rank 1 was ended by SIGKILL\nall ranks have resumed at step 42\n{CALM}"


def make(*words):
    """With the Python of the tests, in which nothing is installed anew, and without a GPU."""
    command = ["make", "--no-print-directory", "-o", ".venv/installed", f"BIN={Path(sys.executable).parent}", *words]
    environment = os.environ | {"CUDA_VISIBLE_DEVICES": "", "MAKEFLAGS": ""}
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=120, check=False)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("quick_processes")
def test_the_demo_kills_a_rank_of_a_sharded_model_and_gets_the_same_weights(capsys, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")  # the demo sets it, and this undoes that
    with pytest.raises(SystemExit) as ended:
        demo.main()
    told = capsys.readouterr().out
    assert ended.value.code == 0, told
    assert told.count("rank 1 was ended by SIGKILL") == 1
    assert "the resume at step 42 is exact" in told


@pytest.mark.parametrize(
    ("calm", "killed", "holding"),
    [
        (CALM, KILLED, [True, True, True]),
        (CALM, KILLED.replace("a1", "b1"), [True, True, False]),
        (CALM, CALM, [True, False, True]),
        (CALM, KILLED.replace("step 42", "step 0"), [True, False, True]),
        (CALM.replace("2 of", "4 of"), KILLED.replace("2 of", "4 of"), [False, True, True]),
        ("", "", [False, False, False]),
    ],
    ids=["all hold", "other weights", "no kill", "from the start", "not sharded", "no output"],
)
def test_each_claim_of_the_demo_can_fail(calm, killed, holding):
    assert [check.holds for check in demo.checks(calm, killed)] == holding


@pytest.mark.processes
def test_each_demo_has_a_target_that_installs_only_what_it_uses(tmp_path):
    commands = make("-n", "demo", "demo-savepoints", "demo-digits", f"VENV={tmp_path}").stdout
    assert re.findall(r"--editable (.*)", commands) == ["'.[model]' scikit-learn"]
    assert re.findall(r"-m (examples.*)", commands) == ["examples.demo", demo.__name__, "examples.digits"]


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("quick_processes")
def test_the_demo_shows_the_four_uses_in_words_and_ends_with_a_picture_and_a_report(tmp_path):
    command = [sys.executable, "-m", "examples.demo", "--out", str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, env=os.environ | {"COLUMNS": "200"}, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    _, broken, replayed, compared, trained = re.split(r"^\d\. ", done.stdout, flags=re.MULTILINE)
    assert "is violated after" in broken
    assert "Seen on the store: iteration 1 has the winners" in replayed
    assert "no harm" in compared and "no run failed" in compared
    assert re.search(r"[1-9]\d* crashes, [1-9]\d* restarts", compared)
    assert "rank 1 has received the state" in trained and "the others go on without it" in trained
    assert not re.search(r"\w@\d", trained), "a kill is told in the notation of --kill"
    picture, page = (Path(line.partition(": ")[2].strip()) for line in trained.splitlines()[-2:])
    assert "is violated" in picture.read_text(encoding="utf-8")
    data = re.search(r'id="data">([^<]+)', page.read_text(encoding="utf-8"))[1]
    told = json.loads(gzip.decompress(base64.b64decode(data)))
    assert told["verdict"]["holds"] and "2 deaths" in told["facts"]


@pytest.mark.long
@pytest.mark.processes
def test_without_a_gpu_the_gpu_tests_fail_with_one_line():
    done = make("test-gpu")
    assert done.returncode != 0
    (line,) = (line for line in (done.stdout + done.stderr).splitlines() if not line.startswith("make"))
    assert line.startswith("The GPU tests need a CUDA device")


def test_the_gpu_report_counts_an_error_as_a_failure_and_quotes_no_log():
    cases = {"good": "", "bad": "<failure>/home/me</failure>", "broken": "<error/>", "big": '<skipped message="why"/>'}
    junit = "".join(f'<testcase classname="gpu.test_a" name="{name}">{body}</testcase>' for name, body in cases.items())
    assert report.render(f"<testsuite>{junit}</testsuite>").splitlines()[2:] == [
        "| `test_a.py` | 1 | 2 | 1 |",
        "",
        "- failed: `bad`",
        "- failed: `broken`",
        "- 1 skipped: why",
    ]
