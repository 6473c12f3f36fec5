"""What a rank tells its supervisor, and what it knows of other launchers."""

import os
import sys

import pytest

from coxless.errors import IterationTimeoutError, RefusalError, SupersededError
from coxless.runtime import launchers
from coxless.runtime.launchers import END_FILE, MEMBER_FILE, Ending, cause_of, read_ending, tell_ending


@pytest.fixture
def end_file(tmp_path, monkeypatch):
    monkeypatch.setenv(END_FILE, str(tmp_path / "end"))
    return tmp_path / "end"


@pytest.mark.parametrize(
    ("kind", "cause"), [(RefusalError, "refused"), (SupersededError, "replaced"), (IterationTimeoutError, "others")]
)
def test_the_cause_of_an_end_is_found_below_nine_other_errors_and_told_in_500_characters(kind, cause):
    errors = [kind("x" * 600)]
    for _ in range(10):
        errors.append(ValueError())
        errors[-1].__cause__ = errors[-2]
    assert cause_of(errors[9]) == (cause, f"{kind.__name__}: ".ljust(500, "x"))
    assert cause_of(errors[10]) == ("own", "")


@pytest.mark.parametrize("text", ["", "[]", '{"other": 1}', '{"left": 1}', '{"timeout": "1"}', "[" * 100_000])
def test_an_end_file_that_no_rank_wrote_blames_the_rank_itself(end_file, text):
    assert read_ending(end_file) == ("own", "", False, False, 0.0)
    end_file.write_text(text)
    assert read_ending(end_file) == ("own", "", False, False, 0.0)


@pytest.mark.parametrize(("offset", "cause"), [(0, "replaced"), (1, "own"), (-1, "own")])
def test_an_uncaught_error_is_told_at_exit_but_not_by_a_forked_child(end_file, monkeypatch, offset, cause):
    tell_ending(Ending(left=True, timeout=7.0))
    launchers._tell_uncaught_error(os.getpid() + offset)
    monkeypatch.setattr(sys, "last_value", SupersededError("gone"), raising=False)
    launchers._tell_uncaught_error(os.getpid() + offset)
    ending = read_ending(end_file)
    assert (ending.cause, ending.left, ending.timeout) == (cause, True, 7.0)


def test_a_rank_knows_the_ranks_of_its_own_supervisor(end_file, monkeypatch):
    monkeypatch.setenv("LOCAL_RANK", "3")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "6")
    assert list(launchers.launched_ranks(9)) == [6, 7, 8, 9, 10, 11]
    for name in (END_FILE, "LOCAL_RANK", "LOCAL_WORLD_SIZE"):
        with monkeypatch.context() as patch:
            patch.delenv(name)
            assert not launchers.launched_ranks(9)


@pytest.mark.parametrize(
    ("variables", "warns"),
    [
        ({"TORCHELASTIC_RUN_ID": "a", "LOCAL_RANK": "0"}, True),
        ({"TORCHELASTIC_RUN_ID": "a", "LOCAL_RANK": "1"}, False),
        ({"TORCHELASTIC_RUN_ID": "a", "LOCAL_RANK": "-1"}, False),
        ({"TORCHELASTIC_RUN_ID": "a", "LOCAL_RANK": "0", MEMBER_FILE: "members"}, False),
        ({"LOCAL_RANK": "0"}, False),
    ],
)
def test_under_torchrun_one_rank_of_each_machine_warns_once(monkeypatch, caplog, variables, warns):
    monkeypatch.setattr(launchers, "_represented", [])
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    launchers._warn_of_torchrun.cache_clear()
    launchers.meet_launcher()
    launchers.meet_launcher()
    assert caplog.text.count("under torchrun this job does not survive") == warns


def test_a_process_has_either_savepoints_or_a_crew_of_its_own(monkeypatch, tmp_path):
    monkeypatch.setattr(launchers, "_represented", [])
    monkeypatch.setattr(launchers, "print_stacks_on_request", bool)
    monkeypatch.setenv(MEMBER_FILE, str(members := tmp_path / "members"))
    members.touch()
    launchers.refuse_member()
    members.write_text("0.1-a\n")
    launchers.be_represented()
    for call in (launchers.refuse_member, launchers.meet_launcher):
        with pytest.raises(RuntimeError, match="leave out either the savepoints or the join"):
            call()
