"""A job admits only the launchers of its own experiment, and keeps its record when its first machine is replaced."""

import json
import re

import pytest
from click.testing import CliRunner

from coxless.cli import main
from coxless.launcher.identity import identity_of, line_of, refusal
from tests.impl.savepoints.jobs import unmodified
from tests.impl.savepoints.launcher.lifecycle.world import Job


def line(text):
    folder, script, *arguments = text.split()
    return line_of("/code", script, arguments, folder)


FOUNDERS = [line(f"ckpt train.py ddp --lr 0.1 {own} seed=1") for own in ("--node 0 --main", "--node 1")]


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("ckpt train.py ddp --lr 0.1 --node 7 seed=1", ""),
        ("ckpt train.py ddp seed=1 --main --lr=0.1", ""),
        ("ckpt train.py ddp --lr 0.2 seed=1", "the argument --lr"),
        ("ckpt train.py ddp --lr 0.1 -1 seed=1", "the argument --lr"),
        ("ckpt train.py ddp seed=1", "the argument --lr"),
        ("ckpt train.py ddp --lr 0.1 seed=1 --amp", "the argument --amp"),
        ("ckpt train.py ddp --lr 0.1 --node 1 seed=2", "the argument seed"),
        ("ckpt train.py fsdp --lr 0.1 seed=1", "argument 1"),
        ("other tune.py ddp --lr 0.1 seed=1", "the checkpoint folder, the script"),
    ],
)
def test_a_line_may_differ_only_where_the_first_machines_did(text, named):
    assert "".join(re.findall(r"machines in (.*?)\. Run", refusal(identity_of(FOUNDERS), line(text)))) == named


def test_one_machine_settles_no_argument_and_a_shrink_changes_nothing():
    alone = identity_of(FOUNDERS[:1])
    assert not refusal(alone, FOUNDERS[1]) and refusal(alone, line("ckpt tune.py"))
    assert identity_of(FOUNDERS[:1], identity_of(FOUNDERS, alone)) == identity_of(FOUNDERS)


def test_a_line_shows_no_value_and_is_short_for_any_arguments():
    many = " ".join(f"--option-{number} 1" for number in range(5000))
    found = line(f"s3://SECRET@bucket train.py SECRET== --token=SECRET -pSECRET key=SECRET {many}")
    assert "SECRET" not in str(found) and len(str(found)) < 8000
    assert line(f"ckpt train.py {many}") != line(f"ckpt train.py {many}0")


def test_a_foreign_launcher_gets_no_state_and_leaves_its_place_to_the_next():
    job = Job(2, every=2, line=FOUNDERS[0]).to_step(3)
    job[1].alive, own, job.config = False, job.config, job.config._replace(line=line("ckpt tune.py"))
    foreign, job.config = job.add(1), own
    assert "the script" in job.run(2)[2].result.reason and not any(each.parts for each in foreign.state.copies)
    job.add(1)
    assert job.to_step(5)[0].starts == [(0, 2), (2, 2)]


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("quick_processes")
def test_a_real_job_refuses_a_foreign_spare_and_knows_its_faults_after_all_machines_are_replaced(machines):
    def faults():
        told = json.loads(CliRunner().invoke(main, ["status", machines.store, "--json"]).stdout)["savepoints"]
        return [each["rank"] for each in told["faults"] if each["seconds"]] if told else []

    start = machines.job("paced.py", "--nnodes 2 --savepoint-every 2 --heartbeat-timeout 4 --log-times")
    launchers = [start(node, arguments=["--node", str(node)]) for node in range(2)]
    launchers[0].commits()
    foreign = start(2, arguments=["--node", "2", "--rate", "0.5"])
    assert foreign.wait() == 2 and "differs from the job's machines in the argument --rate." in foreign.output
    launchers[0].kill()
    launchers[1].until("is lost")
    assert start(0, arguments=["--node", "0", "--rate", "0.5"]).wait() == 2  # it takes no free place either
    for node in range(2):
        launchers[node].kill()
        launchers[node] = new = start(node, arguments=["--node", "9"])
        new.commits()
        new.until(lambda: faults() == [0, 1][: node + 1])  # noqa: B023
        for _ in range(3):  # meanwhile the new launcher reads that record
            new.commits()
    assert machines.finish(*launchers) == unmodified("paced.py", 2)
    assert all(re.match(r"\d{4}-\d\d-\d\dT[\d:.+-]+ \[(coxless|rank 1)\] ", each) for each in new.output.splitlines())
