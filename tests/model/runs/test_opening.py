"""A trace opens however it was saved, and one that is false or past a limit is refused with the reason."""

import json
import lzma
import os
import subprocess
import sys
from pathlib import Path

import pytest

from coxless_model.checker.results import Trace
from coxless_model.checker.system import violations
from coxless_model.runs import files, itf, names
from coxless_model.runs.opening import named_traces, open_trace
from coxless_model.spec.two_phase_commit import TwoPhaseCommit


def text_of(name):
    return named_traces()[name].read_text(encoding="utf-8")


def rewritten(text, **hooks):
    return json.dumps(json.loads(text, **hooks)).encode()


SAVED = {
    "sorted keys": lambda text: json.dumps(json.loads(text), sort_keys=True, indent=2).encode(),
    "blank lines": lambda text: ("\n\n" + text.replace("\n", "\n \n")).encode(),
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "a BOM": lambda text: text.encode("utf-8-sig"),
    "UTF-16 of Windows": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "UTF-16 big-endian": lambda text: ("\ufeff" + text).encode("utf-16-be"),
    "UTF-16 without a BOM": lambda text: text.encode("utf-16-le"),
    "numbers with a point": lambda text: rewritten(text, parse_int=float),
    "big integers": lambda text: rewritten(text, parse_int=lambda digits: {"#bigint": digits}),
    "a property in lower case": lambda text: text.replace('"property": "S', '"property": "s', 1).encode(),
}


@pytest.mark.parametrize("how", SAVED)
def test_a_file_is_the_same_trace_however_it_was_saved(how, tmp_path):
    for original in (named_traces()["without_founding"], Path(__file__).parent / "old_none.itf.json"):
        (path := tmp_path / "saved.json").write_bytes(SAVED[how](original.read_text(encoding="utf-8")))
        assert open_trace(str(path))[1:] == open_trace(str(original))[1:]


def test_a_violation_that_only_an_earlier_model_saw_opens_without_its_claim(tmp_path):
    released = Path(__file__).parents[2] / "releases" / "1943258" / "stale_promise.itf.json.xz"
    (path := tmp_path / "old.json").write_bytes(lzma.decompress(released.read_bytes()))
    file = open_trace(str(path)).file
    assert (file.broken, file.wrong) == ("", "")
    assert file.prose.endswith("An earlier model took this run for a violation of L2. Today's model does not.")


def test_the_order_of_a_set_does_not_matter():
    system = TwoPhaseCommit(2)
    state = system.initial()
    trace = itf.trace_file(
        system, Trace((state._replace(shared=state.shared._replace(sent=frozenset({0, 1}))),), ()), title="t"
    )
    turned = itf.dumps(trace).replace('"#set": [0, 1]', '"#set": [1, 0]')
    assert turned != itf.dumps(trace)
    assert itf.loads(turned) == trace


@pytest.mark.long
def test_every_named_trace_violates_what_it_claims_and_names_the_right_rank():
    assert len(named_traces()) == len(list((Path(__file__).parents[3] / "traces").rglob("*.itf.json")))
    for name in named_traces():
        _, file, system, run = open_trace(name)
        assert file.broken, name
        assert dict(violations(system, run.states[-1])).get(file.broken, file.wrong) == file.wrong, name


@pytest.mark.parametrize("given", ["without_founding", "Without-Founding", "without founding ", "founding"])
def test_a_named_trace_is_found_however_it_is_spelled(given):
    assert open_trace(given).source == "without_founding"


def test_a_file_wins_over_a_name_and_a_folder_does_not(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("two_winners").write_text(text_of("stale_ready"), encoding="utf-8")
    Path("founding").mkdir()
    assert open_trace("two_winners").file.title == "stale ready"
    assert open_trace("founding").source == "without_founding"


def test_an_unknown_name_gets_suggestions():
    assert names.named("Store-Loss", ["crash", "store_loss"], "fault") == "store_loss"
    with pytest.raises(ValueError, match=r"^unknown fault 'crsh'; did you mean crash\? known: crash, store_loss$"):
        names.named("crsh", ["crash", "store_loss"], "fault")
    with pytest.raises(itf.CorruptTrace, match=r"did you mean two_winners\? `coxless trace --list`"):
        open_trace("elsewhere/two_winners.itf.json")


def refusal(path):
    with pytest.raises(itf.CorruptTrace) as caught:
        open_trace(str(path))
    return str(caught.value).removeprefix(f"{path}: ")


def changed(tmp_path, name, change):
    whole = json.loads(text_of(name))
    change(whole)
    (path := tmp_path / "changed.json").write_text(json.dumps(whole), encoding="utf-8")
    return path


def claim(name):
    return lambda whole: whole["#meta"].update(property=name)


def setting(**values):
    return lambda whole: whole["#meta"]["configuration"].update(values)


def action(**values):
    return lambda whole: whole["states"][1]["#meta"]["action"].update(values)


def without_last_step(whole):
    whole["states"].pop()


def in_place(whole):
    whole["loop"] = len(whole["states"]) - 1


@pytest.mark.parametrize(
    ("name", "change", "message"),
    [
        ("without_founding", claim("S1"), "it claims to violate S1, but it holds in every state of the run"),
        ("without_founding", without_last_step, "it claims to violate S3, but it holds in every state"),
        ("without_founding", claim("L1"), "it claims to violate L1, but the run is not fair: wake of rank 0"),
        ("without_founding", claim("S33"), "#meta: unknown property 'S33'; did you mean S3?"),
        ("without_suspicion", in_place, "it claims to violate L1, but the run is not fair"),
        ("without_suspicion", claim("L2"), "it claims to violate L2, but the run reaches that goal"),
        ("winner_dies_after_winning", without_last_step, "it claims to violate L1, but the run is not fair"),
    ],
)
def test_a_false_claim_is_refused(name, change, message, tmp_path):
    assert refusal(changed(tmp_path, name, change)).startswith(message)


@pytest.mark.parametrize(
    ("change", "lines"),
    [
        (
            action(result=9),
            ["take_incarnation of rank 0 is not enabled in this form", "  result: the trace has 9, the model 1"],
        ),
        (
            action(name="win\x1b[2J"),
            [r"win\x1b[2J of rank 0 is not enabled", "  enabled for rank 0: take_incarnation"],
        ),
        (
            lambda whole: whole["states"][1]["ranks"]["#tup"][1]["processes"]["#tup"][0].update(holds=True),
            [
                "after take_incarnation the state differs in ranks",
                "  ranks[1].processes[0].holds: the trace has true, the model false",
            ],
        ),
    ],
)
def test_a_changed_step_is_shown_by_what_differs(change, lines, tmp_path):
    told = refusal(changed(tmp_path, "without_founding", change))
    assert told.removeprefix("this is no run of the model: state 1: ").splitlines()[:-1] == lines


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (setting(ranks=200_000_000), "ranks is 200000000: give a number from 1 to 256"),
        (setting(ranks=0), "ranks is 0: give a number from 1 to 256"),
        (setting(iterations=10**12), "iterations is 1000000000000: give a number from 1 to 1000000"),
        (setting(budgets={"crashes": 10**7}), "crashes is 10000000: give a number from 0 to 1000000"),
        (setting(missing=["fonding"]), "unknown guard 'fonding'; did you mean founding?"),
        (setting(missing="founding"), "the missing guards have to be a list"),
        (setting(protocol=["hardened"]), "unknown protocol"),
    ],
)
def test_a_configuration_past_a_limit_is_refused_before_it_is_built(change, message, tmp_path):
    assert refusal(changed(tmp_path, "without_founding", change)).startswith(f"#meta.configuration: {message}")


def test_what_is_no_trace_file_is_refused_without_waiting(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "MOST_BYTES", 1 << 20)
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "deep").write_text("[" * 65 + "]" * 65)
    (tmp_path / "deeper").write_text("[" * 100_000)
    (tmp_path / "latin").write_bytes('{"größe": 1}'.encode("cp1252"))
    assert refusal(tmp_path) == "is a folder: name a file in it"
    assert refusal(tmp_path / "pipe").startswith("is a pipe to which nothing is written")
    assert refusal("/dev/zero").startswith("has more than 1,048,576 bytes, and the limit is 1 MiB")
    assert refusal(tmp_path / "deep") == refusal(tmp_path / "deeper")
    assert refusal(tmp_path / "deep").startswith("is nested more than 64 levels deep")
    assert refusal(tmp_path / "latin").startswith("is not UTF-8 text (byte 0xf6 at offset 4): save it as UTF-8")


def test_a_trace_is_read_from_a_pipe():
    with subprocess.Popen(["cat", named_traces()["two_winners"]], stdout=subprocess.PIPE) as writer:
        assert open_trace(f"/dev/fd/{writer.stdout.fileno()}").file == open_trace("two_winners").file


def test_the_words_of_a_trace_cannot_control_a_terminal(tmp_path):
    path = changed(tmp_path, "two_winners", lambda whole: whole["#meta"].update(title="größe\x1b]0;x\x07\x9b"))
    assert open_trace(str(path)).file.title == r"größe\x1b]0;x\x07\x9b"


@pytest.mark.long
@pytest.mark.processes
def test_a_large_file_is_one_error_under_a_memory_cap(tmp_path):
    with open(tmp_path / "huge", "wb") as sparse:
        sparse.truncate(3 << 30)
    (tmp_path / "dense").write_text("[" + "[]," * 8_000_000 + "[]]")
    for name, error in (("huge", "has 3,221,225,472 bytes, and the limit is 128 MiB"), ("dense", "does not fit")):
        capped = ["bash", "-c", 'ulimit -v 250000; exec "$@"', "-", sys.executable, "-m", "coxless"]
        done = subprocess.run([*capped, "picture", name, "-o", "a.svg"], cwd=tmp_path, capture_output=True, text=True)
        assert (done.returncode, done.stderr.count("\n")) == (2, 1), done.stderr
        assert done.stderr.startswith(f"Error: {name}: {error}")
