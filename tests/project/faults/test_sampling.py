"""The random sample is repeatable, and its runner tells a kill from a survival."""

from contextlib import closing

import pytest

pytest.importorskip("cosmic_ray", reason="cosmic-ray is not installed")

from tests.project.faults.sampling.__main__ import export
from tests.project.faults.sampling.areas import AREAS
from tests.project.faults.sampling.population import Mutant, mutants_of, shuffled
from tests.project.faults.sampling.probes import Probes
from tests.project.faults.sampling.report import Result, summary
from tests.project.faults.sampling.trials import Trials
from tests.project.tiers.campaigns import ROOT

SOURCE = """
Number = int | float
LIMIT = 7
def clipped(value: int | None, *, strict):
    return LIMIT if strict else -value
"""


def test_each_pattern_of_an_area_matches_a_file():
    patterns = {f"impl/coxless/{each}" for area in AREAS.values() for each in area.files}
    patterns |= {f"tests/{each}" for area in AREAS.values() for each in (*area.suites, area.judge)}
    assert [each for each in patterns if not any(ROOT.glob(each))] == []


def test_a_seed_orders_all_valid_mutants_outside_of_types():
    every = list(mutants_of("a.py", SOURCE))
    first, again, other = (list(shuffled(every, {"a.py": SOURCE}, seed)) for seed in (1, 1, 2))
    assert first == again != other and sorted(first) == sorted(other)
    assert {each.line for each in first} == {3, 4, 5} and sum(each.line == 4 for each in first) == 1  # `*` to `/`
    assert len({SOURCE, *(each.applied(SOURCE) for each in first)}) == len(first) + 1


def test_probes_keep_the_result_and_show_which_mutants_a_call_reaches(tmp_path):
    probes, hits, module = Probes({"a.py": SOURCE}), tmp_path / "hits", {}
    hits.write_bytes(bytes(len(probes.nodes)))
    exec(probes.instrumented("a.py", hits), module)
    constant, minus = Mutant("a.py", 3, 8, "", 0), Mutant("a.py", 5, 32, "", 0)
    for strict, result, reached in ((True, 7, [constant]), (False, -3, [constant, minus])):
        assert module["clipped"](3, strict=strict) == result
        assert [it for it in (constant, minus) if any(hits.read_bytes()[n] for n in probes.before(it))] == reached


@pytest.mark.long
def test_only_survivors_count_as_equivalent():
    mutant = Mutant("launcher/failover/terms.py", 1, 1, "AddNot", 0)
    verdicts = [(True, False, "a wrong label")] * 3 + [(False, True, ""), (False, True, "a reason")]
    score, *tables = summary([Result(mutant, *each) for each in verdicts])
    assert "3 of the 4 that change behaviour: 75.0 %" in score and "gives 60.0 %" in score and "for 1 of the 1" in score
    assert "| `launcher/failover` | 5 | 3 | 1 | 1 |" in tables
    assert tables[-3:] == ["These survived:", "", f"- `{mutant.name}`"]


@pytest.mark.long
def test_a_failure_and_a_hang_kill_and_the_tests_cannot_write_outside_their_copy(tmp_path):
    export("HEAD", copy := tmp_path / "copy")
    path, source = "savepoints/launcher/drivers/sample.py", "def f(n):\n while n > 0: n = n - 1\n return n"
    (copy / "impl/coxless" / path).write_text(source)
    (copy / "tests/test_sample.py").write_text(
        "import os\nfrom coxless.savepoints.launcher.drivers.sample import f\n"
        "def test_it(): assert f(2) == 0 and os.getppid() == 1 and not os.access('/', os.W_OK)"
    )
    mutants = {each.operator.partition("_")[2]: each for each in mutants_of(path, source)}
    with closing(Trials(copy, [path])) as trials:
        trials.record_coverage(["test_sample.py"])
        wrong, endless, unnoticed = (
            trials.killer(mutants[name], trials.reaching(mutants[name])) for name in ("Gt_GtE", "Sub_Mul", "Gt_NotEq")
        )
    assert "AssertionError" in wrong[1] and endless[1] == "it did not end" and unnoticed is None
