"""The traces of each release open in today's model, also when it gains a field. One that was changed does not."""

import json
import lzma
import tarfile
from functools import cache
from pathlib import Path

import pytest
from click.testing import CliRunner

from coxless.cli import main
from coxless_model.checker.system import violations
from coxless_model.runs import formats, itf
from tests.model.runs.test_corpus import COMMITTED
from tests.releases import LAST, RELEASES

HERE = Path(__file__).parent
OLD_NONE, NONE = json.dumps(itf.OLD_NONE), json.dumps(itf.NONE)
FIRST_OF_A_FORMAT = ("1f5d0ec", "1943258", "5e4cb2d")
each_format = pytest.mark.parametrize("release", [LAST.name, *FIRST_OF_A_FORMAT])


@cache
def traces_of(release, name="traces"):
    with tarfile.open(HERE / release / f"{name}.tar.xz") as archive:
        return {each.name.removesuffix(".itf.json"): archive.extractfile(each).read().decode() for each in archive}


def run_in(text):
    """The run of a trace, or why it is rejected."""
    try:
        trace = itf.loads(text)
    except itf.CorruptTrace as error:
        return str(error)
    run = itf.execute(trace.system, trace)
    return str(run) if isinstance(run, itf.Deviation) else run


@pytest.mark.slow
@pytest.mark.parametrize(
    "release",
    [pytest.param(each.name, marks=[pytest.mark.long] * (each.name not in FIRST_OF_A_FORMAT)) for each in RELEASES],
)
def test_every_trace_of_a_release_opens_with_all_its_steps_and_its_violation(release):
    assert len(traces_of(release)) >= 70
    for name, text in traces_of(release).items():
        written, trace = json.loads(text.replace(OLD_NONE, NONE)), itf.loads(text, name)
        run = itf.executed(trace.system, trace)
        assert [itf.encode_action(each) for each in run.actions] == [
            state["#meta"]["action"] for state in written["states"][1:]
        ]
        meta = written["#meta"]
        assert (trace.title, trace.prose, trace.wrong) == (meta["title"], meta["description"], meta["wrong"])
        assert (trace.broken, trace.loop) == (meta["property"], written.get("loop"))
        if trace.broken.startswith("S"):
            assert trace.broken in dict(violations(trace.system, run.states[-1])), name


@pytest.mark.long_after_first
@pytest.mark.slow
@each_format
@pytest.mark.parametrize(
    "name", ["two_winners", "mutants/without_drop_state", "clause/left_out_by_mistake_and_unaware"]
)
def test_replay_and_picture_take_a_trace_of_a_release(release, name, tmp_path):
    (file := tmp_path / "old.itf.json").write_text(traces_of(release)[name], encoding="utf-8")
    for words in (["replay", "--target", "memory", str(file)], ["picture", str(file), "-o", str(tmp_path / "a.svg")]):
        done = CliRunner().invoke(main, words)
        assert done.exit_code == 0, done.output
    assert "</svg>" in (tmp_path / "a.svg").read_text(encoding="utf-8")


def lost_number(whose):
    """A violation of L2 that 0.6.0 has found, with the lost reply of the process that exits ("own") or of another.

    The command was `coxless check hardened --ranks 1 --iterations 2 --crashes 1 --restarts 1 --store-losses 1
    --lost-replies 1`. For "other", it also had `--second-processes 1`.
    """
    return traces_of("8998f5e", "lost_number_traces")[f"{whose}_number_lost"]


def test_a_run_in_which_a_process_gave_way_to_its_own_number_opens_as_a_run_of_that_mutant():
    trace = itf.loads(lost_number("own"))
    run = itf.executed(trace.system, trace)
    assert (len(run.actions), trace.broken, trace.system.setting.missing) == (17, "L2", ("renew_again",))
    assert "L2" in dict(violations(trace.system, run.states[-1]))


def test_giving_way_to_a_process_that_has_lost_its_number_is_no_violation_any_more():
    trace = itf.loads(lost_number("other"))
    run = itf.executed(trace.system, trace)
    assert (len(run.actions), trace.broken, trace.system.setting.missing) == (14, "", ())
    assert not dict(violations(trace.system, run.states[-1]))
    assert trace.prose.endswith("An earlier model took this run for a violation of L2. Today's model does not.")


@pytest.mark.parametrize("whose", ["own", "other"])
def test_a_trace_with_a_lost_number_is_still_refused_once_it_is_changed(whose):
    changed = json.loads(lost_number(whose))
    changed["states"][-1]["store"]["instance"] += 1
    assert "this is no run of the model" in run_in(json.dumps(changed))


def test_a_run_in_which_a_restored_list_stayed_behind_opens_as_a_run_of_that_mutant():
    written = json.loads((COMMITTED / "mutants/without_clean_up_overruled.itf.json").read_text(encoding="utf-8"))
    written["#meta"]["configuration"]["missing"] = []  # as the releases without that guard wrote it
    trace = itf.loads(json.dumps(written))
    run = itf.executed(trace.system, trace)
    assert (len(run.actions), trace.broken, trace.system.setting.missing) == (24, "L3", ("clean_up_overruled",))
    assert "L3" in dict(violations(trace.system, run.states[-1]))


def process(state):
    return state["ranks"]["#tup"][0]["processes"]["#tup"][0]


def without_field(states):
    for state in states:
        for rank in state["ranks"]["#tup"]:
            del rank["highest"]


INVENTED = {"property": "S2", "what": "iteration 9 was skipped", "member": itf.NONE}
TAMPERINGS = {
    "a process": lambda states: process(states[2]).update(at="done"),
    "a budget": lambda states: states[0]["budgets"].update(crashes=9),
    "the store": lambda states: states[-1]["store"].update(instance=7),
    "the ghost": lambda states: states[-1]["ghost"].update(decided=9),
    "a violation": lambda states: states[-1]["ghost"]["wrong"]["#tup"].append(INVENTED),
    "a reply": lambda states: states[1]["#meta"]["action"].update(result=9),
    "a field less": lambda states: process(states[2]).pop("holds"),
    "a field less everywhere": without_field,
    "a field more": lambda states: process(states[2]).update(more=1),
}


@pytest.mark.long_after_first
@pytest.mark.slow
@each_format
@pytest.mark.parametrize("what", TAMPERINGS)
@pytest.mark.parametrize("name", ["mutants/without_nonce", "clause/left_out_by_mistake_and_unaware"])
def test_a_trace_that_was_tampered_with_is_rejected(release, name, what):
    whole = json.loads(traces_of(release)[name])
    TAMPERINGS[what](whole["states"])
    assert "this is no run of the model: state " in run_in(json.dumps(whole))


@pytest.fixture
def model_with_new_fields(monkeypatch):
    """Each record of the model, also within operations and replies, has one more field."""
    encode = itf.encode

    def with_new_field(value):
        return encode(value) | {"new": len(repr(value))} if hasattr(value, "_fields") else encode(value)

    return lambda: monkeypatch.setattr(itf, "encode", with_new_field)


@pytest.mark.long_after_first
@pytest.mark.slow
@each_format
def test_a_stored_trace_survives_new_fields_in_the_model(release, model_with_new_fields):
    old = traces_of(release)["clause/left_out_by_mistake_and_unaware"]
    run, todays = run_in(old), itf.dumps(itf.loads(old))
    model_with_new_fields()
    later = itf.dumps(itf.trace_file(itf.loads(old).system, run, title="written later"))
    assert '"new": ' in later
    assert run_in(old) == run_in(todays) == run_in(later) == run
    assert "differs" in run_in(later.replace('"new": ', '"new": 1', 1)), "a new field counts where a file has it"


@pytest.mark.slow
@pytest.mark.parametrize("file", sorted(HERE.glob("*/*.itf.json.xz")), ids=lambda file: file.name)
def test_a_trace_opens_in_which_the_ghost_of_its_release_differs_from_todays(file):
    text = lzma.decompress(file.read_bytes()).decode()
    recorded = [state["ghost"] for state in json.loads(text.replace(OLD_NONE, NONE))["states"]]
    todays = [itf.encode(state.shared.ghost) for state in run_in(text).states]
    assert len(todays) == len(recorded)
    assert todays != recorded


@pytest.mark.parametrize("version", [formats.VERSION + 1, 0, "2", True, None, [1]])
def test_an_unknown_version_is_named_with_the_way_out(version):
    whole = json.loads(traces_of(RELEASES[0].name)["two_winners"])
    whole["#meta"]["coxless-format"] = version
    assert run_in(json.dumps(whole)).startswith(f"trace: its coxless-format is {json.dumps(version)}, ")
    assert run_in(json.dumps(whole)).endswith("upgrade coxless")
