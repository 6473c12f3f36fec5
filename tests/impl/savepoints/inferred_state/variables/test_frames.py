"""What the bytecode says about a caller."""

import sys

import pytest

from coxless._internal.introspection.frames import stack
from coxless.savepoints.inferred_state.script.frame_variables import loop_targets, read, returns_result, write
from coxless.savepoints.inferred_state.script.sites import InferredSite


@pytest.mark.parametrize(
    ("body", "forwards"),
    [
        ("return ask()", True),
        ("return ask(wait=True)", True),
        ("item = ask()\n return item", True),
        ("item = ask(); return item", True),
        ("try: raise StopIteration\n except StopIteration:\n  item = ask()\n return item", True),
        ("item = ask()\n return ask", False),
        ("item = ask(); return ask", False),
        ("return [ask()]", False),
        ("return str(ask())", False),
    ],
)
def test_a_caller_forwards_a_result_only_if_it_returns_it_unchanged(body, forwards):
    answers, names = set(), {}

    def ask(wait=False):
        answers.add(returns_result(sys._getframe(1).f_code, sys._getframe(1).f_lasti))

    exec(f"def caller(ask):\n {body}", names)
    for _ in range(20):  # the interpreter specializes the call
        names["caller"](ask)
    assert answers == {forwards}


def run(statement, form, **names):
    """Run a statement in a `for` statement of a script, and return the script's globals."""
    names["__name__"] = "__main__"
    exec(form.format(f"for seed in [7]: {statement}"), names)
    return names


FORMS = {"top level": "{}", "function": "def main():\n {}\nmain()"}


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
@pytest.mark.parametrize(
    "statement",
    [
        "[train() for fold, rate in enumerate(rates)]",
        "fold = 9; [train(fold) for fold, rate in enumerate(rates)]",
        "{fold: train() for fold in range(2) for rate in rates[fold : fold + 1]}",
        "[[train() for rate in rates[fold : fold + 1]] for fold in range(2)]",
        "{rate for fold, rate in enumerate(rates) if train(lambda: rate)}",
        "list(train() for fold, rate in enumerate(rates))",
    ],
)
def test_the_variables_of_a_comprehension_tell_its_trainings_apart(statement, form):
    seen = []
    run(statement, form, rates=[0.1, 0.2], train=lambda *_: seen.append(loop_targets()))
    assert seen == [{"seed": 7, "fold": 0, "rate": 0.1}, {"seed": 7, "fold": 1, "rate": 0.2}]


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_a_variable_outside_a_running_comprehension_is_read_and_written(form):
    def double():
        frame = next(each for each in stack() if each.f_code.co_name in ("main", "<module>"))
        write(frame, {"steps": 2 * read(frame, ["steps"])["steps"]})

    names = run("steps = 5; [double() for fold in range(2)]; seen.append(steps)", form, double=double, seen=[])
    assert (names["seen"], "fold" in names) == ([20], False)


@pytest.mark.parametrize(
    ("form", "released"),
    [
        ("top level", "seed=7, fold=1"),
        ("top level", ""),
        ("function", "seed=7, fold=1"),
        ("function", "seed=7"),
        ("top level", "seed=7"),
    ],
)
def test_a_training_in_a_comprehension_resumes_its_checkpoint_of_0_4_0_and_warns_if_that_names_no_fold(
    form, released, caplog
):
    """The labels are those that the release writes on Python 3.11 to 3.14."""
    matches = []

    def train():
        site = InferredSite.here(0)
        matches.append(site._replace(calls=[]).is_at(site._replace(label=released).address))
        matches.append(site._replace(calls=[]).is_at(site._replace(label="seed=7, fold=0").address))

    run("[train() for fold in range(1, 2)]", FORMS[form], train=train)
    assert matches == [True, False]
    assert ("resumes it by its order" in caplog.text) == ("fold" not in released)
