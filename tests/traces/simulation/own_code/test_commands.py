"""`hypothesis --code` saves a failure, which `picture` draws and `replay` repeats on a real TCPStore."""

import json
import shlex
from pathlib import Path
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner

from coxless.cli import main
from coxless_model.runs.code_trace import CodeTrace, Event

FLAWED = """
from pathlib import Path
from beside import meet

Path(__file__).with_name("has run").touch()

def train(store, rank, size):
    while True:
        meet(store, store.add(f"round {rank}", 1), rank, size)
        yield 7
"""
BESIDE = """
def meet(store, number, rank, size):
    store.set(f"{number}/{rank}", "here")
    store.multi_get([f"{number}/{each}" for each in range(size)])
"""
RACY = """
def train(store, rank, size):
    pass
    store.set(f"here {rank}", "1")
    store.wait([f"here {each}" for each in range(size)])
    if rank == 0:
        store.add("begun", 1)
        store.add("ended", 1)
        assert store.add("begun", 0) == store.add("ended", 0)
    yield 1
"""
TRACE = "mine-train.trace.json"
pytestmark = pytest.mark.slow


def coxless(line):
    return CliRunner().invoke(main, shlex.split(line), catch_exceptions=False)


@pytest.fixture
def found(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(FLAWED)
    Path("beside.py").write_text(BESIDE)
    result = coxless("hypothesis --code mine.py:train --crashes 1 --restarts 1")
    Path("has run").unlink()
    return result


def test_a_failure_is_printed_with_its_lines_and_drawn_by_the_printed_command(found):
    assert found.exit_code == 1
    assert "beside.py:3 in meet  set('1/0', 'here')" in found.output and "iteration 7 a second time" in found.output
    assert coxless(found.output.partition("To draw:")[2].splitlines()[0].replace("coxless", "")).exit_code == 0
    assert coxless(f"picture {TRACE} -o failure.svg").exit_code == 0
    drawn = " ".join(" ".join(ElementTree.parse("failure.svg").getroot().itertext()).split())
    assert ">beside.py:3: set('1/0', 'here')<" in Path("failure.svg").read_text()  # on one line
    assert "iteration 7 a second time" in drawn
    assert not Path("has run").exists()


@pytest.mark.processes
def test_a_replay_compares_each_reply_and_runs_only_the_code_that_it_is_given(found):
    trace = json.loads(Path(TRACE).read_text())
    trace["events"][0][-1] += 1
    Path("edited.json").write_text(json.dumps(trace))
    result = coxless(f"replay {TRACE} edited.json")
    assert result.exit_code == 1 and result.output.count("has given the same reply to each call") == 1
    assert "the real store answers add('round 0', 1) with 1, not 2" in result.output
    assert not Path("has run").exists()

    Path("mended.py").write_text(FLAWED.replace("yield 7", "yield store.add(f'round {rank}', 0)"))
    result = coxless(f"replay {TRACE} --code mended.py:train")
    assert result.exit_code == 0 and "violates no built-in property" in result.output and Path("has run").exists()
    assert "has made other store calls" in result.output
    assert "The exit code is about those replies only. In CI, use `coxless hypothesis --code`" in result.output


@pytest.mark.long
@pytest.mark.processes
def test_a_replay_says_that_an_unrelated_call_has_moved_the_fault_and_how_to_search_again(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("racy.py").write_text(RACY)
    Path("edited.py").write_text(RACY.replace("pass", "store.set('started', '1')"))
    assert coxless("hypothesis --code racy.py:train --crashes 1 --restarts 1 --iterations 1 --seed 1").exit_code == 1
    output = coxless("replay racy-train.trace.json --code edited.py:train").output
    assert "does not show a repair" in output and "has made other store calls" in output
    assert "in the trace: rank 0 crashes before its add, at racy.py:8 in train, after add('begun', 1)" in output
    assert "now:          rank 0 crashes before its add, at edited.py:7 in train, after wait(" in output
    assert coxless(output.partition("To search again: coxless")[2] + " --seed 1").exit_code == 1

    result = coxless("replay racy-train.trace.json --code racy.py:train")
    assert result.exit_code == 0 and "is violated" in result.output and "other store calls" not in result.output


@pytest.mark.parametrize("picture", ["waits.svg", "waits.mmd"])
def test_a_picture_keeps_the_repeats_and_the_time_of_a_timeout(picture, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    events = [Event(2.0 * n, 0, "timeout", "wait", "mine.py:3 in train", [["go"]]) for n in range(1, 150)]
    CodeTrace("mine.py:train", 1, 0, 1, "progress", "rank 0 is stuck", [], events).write(Path(TRACE))
    assert coxless(f"picture {TRACE} -o {picture}").exit_code == 0
    assert all(each in Path(picture).read_text() for each in ("at 2.000 s", "at 298.000 s", "147 earlier repeats"))


@pytest.mark.parametrize("picture", ["late.svg", "late.mmd"])
def test_a_picture_folds_the_steps_long_before_the_first_fault(picture, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    events = [Event(0.0, 0, "call", "set", "mine.py:3 in train", [f"key{n}", ""]) for n in range(1, 21)]
    events.append(Event(0.0, 0, "crash", "crashes before its set"))
    CodeTrace("mine.py:train", 1, 0, 1, "progress", "rank 0 is stuck", [], events).write(Path(TRACE))
    assert coxless(f"picture {TRACE} -o {picture}").exit_code == 0
    drawn = Path(picture).read_text()
    assert "Steps 1 to 15" in drawn and "key15" not in drawn and "key16" in drawn


@pytest.mark.processes
def test_a_trace_keeps_the_store_in_rank_0_for_its_replay(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    example = Path(__file__).parents[4] / "examples/own_code/store_in_rank_0.py"
    result = coxless(f"hypothesis --store-in-rank-0 --code {example}:train --max-examples 20 --seed 1 -o end.json")
    assert result.exit_code == 1 and "returns, and the store ends with it" in result.output
    output = coxless(f"replay end.json --code {example}:train").output
    assert "the store has ended with the process of rank 0" in output and "the same reply to each call" in output
    assert output.rstrip().endswith("--store-in-rank-0")
    assert "violates no built-in property" in coxless(f"replay end.json --code {example}:leaves_last").output


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("hypothesis --code mine.py", "write FILE.py:FUNCTION"),
        ("hypothesis --code absent.py:train", "absent.py cannot be loaded"),
        ("hypothesis naive --code mine.py:train", "naive does not apply to your own code"),
        ("hypothesis --code mine.py:train --hangs 1", "--hangs does not apply to your own code"),
        ("hypothesis --code mine.py:train --crashes 0 --restarts 1", "only a crashed rank restarts"),
        ("hypothesis --max-delay 1", "--max-delay is for --code"),
        ("hypothesis --store-in-rank-0", "--store-in-rank-0 is for --code"),
        ("replay two_winners --code mine.py:train", "--code is for a trace of"),
        ("picture damaged.json -o x.svg", "damaged.json is a damaged trace"),
    ],
)
def test_wrong_input_gets_one_error(found, line, message):
    Path("damaged.json").write_text(Path(TRACE).read_text().replace('"ranks": 2', '"ranks": 1'))
    result = coxless(line)
    assert result.exit_code == 2 and message in result.output
