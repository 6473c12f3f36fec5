"""The library in the simulated world: seeds that must stay quiet, the same bytes again, and a bug that is found."""

import hashlib
import os
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from coxless.cli import main
from coxless.protocol.closing import committed_by
from coxless.runtime.crew import Crew
from coxless.training.group.bucket import Bucket
from coxless.training.group.pending_work import Background
from coxless.training.state.buffers import Snapshot
from coxless_model.testing.shrink import smallest
from coxless_traces.simulation.coverage import Line, Point
from coxless_traces.simulation.faults import KINDS, Fault, plan, read, write
from coxless_traces.simulation.run import Outcome
from coxless_traces.simulation.sweep import Guide, Task
from coxless_traces.simulation.world import Setup
from tests.traces.simulation.apart import apart
from tests.traces.simulation.mutants import MUTANTS, Mutant, found_by

pytestmark = pytest.mark.slow

QUICK = 14
"""A seed whose steps and timeouts are short."""
EVERYTHING = Setup(4, "etcd", "training", hosts=2)
SEEDS = {
    Setup(): (range(1, 3), 300.0),
    Setup(3, "etcd"): (range(1, 5), 60.0),
    Setup(4, loop="training"): (range(1, 5), 60.0),
    Setup(3, loop="job"): (range(1, 5), 30.0),
    Setup(4, hosts=2): (range(1, 3), 100.0),
}


def outcomes(tasks: list[Task]) -> list[Outcome]:
    return [task.run() for task in tasks]


@pytest.mark.long
@pytest.mark.parametrize("setup", SEEDS, ids=str)
def test_nothing_goes_wrong(setup: Setup) -> None:
    seeds, seconds = SEEDS[setup]
    ran = apart(outcomes, [Task(seed, setup, seconds) for seed in seeds])
    assert {each.seed: each.wrong for each in ran if each.wrong} == {}
    assert all(each.committed for each in ran) and len({kind for each in ran for kind in each.faults}) > 5


@pytest.mark.long
def test_an_attempt_to_connect_that_has_vanished_does_not_hold_up_the_housekeeper() -> None:
    """Else a rank sends no heartbeats and deletes nothing for half a minute."""
    assert apart(Task(111, Setup(3), 60.0).run).wrong == []


def test_a_host_that_loses_a_rank_joins_anew() -> None:
    outcome = apart(Task(QUICK, Setup(4, hosts=2), 10.0, (Fault(2.0, "kill", 3, 0.5),)).run)
    assert outcome.wrong == [] and outcome.faults == {"kill": 1}


@pytest.mark.long
def test_a_run_that_the_model_rejects_becomes_a_trace(tmp_path: Path) -> None:
    assert "S8" in apart(with_a_wrong_commit, tmp_path)
    assert CliRunner().invoke(main, ["validate", str(tmp_path)]).exit_code == 1
    assert CliRunner().invoke(main, ["replay", str(tmp_path / "prefix.itf.json")]).exit_code == 0


def with_a_wrong_commit(folder: Path) -> str:
    task = Task(QUICK, Setup(2), 3.0, (Fault(1.0, "fail", 1, 2.0),))
    with Mutant(committed_by, "all", "any", lambda seed: task).applied():
        return " ".join(task.run(folder).wrong)


def recorded(folder: Path) -> dict[str, str]:
    """A digest of each file of a recording."""
    faults = tuple(Fault(2.0 + 3 * n, kind, n % 4, 0.5, n) for n, kind in enumerate(("kill", "lose leader", "cut")))
    outcome = Task(QUICK, EVERYTHING, 20.0, faults).run(folder)
    assert (outcome.wrong, len(outcome.faults)) == ([], 3)
    return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in sorted(folder.glob("*.jsonl"))}


@pytest.mark.long
def test_the_same_seed_gives_the_same_bytes_with_another_hash_seed(tmp_path: Path) -> None:
    command = [sys.executable, "-c", f"from {__name__} import *; print(recorded(Path({str(tmp_path / 'again')!r})))"]
    again = subprocess.check_output(command, env={**os.environ, "PYTHONHASHSEED": "4242"}, text=True)
    assert again.strip() == str(apart(recorded, tmp_path / "first")) != "{}"


@pytest.mark.long
def test_a_supervisor_reads_in_the_same_order_with_any_hash_seed() -> None:
    """In this run it looks for a living member while one is dead, and stops at the first that it finds."""
    code = f"from {__name__} import *; print(Task(2000, Setup(3), 60.0).run().turns)"
    turns = {
        subprocess.check_output([sys.executable, "-c", code], env={**os.environ, "PYTHONHASHSEED": n}) for n in "12"
    }
    assert len(turns) == 1


@pytest.mark.long
def test_a_rank_that_was_left_behind_does_not_count_as_the_last_holder() -> None:
    """It learns that only at its next iteration. Until then the other two must not both be killed."""
    faults = (Fault(12.0, "partition", 2, 31.0), Fault(48.2, "kill supervisor", 0, 0.2))
    outcome = apart(Task(2000, Setup(3), 80.0, faults).run)
    assert outcome.wrong == []


def found_at_some_message(name: str, task: Task) -> bool:
    """The last fault strikes at one message after the other, so that this does not rest on the luck of a seed."""
    *others, last = task.schedule
    return any(found_by(MUTANTS[name], replace(task, faults=(*others, last._replace(message=n)))) for n in range(1, 40))


@pytest.mark.long
def test_a_key_that_is_read_while_it_is_deleted_is_found() -> None:
    task = Task(QUICK, Setup(2), 3.0, (Fault(1.3, "cut", 0, 0.1, 2), Fault(1.3, "freeze", 0, 9.0)))
    assert apart(found_at_some_message, "a key is read while it is deleted", task)


@pytest.mark.long
def test_a_reply_that_is_lost_together_with_the_store_is_found() -> None:
    task = Task(QUICK, Setup(2), 2.0, (Fault(1.3, "lose store", 0, 0.1),), validated=True)
    assert apart(found_at_some_message, "a reply is lost together with the store", task)


def training(seed: int) -> Task:
    return Task(seed, Setup(3, loop="training"), 10.0, (Fault(1.0, "fail", 1, 1.0), Fault(3.0, "hang store", -1, 20.0)))


CHECKS = {
    "has a wrong model": Mutant(Snapshot.restore, "put_buffers(self._contents.model, self.values())", "pass", training),
    "a wrong model at position 1": Mutant(
        Bucket.copy_out, "self._views", "[2 * view for view in self._views]", training
    ),
    "still has coxless-background": Mutant(Background.end, "self._ending = True", "pass", training),
    "and may take 8 s": Mutant(Crew._advance, "began + seconds", "began + 10 * seconds", training),
}
"""What a check says -> a mistake that it has to notice."""


def complaints() -> dict[str, str]:
    said = {}
    for words, mutant in CHECKS.items():
        with mutant.applied():
            said[words] = " ".join(mutant.task(QUICK).run().wrong)
    assert training(QUICK).run().wrong == []
    return said


@pytest.mark.long
def test_each_check_can_fail() -> None:
    assert {words: said for words, said in apart(complaints).items() if words not in said} == {}


@pytest.mark.long
def test_lines_outside_the_protocol_are_covered_and_the_run_stays_the_same() -> None:
    plain, noted = apart(outcomes, [training(QUICK), replace(training(QUICK), lines=True)])
    assert (plain.log, plain.turns) == (noted.log, noted.turns)
    lines = {(each.module, each.situation) for each in noted.covered if isinstance(each, Line)}
    assert {("coxless.runtime.housekeeping", ("hang store",)), ("coxless.training.state.transfer", ())} <= lines


def test_only_a_run_that_has_covered_something_new_is_varied() -> None:
    guide = Guide()
    covered: dict[Point | Line, float] = {Point("sign", False, ("kill",)): 30.0}
    first, second, following = (Task(seed, Setup(), 60.0) for seed in (1, 2, 4))
    assert guide.instead_of(following) == following
    for task in (first, second):
        guide.learn(task, Outcome(task.seed, covered=covered))
    varied = guide.instead_of(following)
    added = set(varied.schedule) - set(first.schedule)
    assert varied.seed == 1 and added and all(29.5 <= fault.at <= 30.0 for fault in added)


def test_a_schedule_is_a_function_of_the_seed_and_can_be_kept_in_a_file(tmp_path: Path) -> None:
    schedule, whole_job = plan(7, Setup(), 3600.0), EVERYTHING._replace(loop="job")
    assert schedule == plan(7, Setup(), 3600.0) != plan(8, Setup(), 3600.0)
    setups = (whole_job, whole_job._replace(hosts=0), Setup(loop="savepoints"), Setup(loop="launchers"))
    setups += (Setup(store="moving"),)
    assert {fault.kind for seed in range(60) for setup in setups for fault in plan(seed, setup, 3600.0)} == set(KINDS)
    write(tmp_path / "faults.json", schedule)
    assert read(tmp_path / "faults.json", Setup()) == schedule


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("kill", "is not JSON"),
        ("{}", "holds no list"),
        ('[{"at": 1, "kind": "kill", "rank": 5, "lasts": 1}]', "fault 1 of .* rank .below 5"),
        ('[{"at": 1, "kind": "eat", "rank": 0, "lasts": 1}]', "kind .one of kill, die"),
        ('[{"at": 1, "kind": "kill", "rank": -1, "lasts": 1}]', "fault 1"),
        ('[{"at": 1, "kind": "lose leader", "rank": 0, "lasts": 1}]', "fault 1"),
        ('[{"when": 1}]', "fault 1"),
    ],
)
def test_a_schedule_that_cannot_be_done_is_refused(tmp_path: Path, text: str, complaint: str) -> None:
    (tmp_path / "faults.json").write_text(text)
    with pytest.raises(ValueError, match=complaint):
        read(tmp_path / "faults.json", Setup())


def test_the_smallest_part_that_fails_is_found() -> None:
    tried: list[tuple[int, ...]] = []

    def fails(part: tuple[int, ...]) -> bool:
        tried.append(part)
        return {3, 17} <= set(part)

    assert smallest(range(32), fails, lambda: False) == (3, 17)
    assert len(tried) < 100
    assert smallest((1, 2, 3), lambda part: True, lambda: True) != (1, 2, 3)


@pytest.mark.long
def test_a_schedule_is_done_and_the_model_admits_what_was_recorded(tmp_path: Path) -> None:
    """A rank is killed as soon as it waits for a frozen one: it was counted, and nobody recorded that."""
    write(tmp_path / "faults.json", [Fault(20.0, "freeze", 4, 6.0), Fault(20.06, "kill", 1, 1.0)])
    command = "from coxless_traces.cli.simulate_command import simulate; simulate()"
    options = ["--seeds", "1", "--minutes", "0.5", "--validate", "--faults", str(tmp_path / "faults.json")]
    done = subprocess.run(
        [sys.executable, "-c", command, *options], capture_output=True, text=True, timeout=280, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "1 of 1 seeds" in done.stdout and "2 faults of 2 kinds" in done.stdout


def test_the_command_lists_every_kind_of_fault() -> None:
    listed = CliRunner().invoke(main, ["simulate", "--list-faults"])
    assert listed.exit_code == 0, listed.output
    assert dict(re.split("  +", line) for line in listed.output.splitlines()) == KINDS
