"""From a failure to a test: each command prints the next ones, and they run as a shell reads them."""

import gzip
import json
import re
import subprocess
from http.server import ThreadingHTTPServer
from pathlib import Path

import pytest
from click.testing import CliRunner

from coxless.cli import main
from coxless.errors import StoreUnreachableError
from coxless_model.checker.results import Trace
from coxless_model.cli import commands
from coxless_model.runs import itf
from coxless_model.runs.opening import open_trace
from coxless_model.runs.scripted_run import ScriptedRun
from coxless_model.spec.environment import hardened
from coxless_model.spec.naive import naive
from coxless_traces.conformance.data_parallel import system as training
from coxless_traces.conformance.data_parallel.mutants import guards, mutated
from coxless_traces.conformance.protocol import transitions
from coxless_traces.conformance.targets import Memory

AWKWARD = "-it's $HOME @1\x1b"
ROLLS_BACK_ALWAYS = next(guard.name for guard in guards() if guard.text == "due: state.dirty -> True")


def raising(error):
    def function(*_, **__):
        raise error

    return function


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(ThreadingHTTPServer, "serve_forever", raising(KeyboardInterrupt))


def coxless(*words):
    more = ["--target", "memory"] if words[0] == "replay" else []
    return CliRunner().invoke(main, [*words, *more], catch_exceptions=False)


def printed(result):
    """The commands that it has printed, as the words that a shell makes of them."""
    lines = re.findall(r"^To (?:draw|replay|explore): +coxless (.*)$", result.output, re.MULTILINE)
    assert all(line.isprintable() for line in lines)
    split = (subprocess.check_output(["bash", "-c", f"printf '%s\\0' {line}"], text=True) for line in lines)
    return [words.split("\0")[:-1] for words in split]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "broken"),
    [
        ("check founding", "S3"),
        ("check naive --property s2 --iterations 1", "S2"),
        ("check naive --property deadlock", "L1"),
        pytest.param("check spare-the-list --property l2", "L2", marks=pytest.mark.long),
        ("fuzz Founding --seed 1", "S3"),
    ],
)
def test_a_counterexample_is_saved_and_each_command_leads_to_the_others(words, broken):
    found = coxless(*words.split(), f"--output={AWKWARD}")
    assert found.exit_code == 1, found.output
    (path,) = Path(AWKWARD).glob("*.itf.json")
    assert open_trace(str(path)).file.broken == broken
    following = printed(found)
    assert [each[0] for each in following] == ["picture", "replay", "explore"]
    for each in following:
        done = coxless(*each)
        assert done.exit_code == 0, done.output
        assert printed(done) == [other for other in following if other != each]
    assert f"{broken} is violated" in Path(following[0][-1]).read_text(encoding="utf-8")


def test_each_violated_property_gets_a_file_and_json_names_them():
    told = json.loads(coxless("check", "compare_set", "--json", "-o", "a/first.json").stdout)["traces"]
    assert told == {"S1": "a/first.json", "S2": "a/first-S2.itf.json", "S3": "a/first-S3.itf.json"}
    assert [open_trace(path).file.broken for path in told.values()] == list(told)


def test_nothing_is_saved_where_all_holds():
    assert coxless("check", "Two_Phase_Commit").exit_code == 0
    assert list(Path().iterdir()) == []


@pytest.mark.parametrize("command", ["check", "fuzz"])
def test_a_trace_that_cannot_be_saved_does_not_change_the_verdict(command):
    for name in ("check-founding-S3.itf.json", "fuzz-1.itf.json"):
        Path(name).mkdir()
    done = coxless(command, "founding", "--seed", "1")
    assert (done.exit_code, printed(done)) == (1, [])
    assert "cannot be written (Is a directory): give --output" in done.stderr


@pytest.mark.slow
def test_a_generated_run_leads_on_and_stdout_has_only_its_path():
    done = coxless("trace", "--kind", "Store-Loss", "--ranks", "2", "--iterations", "1")
    assert done.stdout == "store_loss-2x1-60-0-0.itf.json\n"
    assert [coxless(*each).exit_code for each in printed(done)] == [0, 0, 0]


def test_a_named_trace_opens_in_each_command():
    assert printed(coxless("picture", "Two-Winners", "-o", "a.svg")) == [
        ["replay", "two_winners"],
        ["explore", "two_winners@0"],
    ]
    assert "iteration 1 has the winners 0, 1" in coxless("replay", "two-winners").output
    for words in (["without-founding"], ["founding@2"], ["--from", "without_founding"]):
        assert ["replay", "without_founding"] in printed(coxless("explore", *words))
    for words in (["founding"], ["without_founding", "--ranks", "3"]):
        done = coxless("explore", *words)
        assert (done.exit_code, printed(done)) == (0, []), "it is the mutant, not its trace"


@pytest.mark.parametrize(
    "bounds",
    [
        "--seed 1 --ranks 3 --crashes 1 --restarts 1 --skews 1 --property S1",  # heartbeats read in another order
        "--seed 0 --iterations 1 --crashes 1 --restarts 1 --property S3",  # a restart after the last decision
    ],
)
def test_a_random_failure_of_the_naive_protocol_replays(bounds):
    assert coxless("check", "naive", "--simulate", "100", *bounds.split(), "-o", "a.json").exit_code == 1
    done = coxless("replay", "a.json")
    assert done.exit_code == 0, done.output


def test_a_rank_of_the_naive_protocol_that_dies_before_its_first_heartbeat_is_missed_on_the_store():
    run = ScriptedRun(naive(2, 1, crashes=1)._replace(cold_start=True))
    run.do(1, "crash")
    for name in (
        "send_heartbeat",
        "signal_arrival",
        "read_arrived",
        "read_heartbeat",
        "set_consensus",
        "read_consensus",
    ):
        run.do(0, name)
    itf.write(Path("a.json"), itf.trace_file(run.system, run.trace, title="a cold start", broken="S3"))
    done = coxless("replay", "--target", "memory", "a.json")
    assert done.exit_code == 0 and "without rank 1, which it never saw" in done.output


def test_a_run_of_a_mutant_that_never_needs_the_guard_is_no_disagreement():
    _, _, system, run = open_trace("without_founding")
    itf.write(Path("a.json"), itf.trace_file(system, Trace(run.states[:3], run.actions[:2]), title="two steps"))
    done = coxless("replay", "a.json")
    assert done.exit_code == 0
    assert "2 steps, no difference, as expected" in done.output


@pytest.mark.slow
def test_a_failure_of_a_training_mutant_replays_and_has_no_picture():
    found = coxless("check", f"Training:{ROLLS_BACK_ALWAYS.upper()}", "-o", "a.json")
    assert printed(found) == [["replay", "a.json"]]
    done = coxless("replay", "a.json")
    assert done.exit_code == 0
    assert f"At step 2 the library differs from the mutant {ROLLS_BACK_ALWAYS}, as it must" in done.output
    for words in (["picture", "a.json", "-o", "a.svg"], ["explore", "a.json"]):
        refused = coxless(*words)
        assert (refused.exit_code, printed(refused)) == (2, [["replay", "a.json"]])


@pytest.mark.slow
def test_a_failure_of_the_real_training_machine_fails_its_replay(monkeypatch):
    monkeypatch.setattr(training, "Machine", lambda: mutated(ROLLS_BACK_ALWAYS))
    assert coxless("check", "training", "-o", "a.json").exit_code == 1
    done = coxless("replay", "a.json")
    assert done.exit_code == 1
    assert "T1 is violated: rank 0 rolls back" in done.output


def test_a_trace_with_many_ranks_leads_only_to_what_takes_it():
    system = hardened(17, 1)
    itf.write(Path("a.json"), itf.trace_file(system, Trace((system.initial(),), ()), title="many"))
    done = coxless("replay", "a.json")
    assert (done.exit_code, printed(done)) == (0, [])
    assert "room for 16 ranks" in coxless("explore", "a.json").stderr
    assert "--processes takes 16" in CliRunner().invoke(main, ["replay", "--processes", "a.json"]).stderr


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("check --ranks 200000000", "200000000 is not in the range 1<=x<=8"),
        ("check --iterations 200000000", "200000000 is not in the range 1<=x<=1000000"),
        ("fuzz --lost_replies 200000000", "200000000 is not in the range 0<=x<=1000000"),
        ("cover --crashes 200000000", "200000000 is not in the range 0<=x<=1000000"),
        ("trace --kind crash --length 200000000", "200000000 is not in the range 1<=x<=10000"),
        ("fuzz --seconds nan", "'nan' is not a number"),
        ("check naive --ranks 1", "ranks is 1: give 2 or more"),
        ("check -o file/below", "is no folder that can be written to"),
        ("trace --kind crash --ranks 2 -o file/below", "is no folder that can be written to"),
        ("trace --kind store-losses", "did you mean store_loss?"),
        ("check --property deadlok", "did you mean deadlock?"),
        ("cover --action arive", "did you mean arrive"),
        ("explore two_winner", "did you mean two_winners?"),
        ("replay two_winner", "did you mean two_winners?"),
        ("replay file", "file: is not JSON"),
        ("replay .", "is a folder"),
        ("simulate --faults file", "file is not JSON"),
        ("verify --row 9999", "there is no row 9999"),
    ],
)
def test_wrong_input_is_one_error_and_exit_code_2(words, message):
    Path("file").touch()
    done = coxless(*words.split())
    assert (done.exit_code, done.stderr.count("Error: ")) == (2, 1), done.output
    assert message in done.stderr


def test_a_file_of_transitions_is_not_unpacked_past_its_limit(monkeypatch):
    monkeypatch.setattr(transitions, "MOST_BYTES", 1 << 20)
    Path("a.gz").write_bytes(gzip.compress(bytes(2 << 20)))
    assert "more than 1 MiB when it is unpacked" in coxless("cover", "--against", "a.gz").stderr


@pytest.mark.parametrize(("error", "told"), [(MemoryError, "out of memory"), (KeyboardInterrupt, "interrupted")])
def test_a_search_that_cannot_end_is_undetermined(error, told, monkeypatch):
    monkeypatch.setattr(commands, "explore", raising(error))
    done = coxless("check")
    assert done.exit_code == 3
    assert told in done.stderr


@pytest.mark.parametrize("name", ["without_founding", "the_job_is_founded_again"])
def test_a_store_that_dies_during_a_replay_is_no_disagreement(name, monkeypatch):
    monkeypatch.setattr(Memory, "perform", raising(StoreUnreachableError("the store does not answer")))
    done = coxless("replay", name)
    assert (done.exit_code, done.stderr) == (2, "Error: the store does not answer\n")
