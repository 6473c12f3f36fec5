"""Each fault fits the source, and the runner tells a kill from a survival."""

import ast
import textwrap
from functools import cache
from pathlib import Path

import pytest

from tests.project.faults.__main__ import MutantStatus, Result, table, tried, written
from tests.project.faults.catalogue import FAULTS
from tests.project.faults.fault import LIBRARY, Fault
from tests.project.faults.running import NOT_RUN, run

SOURCE = """
def first(a):
    return a + 1  # more

class Second:
    def third(self, a):
        if a:
            self.put(a)
            self.put(a + 1)
        return (a +
                2)
"""


def fault(place: str, old: str, new: str) -> Fault:
    return Fault(f"some.module:{place}", old, new, "something is wrong", ())


def test_a_fault_takes_the_place_of_the_same_code_however_it_is_laid_out() -> None:
    assert "return a - 1  # more" in fault("first", "a + 1", "a - 1").applied(SOURCE)
    assert "return (0)" in fault("Second.third", "a + 2", "0").applied(SOURCE)
    twice = fault("Second.third", "self.put(a)\nself.put(a + 1)", "self.put(a + 1)\nself.put(a)").applied(SOURCE)
    assert "            self.put(a + 1)\n            self.put(a)\n" in twice
    assert "        if a:\n            pass\n" in fault("Second.third", "self.put(a)\nself.put(a + 1)", "pass").applied(
        SOURCE
    )


@pytest.mark.parametrize(("place", "old"), [("first", "a + 2"), ("Second", "a"), ("Fourth", "a")])
def test_a_place_that_is_not_there_once_is_an_error(place: str, old: str) -> None:
    with pytest.raises(LookupError, match="the library has changed, so change the fault too"):
        fault(place, old, "0").applied(SOURCE)


@cache
def source_of(path: Path) -> str:
    return (LIBRARY / path).read_text()


def syntax(code: str) -> str:
    return ast.dump(ast.parse(textwrap.dedent(code).strip()))


@pytest.mark.slow
@pytest.mark.parametrize("each", FAULTS, ids=lambda each: each.name)
def test_each_fault_can_be_put_into_the_library(each: Fault) -> None:
    assert syntax(each.new) != syntax(each.old)
    ast.parse(each.applied(source_of(each.path)))  # what is around the new code is still Python
    assert each.killed_by


def test_no_fault_is_there_twice() -> None:
    assert len({(each.place, each.old, each.new) for each in FAULTS}) == len(FAULTS)


@pytest.mark.long
@pytest.mark.processes
def test_a_fault_that_its_tests_notice_is_killed():
    result = tried(next(each for each in FAULTS if each.module == "runtime.failure_detector"))
    assert result.verdict is MutantStatus.KILLED, result.output


HARMLESS = (
    "runtime.failure_detector:FailureDetector.silence",
    "0.0 if seen is None else seen.silent",
    "seen.silent if seen is not None else 0.0",
)


@pytest.mark.slow
def test_a_fault_that_nobody_notices_survives() -> None:
    """Its tests run and pass. So a killed fault was noticed, and its tests did not just fail to run."""
    result = tried(Fault(*HARMLESS, "nothing", ("impl/protocol/test_values.py",)))
    assert "[100%]" in result.output
    assert "| `coxless.runtime` | 1 | 0 | 1 |" in list(table([result]))


@pytest.mark.long
def test_slow_tests_are_not_taken_for_a_hang() -> None:
    result = tried(Fault(*HARMLESS, "nothing", ("impl/protocol/test_values.py",)), patience=0.01)
    assert result.verdict is MutantStatus.SURVIVED, result.output


def test_the_report_has_a_row_for_each_package_and_names_each_survivor() -> None:
    places = ("errors", "stores.etcd.store:Store", "training.state.delta.base", "training.state.copies")
    verdicts = (MutantStatus.KILLED, MutantStatus.KILLED, MutantStatus.KILLED, MutantStatus.SURVIVED)
    results = [Result(Fault(at, "", "", "it is wrong", ()), it, 0, "") for at, it in zip(places, verdicts, strict=True)]
    assert list(written(results, "python -m tests.project.faults", 1))[4:] == [
        "| `coxless` | 1 | 1 | 0 |",
        "| `coxless.stores` | 1 | 1 | 0 |",
        "| `coxless.training.state` | 2 | 1 | 1 |",
        "| all | 4 | 3 | 1 |",
        *("", "These survived:", "", "- `training.state.copies`: it is wrong"),
    ]


@pytest.mark.slow
def test_tests_that_do_not_begin_have_noticed_nothing(tmp_path: Path) -> None:
    with pytest.raises(RuntimeError, match="the tests did not run"):
        tried(Fault(*HARMLESS, "nothing", ("impl/no_such_file.py",)))
    code, _ = run(["impl/protocol/test_values.py"], str(tmp_path), 60)  # there is no library
    assert code == NOT_RUN
