"""The search passes on the library, finds its known faults when their fixes are taken out, and shrinks them."""

import ast
import runpy
from collections import Counter
from contextlib import contextmanager, redirect_stdout
from importlib import import_module
from pathlib import Path
from types import CodeType

import pytest
from click.testing import CliRunner
from hypothesis import Phase, settings

from coxless.cli import main
from coxless_traces.simulation.generated import search as searching
from coxless_traces.simulation.generated.search import Search
from coxless_traces.simulation.generated.simulated import Verdict
from tests.project.faults.catalogue.in_training_loops import FAULTS
from tests.project.faults.fault import LIBRARY, Fault
from tests.traces.simulation.apart import apart

SCRIPTS = 145
"""About as many as the command runs in one to two minutes, on an idle core."""
OF_THE_CATALOGUE = (
    "the loop body sums the buffers of the lowest rank",
    "a rank that joins takes a swapped-in EMA for the weights",
    "after `with step:` is exited, the survivors train the EMA",
    "a rank that comes back between two loops takes a swapped-in EMA for the weights",
    "a frozen BatchNorm trains on after a restart",
    "a step that fails in an evaluation is repeated in eval mode",
    "the ranks count by their rows, and not by their tokens",
    "an optimizer that rounds at random makes the replicas diverge",
    "without a launcher, an error of ours loses the model",
    "a rank that joins reads other numbers than the others",
    "a rank's features get no gradient from the other ranks' losses",
)
KNOWN = (
    *(each for each in FAULTS if each.wrong in OF_THE_CATALOGUE),
    Fault(
        "training.driver.attempt:Attempt.report",
        "self._host.report_names.reported.update(numbers)",
        "self._host.cadence = self._host.cadence.after(self.step.position)",
        "the survivors of a loop that only reports wait for a dead rank",
        (),
    ),
    Fault(
        "training.data.micro_batches:MicroBatches.__init__",
        "rows.stop - rows.start if weight is None else _weight_of(piece, weight)",
        "rows.stop - rows.start if weight is None or _weight_of(piece, weight) else 0",
        "micro-batches of tokens count by their rows",
        (),
    ),
    Fault(
        "training.update.reducer:Reducer._is_stale",
        "self._late or not self._all_hooked",
        "False",
        "a second backward pass is taken for a change of the gradients",
        (),
    ),
    Fault(
        "training.rules.variables:_refuse",
        "watch.found",
        "False",
        "a variable that lasts from step to step is not refused",
        (),
    ),
    Fault(
        "training.rules.passes:Passes._refuse",
        "self._broken = self._broken or reason",
        "pass",
        "a body with a wrong gradient is not refused",
        (),
    ),
    Fault(
        "training.driver.refusal:end_job",
        "is_writer and context.state.position",
        "False",
        "a refused job has not saved its state",
        (),
    ),
    Fault(
        "training.state.rollback:StepSnapshot.roll_back",
        "self.optimizers.roll_back()",
        "pass",
        "a repeated step changes the optimizer twice",
        (),
    ),
    Fault(
        "training.driver.attempt:Attempt.collective",
        "need is not None and not self.unwinds and self._can_suspend()",
        "need is not None and self._can_suspend()",
        "a sum in `with step:` waits for a dead rank",
        (),
    ),
)
REPORTS = next(each for each in KNOWN if "reads other numbers" in each.wrong)


@contextmanager
def planted(fault):
    """Puts the fault into the function that this process has imported."""
    function, name = import_module(f"coxless.{fault.module}"), fault.place.partition(":")[2]
    path = LIBRARY / fault.path
    code = compile(fault.applied(path.read_text()), str(path), "exec")
    for part in name.split("."):
        function = getattr(function, part)
        code = next(each for each in code.co_consts if isinstance(each, CodeType) and each.co_name == part)
    sound, function.__code__ = function.__code__, code
    try:
        yield
    finally:
        function.__code__ = sound


def command(*arguments):
    result = CliRunner().invoke(main, ["hypothesis", "training", *map(str, arguments)], catch_exceptions=False)
    return result.exit_code, result.output


def with_fault(fault, function, *arguments):
    with planted(fault):
        return function(*arguments)


def exit_code_of(script):
    with pytest.raises(SystemExit) as ending, redirect_stdout(None):
        runpy.run_path(str(script), run_name="__main__")
    return ending.value.code


def first_failure(seed):
    search = Search("tcp", seed, scripts=SCRIPTS, shrinks=False)
    return search.run(), search.total.counts["scripts"]


def statements_run():
    """Of the statements in the functions of `training/`: how many a search runs, and how many there are."""
    import coverage

    folder = Path(import_module("coxless.training").__file__).parent
    tracer = coverage.Coverage(None, config_file=False, concurrency=["greenlet", "thread"], include=f"{folder}/*")
    search = Search("tcp", seed=0, scripts=SCRIPTS, shrinks=False)
    with tracer.collect():
        assert search.run() is None, search.failure
    assert search.total.counts["scripts"] == SCRIPTS
    assert search.total.counts["calm"] <= SCRIPTS / 10 and search.total.counts["refusals"]
    run = total = 0
    for path in folder.rglob("*.py"):
        functions = (each for each in ast.walk(ast.parse(path.read_text())) if isinstance(each, ast.FunctionDef))
        inside = {line for each in functions for line in range(each.body[0].lineno, each.end_lineno + 1)}
        _, statements, _, missing, _ = tracer.analysis2(str(path))
        total += len(inside.intersection(statements))
        run += len(inside.intersection(statements).difference(missing))
    return run, total


@pytest.mark.slow
def test_a_short_search_injects_faults_and_finds_no_difference():
    code, output = apart(command, "--target", "tcp", "--seed", 1, "--max-examples", 20)
    assert code == 0, output
    assert "scripts:     20, with" in output and "kill" in output and "collective" in output
    assert output.endswith("No loop failed: every value was that of plain torch in one process.\n")


@pytest.mark.slow
def test_a_failure_shrinks_to_a_short_script_that_fails_only_with_the_fault(tmp_path):
    options = "--target", "tcp", "--seed", 1, "--max-examples", SCRIPTS, "--output", tmp_path / "new"
    code, output = apart(with_fault, REPORTS, command, *options)
    assert code == 1 and "This loop fails: " in output, output
    source = (script := tmp_path / "new/failing_loop_1.py").read_text()
    train = next(each for each in ast.parse(source).body if getattr(each, "name", "") == "train")
    assert train.end_lineno - train.lineno < 20 and source.count("job.fault(") == 1, source
    assert (apart(with_fault, REPORTS, exit_code_of, script), apart(exit_code_of, script)) == (1, 0)


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (["--target", "hash"], "give --target tcp or --target etcd"),
        (["--target", "tcp", "--ranks", 5], "--ranks does not apply"),
        (["--target", "tcp", "--address", "127.0.0.1:1"], "the store is simulated"),
        (["--target", "tcp", "--beyond"], "only faults that the guarantees cover"),
        (["--target", "tcp", "--output", "trace.json"], "give a folder"),
    ],
)
def test_an_option_that_does_not_apply_is_refused(arguments, told):
    code, output = command(*arguments)
    assert code == 2 and told in output


def test_a_search_that_has_run_no_loop_does_not_pass():
    code, output = command("--target", "tcp", "--seconds", 1e-9)
    assert code == 3 and "Nothing was checked" in output and "No loop failed" not in output


@pytest.mark.parametrize("faults", [0, 1])
def test_the_verdict_says_if_no_fault_has_struck(faults, monkeypatch):
    verdict = Verdict(counts=Counter(updates=1, restarts=2), faults=Counter(die=faults), moments=Counter(line=faults))
    monkeypatch.setattr(searching, "check_program", lambda _: verdict)
    code, output = command("--target", "tcp", "--max-examples", 1, "--verbose")
    assert code == 0 and "with 1 update and 0 state transfers" in output and "2 restarts" in output
    assert ("no fault has struck" in output, "1 at a line of the script" in output) == (not faults, bool(faults))


def test_a_saved_script_has_only_the_faults_that_it_needs_even_if_hypothesis_has_not_shrunk_it(monkeypatch):
    def kinds(program):
        return [fault.kind for loop in program.loops for fault in loop.faults]

    monkeypatch.setattr(searching, "check_program", lambda each: Verdict(["wrong"] * ("die" in kinds(each))))
    monkeypatch.setattr(searching, "_SETTINGS", settings(searching._SETTINGS, phases=[Phase.generate]))
    assert len(kinds(Search("tcp", seed=1, shrinks=False).run().program)) > 1
    assert kinds(Search("tcp", seed=1).run().program) == ["die"]


def test_each_known_fault_still_fits_the_library():
    assert len(KNOWN) == len(OF_THE_CATALOGUE) + 8
    for fault in KNOWN:
        source = (LIBRARY / fault.path).read_text()
        assert fault.applied(source) != source


@pytest.mark.long
@pytest.mark.parametrize("fault", KNOWN, ids=lambda fault: fault.wrong)
def test_the_default_search_finds_a_known_fault(fault, tmp_path):
    failure, scripts = apart(with_fault, fault, first_failure, 0)
    assert failure is not None
    (script := tmp_path / "script.py").write_text(failure.source)
    assert apart(exit_code_of, script) == 0, "it fails without the fault too"
    print(f"script {scripts}: {failure.wrong.splitlines()[-1]}")


@pytest.mark.long
def test_the_default_search_passes_has_faults_in_nine_of_ten_scripts_and_runs_four_fifths_of_the_training():
    run, total = apart(statements_run)
    print(f"{run} of {total} statements")
    assert run >= 0.8 * total
