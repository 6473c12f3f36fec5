"""Changed recordings and mutants of the driver are rejected, with file and line. Missing parts are not."""

import copy
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coxless.training.driver import context, driver, step_effects
from coxless.training.machine import state as machine
from coxless.training.machine.state import Ballot, Phase
from coxless.training.machine.steps import transition
from coxless_traces.conformance.data_parallel.recorded import deferral
from tests.conformance.data_parallel.recorded.jobs import TOTAL, check, learn, record, trainer_of, troubled
from tests.fuzz.reach import reached, reaches

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def recorded(tmp_path_factory):
    files, _ = record(tmp_path_factory.mktemp("recorded"), troubled)
    assert check(files) == (TOTAL, 0, (), ())
    return files


@pytest.fixture
def files(recorded):
    return copy.deepcopy(recorded)


def of(files, kind, rank):
    """That of the rank's first process."""
    return next(file for file in files if (file.kind, file.rank) == (kind, rank))


def change(file, where, old, new):
    """Replace a pattern in the first line of events that has `where`. Returns its number."""
    number, line = next((number, line) for number, line in file.lines if where in "|".join(line.get("events", [])))
    text, count = re.subn(old, new, "|".join(line["events"]))
    assert count
    line["events"] = [each for each in text.split("|") if each]
    return number


def shift(file, beyond):
    """As if the replica had received a state of one update more."""
    for _, line in file.lines:
        if "events" in line:
            line["events"] = [
                re.sub(
                    r"^(position|Applied|Loaded) (\d+)", lambda m: f"{m[1]} {int(m[2]) + (int(m[2]) > beyond)}", each
                )
                for each in line["events"]
            ]


@pytest.mark.parametrize(
    ("where", "old", "new", "what"),
    [
        ("Applied 2", "stepped 1", "stepped 2", "the optimizer makes 2 steps for one update"),
        ("Applied 2", "stepped 1", "", "the optimizer makes 0 steps for one update"),
        ("Applied 2", "update 1", "void 1", "makes 1 steps for one update, not 0"),
        ("Applied 2", "$", "|Applied 2 APPLIED", "no decision has committed one"),
        ("Applied 2", r"stepped 1.*", "Done SETTLED", "goes on with Done while a committed update is not applied"),
        ("Applied 2", "position 2.Applied 2", "position 3|Applied 3", "leads from position 1 to 3, not to 2"),
        ("Applied 2", "Applied 2", "Applied 3", "Applied has position 3, and the replica is at 2"),
        ("Applied 2", "update 1", "stepped 1|update 1", "the optimizer makes a step in phase REDUCE"),
        ("Applied 2", "Began", "position 0|Began", "the replica moves to position 0 in phase BEGIN"),
        ("Applied 2", "Began", "restored 1|Began", "the snapshot is restored in phase BEGIN"),
        ("Applied 2", "1 0 1 APPLY", "0 0 1 APPLY", "the training has `committed` as False, and the decision in rank0"),
        ("Applied 2", "0-1 1 0 1 APPLY", "0 1 0 1 APPLY", "the training has `holders` as [0]"),
        ("Applied 2", "Decided 3", "Decided 33", "has no decision on iteration 33"),
        ("Applied 1", "Decided 2", "Decided 3", "does not follow the last one that the training has seen"),
        ("Applied 2", "Done SETTLED", "Failed VOTE", "cannot take Failed in phase APPLIED"),
        ("Applied 2", "Done SETTLED", "Done BEGIN", "from APPLIED to SETTLED, and the recording has BEGIN"),
        ("ROLL_BACK", "0 0 0 SETTLED", "0 0 0 APPLY|Applied 3 APPLIED", "to SETTLED, and the recording has APPLY"),
        ("ROLL_BACK", "SETTLED.Continued . ROLL_BACK", "SETTLED|Applied 3 APPLIED", "no decision has committed one"),
        ("restored", "restored 1", "", "the snapshot is restored 0 times while an aborted attempt is not rolled back"),
        ("restored", "restored 1", "restored 2", "the snapshot is restored 2 times"),
    ],
)
def test_a_changed_line_is_named(files, where, old, new, what):
    file = of(files, "training", 0)
    number = change(file, where, old, new)
    (flaw,), unreadable = check(files)[2:]
    assert (flaw.file, flaw.line, unreadable) == (file.name, number, ())
    assert what in flaw.what


def test_a_vote_has_to_be_the_one_in_the_rank_file(files):
    next(line for _, line in of(files, "rank", 0).lines if line.get("flag") == "f")["flag"] = "j"
    (flaw,) = check(files).wrong
    assert "the training votes f on iteration 3, and the crew got j before rank0" in flaw.what


def test_ranks_that_apply_one_update_at_different_positions_disagree(files):
    *_, restarted = (file for file in files if file.kind == "training")
    shift(restarted, 0)
    (flaw,) = check(files).wrong
    assert flaw.file == restarted.name
    assert re.search(r"goes from position 5 to 6 with 1 steps, and in training0\S+ from position 4 to 5", flaw.what)


def test_ranks_that_take_one_decision_differently_disagree(files):
    first, second = of(files, "training", 0), of(files, "training", 1)
    for file in (first, second):
        del file.lines[change(file, "Applied 2", "$", "") :]
    for _, line in of(files, "rank", 1).lines:  # without its vote, only the other rank tells
        if line.get("k") == 2:
            line["k"] = -1
    change(second, "Applied 2", r"update 1.Reduced . VOTE(.*)APPLY.*", r"Failed VOTE\1SETTLED")
    (flaw,) = check(files).wrong
    assert f"iteration 2 has no update for this process, and one in {first.name}" in flaw.what


@pytest.mark.parametrize("step", [1, -1], ids=["gap", "repeat"])
def test_successive_updates_have_to_join(files, step):
    """All ranks agree on a state that none of them has had."""
    del files[-1]
    file = of(files, "training", 0)
    number = change(file, "Applied 3", "^Done", f"Loading SYNC|position {2 + step}|Loaded {2 + step} 0 SYNC|Done")
    change(file, "Applied 3", "position 3.Applied 3", f"position {3 + step}|Applied {3 + step}")
    del file.lines[number:]
    second = of(files, "training", 1)
    del second.lines[change(second, "Applied 3", "$", "") - 1 :]
    (flaw,) = check(files).wrong
    assert (flaw.file, flaw.line) == (file.name, number)
    assert re.search(rf"begins at position {2 + step}, and the one before it, in \S+, ends at 2", flaw.what)


# --- What is missing or damaged


@reaches("no update", "some updates")
@settings(max_examples=60, deadline=None)
@given(data=st.data())
def test_any_file_may_end_anywhere_or_be_missing(recorded, data):
    cut = [file._replace(lines=file.lines[: data.draw(st.integers(0, len(file.lines)))]) for file in recorded]
    applied, *rest = check([file for file in cut if file.lines or file.rank])
    assert applied <= TOTAL
    assert rest == [0, (), ()]
    reached("no update" if not applied else "all updates" if applied == TOTAL else "some updates")
    reached(any(not file.lines and not file.rank for file in cut) and "a missing file")


def test_the_training_files_of_earlier_releases_show_nothing(files):
    for file in files:
        file.lines[:] = [(number, line) for number, line in file.lines if line["t"] not in ("machine", "events")]
    assert check(files) == (0, 0, (), ())


@pytest.mark.parametrize(
    ("old", "new"),
    [("Began 0-1", "Began 0-999999999999"), ("Began", "Begun"), ("COMPUTE", "X"), ("update 1", ""), ("stepped 1", "x")],
)
def test_a_damaged_line_is_unreadable_and_no_disagreement(files, old, new):
    file = of(files, "training", 0)
    number = change(file, "Applied 2", old, new)
    _, _, wrong, (flaw,) = check(files)
    assert (wrong, flaw.file, flaw.line, flaw.damaged) == ((), file.name, number, True)


def test_a_missing_line_or_a_later_version_is_unreadable_and_no_disagreement(files):
    first, second = of(files, "training", 0), of(files, "training", 1)
    number = change(first, "Applied 2", "$", "")
    del first.lines[number - 1]
    second.lines[0][1]["version"] += 1
    _, _, wrong, unreadable = check(files)
    assert (wrong, [flaw[:2] for flaw in unreadable]) == ((), [(first.name, number + 1), (second.name, 1)])


JUNK = st.sampled_from([None, True, -1, 1.5, 10**30, "", "x", "²", "nan", "inf", "-", "0-1", "9", [], [[]], {}])


def each_flaw_names_a_line(files):
    updates = check(files)
    places = {(file.name, number) for file in files for number, _ in file.lines}
    assert {flaw[:2] for flaw in (*updates.wrong, *updates.unreadable)} <= places
    reached("wrong" if updates.wrong else "unreadable" if updates.unreadable else "accepted")


@pytest.mark.long
@reaches("accepted", "unreadable", "events")
@settings(max_examples=200, deadline=None)
@given(data=st.data(), junk=JUNK)
def test_no_value_raises_and_each_flaw_names_a_line(recorded, data, junk):
    files = [file._replace(lines=list(file.lines)) for file in recorded]
    lines = data.draw(st.sampled_from([file.lines for file in files]))
    index = data.draw(st.integers(0, len(lines) - 1))
    number, line = lines[index]
    name = data.draw(st.sampled_from(sorted(line)))
    if "events" in line and isinstance(junk, str):
        words = re.split(r"([ |,;:])", "|".join(line["events"]))
        words[data.draw(st.integers(0, len(words) - 1))] = junk
        name, junk = "events", "".join(words).split("|")
    lines[index] = number, line | {name: junk}
    reached(name == "events" and "events")
    each_flaw_names_a_line(files)


@reaches("wrong")
@settings(max_examples=60, deadline=None)
@given(data=st.data())
def test_no_event_in_the_wrong_place_raises_and_each_flaw_names_a_line(recorded, data):
    """Junk is mostly unreadable or ignored. A well-formed event gets as far as the rules."""
    files = [file._replace(lines=list(file.lines)) for file in recorded]
    places = [(file.lines, at) for file in files for at, (_, line) in enumerate(file.lines) if line.get("events")]
    known = sorted({event for lines, at in places for event in lines[at][1]["events"]})
    lines, index = places[data.draw(st.integers(0, len(places) - 1))]
    number, line = lines[index]
    events = list(line["events"])
    at = data.draw(st.integers(0, len(events) - 1))
    events[at : at + data.draw(st.integers(0, 1))] = [data.draw(st.sampled_from(known))]
    lines[index] = number, line | {"events": events}
    each_flaw_names_a_line(files)


# --- Mutants of the driver


def failing_once(crew, life):
    trainer, errors = trainer_of(crew), [ArithmeticError]
    trainer.local("errors")
    for step in trainer.steps(3):
        with step:
            learn(trainer)
            if step.position == 1 and errors:
                raise errors.pop()


def applies_twice(rank):
    step_effects.apply(rank)
    return step_effects.apply(rank)


def steps_twice(rank):
    rank.state.optimizer.step()
    return step_effects.apply(rank)


def only_counts(rank):
    rank.state.position += 1
    return machine.Applied(rank.state.position)


def steps_before_the_vote(rank):
    reduced = step_effects.reduce(rank)
    rank.state.optimizer.step()
    return reduced


def applies_what_is_aborted(rank):
    rank.state.apply(1.0, None)
    return step_effects.roll_back(rank)


@pytest.mark.parametrize(
    ("phase", "effect", "what"),
    [
        (Phase.APPLY, applies_twice, "the optimizer makes 2 steps"),
        (Phase.APPLY, steps_twice, "the optimizer makes 2 steps"),
        (Phase.APPLY, only_counts, "the optimizer makes 0 steps"),
        (Phase.REDUCE, steps_before_the_vote, "makes a step in phase REDUCE"),
        (Phase.ROLL_BACK, applies_what_is_aborted, "makes a step in phase ROLL_BACK"),
        (Phase.ROLL_BACK, lambda rank: machine.Done(), "the snapshot is restored 0 times"),
    ],
)
def test_a_wrong_effect_is_found_although_the_machine_is_right(tmp_path, monkeypatch, phase, effect, what):
    monkeypatch.setitem(driver._EFFECTS, phase, effect)
    (flaw,) = check(record(tmp_path, failing_once, ranks=1)[0]).wrong
    assert what in flaw.what


def never_rolls_back(state, event):
    return transition(state._replace(dirty=False) if state.phase is Phase.SETTLED else state, event)


def drops_the_first_update(state, event):
    return transition(state._replace(ballot=Ballot.NO) if getattr(event, "number", 0) == 2 else state, event)


def votes_yes_after_a_failure(state, event):
    after = transition(state, event)
    return after._replace(ballot=Ballot.WORK) if isinstance(event, machine.Failed) else after


@pytest.mark.parametrize(
    ("mutant", "what"),
    [
        (never_rolls_back, "the ranks meet while an aborted attempt is not rolled back"),
        (drops_the_first_update, "while a committed update is not applied"),
        (votes_yes_after_a_failure, "the crew gets a yes before rank0"),
    ],
)
def test_a_wrong_machine_is_found_although_the_check_replays_the_same_one(tmp_path, monkeypatch, mutant, what):
    for module in (context, deferral):
        monkeypatch.setattr(module, "transition", mutant)
    (flaw,) = check(record(tmp_path, failing_once, ranks=1)[0]).wrong
    assert what in flaw.what
