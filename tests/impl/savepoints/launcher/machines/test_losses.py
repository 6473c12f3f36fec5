"""Machines are lost, told to stop, replaced and added. The reference is the script without coxless."""

import re
import signal

import pytest

from tests.impl.savepoints.jobs import real_jobs, unmodified

pytestmark = real_jobs
long = pytest.mark.long


def loss_in(results):
    return float(re.search(r"'loss': (.*?)}", results[0])[1])


def undisturbed_loss(layout):
    """Another number of ranks sums in another order."""
    return pytest.approx(loss_in(unmodified("paced.py", 3, LAYOUT=layout)), rel=1e-10)


@long
@pytest.mark.parametrize(("layout", "each", "lost"), [("hsdp", 2, 0), ("pipeline", 1, 1)])
def test_a_replacement_resumes_from_the_mirror_bit_for_bit(machines, layout, each, lost):
    flags = f"--nnodes 2 --nproc-per-node {each} --savepoint-every 2"
    start = machines.job("layouts.py", flags, LAYOUT=layout, FAULTS=f"lose:{lost * each}:7,kill:1:11")
    gone, survivor = start(lost), start(1 - lost)
    assert gone.wait() == -signal.SIGKILL
    assert machines.finish(survivor, start(lost)) == unmodified("layouts.py", 2 * each, LAYOUT=layout)
    first, after_loss, after_kill = survivor.told("job_starting", "position")
    assert (first, after_loss in (4, 6), after_kill in (8, 10)) == (0, True, True)
    assert survivor.told("rank_failed", "rank") == [lost * each, 1]
    assert "Traceback" not in survivor.output and "other arguments" not in survivor.output


@pytest.mark.long
def test_a_replacement_checks_its_resume_against_the_mirror_and_a_difference_ends_all_machines(machines):
    start = machines.job("folds.py", "--nnodes 2 --savepoint-every 3", FAULTS="linger:1:10,lose:1:11")
    gone, survivor = start(1), start(0)
    assert gone.wait() == -signal.SIGKILL
    replacement = start(1, REVERSED="1")
    assert (replacement.wait(), survivor.wait()) == (1, 1)
    reasons = replacement.told("resume_differs", "reason") + survivor.told("resume_differs", "reason")
    assert "batch 1 of 'loader' has other contents" in reasons[0]
    assert "is not exact" in survivor.output and survivor.rescued


@long
def test_a_drill_on_two_machines_ends_with_the_same_bits(machines):
    start = machines.job("folds.py", "--nnodes 2 --restarts 0 --drill")
    first, second = start(0), start(1)
    assert machines.finish(first, second) == unmodified("folds.py", 2)
    assert (first.told("drill", "result"), second.told("resume_checked", "result")) == (["exact"], ["exact"])


@long
def test_sigterm_to_a_machine_and_its_mirror_loses_no_step(machines):
    start = machines.job("paced.py", "--nnodes 3 --savepoints", LAYOUT="fsdp")
    *leaving, survivor = map(start, range(3))
    survivor.until("step 4 of")
    for each in leaving:
        each.process.terminate()
    assert [each.wait() for each in leaving] == [143, 143]
    assert machines.finish(survivor, start(0), start(1)) == unmodified("paced.py", 3, LAYOUT="fsdp")
    assert machines.steps() == list(range(1, 151))
    assert survivor.told("machine_left", "reason") == ["", ""]


@long
def test_a_job_shrinks_and_grows_with_the_same_updates(machines):
    # The vote on a regular savepoint can admit the new machine too, and the ranks do not wait for that one.
    flags = "--nnodes 1:3 --rejoin-timeout 0 --heartbeat-timeout 4 --savepoints --savepoint-every 1000"
    start = machines.job("paced.py", flags, LAYOUT="fsdp")
    first, *others = map(start, range(3))
    others[0].commits()
    first.kill()
    others[0].until(r"step \d+ of 2")
    new = start(0)
    new.until(r"step \d+ of 3")
    assert loss_in(machines.finish(new, *others)) == undisturbed_loss("fsdp")
    assert others[0].told("job_starting", "world_size") == [3, 2, 3]
    grown_at = others[0].told("job_starting", "position")[-1]
    assert grown_at == max(map(int, re.findall(r"step (\d+) of 2", others[0].output))), "growing repeats no step"


@pytest.mark.long
def test_a_machine_that_is_lost_before_the_first_interval_changes_no_batch(machines):
    flags = "--nnodes 1:2 --rejoin-timeout 0 --heartbeat-timeout 3 --savepoint-every 100"
    start = machines.job("paced.py", flags, BATCH="6", FAULTS="lose:1:5")
    survivor, lost = start(0), start(1)
    assert lost.wait() == -signal.SIGKILL
    expected = loss_in(unmodified("paced.py", 2, BATCH=6))
    assert loss_in(machines.finish(survivor)) == pytest.approx(expected, rel=1e-10)
    assert (survivor.told("job_starting", "position"), max(machines.steps())) == ([0, 1], 150)


@pytest.mark.long
def test_a_job_that_begins_with_fewer_keeps_its_updates_and_schedule_when_it_grows(machines):
    start = machines.job("paced.py", "--nnodes 1:2 --join-timeout 1", BATCH="12")
    first = start(0)
    first.until("step 2 of 1")
    late = start(1, arguments=["--rate", "0.5"])
    first.until("step .* of 2")
    expected = loss_in(unmodified("paced.py", 1, BATCH=12))
    assert loss_in(machines.finish(first, late)) == pytest.approx(expected, rel=1e-10)
    assert machines.steps() == list(range(1, 151))
    assert "The job begins with 1 of 2 ranks" in first.output
    for each in first, late:
        assert len(re.findall(r"other arguments on machine 1 \(.*\) than on machine 0", each.output)) == 1


@pytest.mark.long
def test_a_script_that_cannot_shrink_waits_and_says_why(machines):
    start = machines.job("paced.py", "--nnodes 1:2 --rejoin-timeout 0", LEAST="2")
    survivor, leaving = start(0), start(1)
    survivor.commits()
    leaving.process.terminate()
    survivor.until("so the job waits .* the script fails with a world size of 1.* the mesh needs more ranks")
    assert machines.finish(survivor, start(1)) == unmodified("paced.py", 2)
    assert machines.steps() == list(range(1, 151))


@long
def test_a_frozen_launcher_comes_back_with_its_memory(machines):
    start = machines.job("paced.py", "--nnodes 2 --heartbeat-timeout 3 --savepoint-every 1")
    frozen, other = start(0), start(1)
    other.commits()
    frozen.process.send_signal(signal.SIGSTOP)
    other.until("is lost")
    frozen.process.send_signal(signal.SIGCONT)
    assert machines.finish(frozen, other) == unmodified("paced.py", 2)
    assert other.told("job_starting", "position")[1] > 0


@pytest.mark.long
def test_without_a_machine_and_its_mirror_the_checkpoint_is_used(machines):
    flags = f"--nnodes 3 --savepoint-every 2 --checkpoint {machines.folder}/saved"
    start = machines.job("paced.py", flags, LAYOUT="fsdp")
    survivor, *lost = map(start, range(3))
    survivor.until(lambda: list(machines.folder.glob("saved/*/manifest.json")))
    for each in lost:
        each.kill()
    running = [survivor, start(1), start(2)]
    assert survivor.until(lambda: survivor.told("checkpoint_loaded", "position"))[0] >= 2
    survivor.commits()
    for each in running:
        each.process.terminate()
    assert [each.wait() for each in running] == [143] * 3
    stopped_at = int(re.findall(r"step (\d+) of 3", survivor.output)[-1])
    fewer = [start(node, "--nnodes 2") for node in range(2)]
    assert loss_in(machines.finish(*fewer)) == undisturbed_loss("fsdp")
    assert fewer[0].told("checkpoint_loaded", "position") == [stopped_at]
    assert (machines.folder / "saved/savepoint-000000150/model/.metadata").exists()


@long
def test_a_survivor_completes_the_checkpoint_of_a_machine_that_was_drained_while_the_store_was_lost(machines):
    machines.use_endpoint()
    flags = f"--nnodes 3 --savepoint-every 20 --checkpoint-interval 600 --checkpoint {machines.folder}/saved"
    start = machines.job("paced.py", flags, LAYOUT="fsdp")
    host, survivor, drained = map(start, range(3))
    for each in (survivor, drained):
        each.until(lambda each=each: 40 in each.told("savepoint_committed", "position"))
    survivor.process.send_signal(signal.SIGSTOP)  # or the store would move in time for a hand-over
    host.kill()
    drained.process.terminate()
    drained.wait()
    survivor.process.send_signal(signal.SIGCONT)
    assert machines.finish(survivor, start(0), start(2)) == unmodified("paced.py", 3, LAYOUT="fsdp")
    assert "the checkpoint of step 40 has the lost parts" in survivor.output
    assert survivor.told("job_starting", "position") == [0, 40]


@pytest.mark.long
def test_without_a_checkpoint_a_lost_savepoint_is_an_error(machines):
    start = machines.job("paced.py", "--nnodes 3 --savepoint-every 1")
    launchers = list(map(start, range(3)))
    launchers[0].until("step 4 of")
    for each in launchers:
        each.kill()
    for each in list(map(start, range(3))):
        assert each.wait() == 1
        assert re.search(
            r"the savepoint of step \d+ was lost with all machines, and there is no checkpoint", each.output
        )
    assert machines.steps().count(1) == 1


@long
def test_a_job_that_waits_in_vain_ends_with_its_whole_state_saved(machines):
    flags = "--nnodes 3 --rejoin-timeout 0 --heartbeat-timeout 3 --advance-timeout 4"
    start = machines.job("paced.py", flags, LAYOUT="fsdp")
    first, second, lost = map(start, range(3))
    first.commits()
    lost.kill()
    assert (first.wait(), second.wait()) == (1, 1)
    assert "only 2 of 3 ranks have a machine: the job needs all, unless it has --nnodes MIN:MAX" in second.output
    again = [start(None, f"--nnodes 1 --nproc-per-node 3 --checkpoint {first.rescued}")]
    assert machines.finish(*again) == unmodified("paced.py", 3, LAYOUT="fsdp")
    assert again[0].told("checkpoint_loaded", "position") == first.told("savepoint_committed", "position")[-1:]


@pytest.mark.long
def test_after_all_machines_die_in_an_upload_others_resume_from_the_bucket(machines, s3):
    start = machines.job("paced.py", f"--nnodes 3 --savepoint-every 2 --checkpoint {s3.url}", LAYOUT="ddp")
    lost = list(map(start, range(3)))
    lost[0].until(lambda: any(key.endswith("manifest.json") for key in s3.keys()))  # noqa: SIM118
    with s3.hold("^PUT .*rank1.slot") as met:
        lost[0].process.terminate()
        assert met.wait(120)
        for each in lost:
            each.kill()
    whole = max(map(int, re.findall(r"savepoint-(\d+)/manifest.json", " ".join(s3.keys()))))
    fewer = [start(node, "--nnodes 2 --heartbeat-timeout 3") for node in range(2)]
    assert loss_in(machines.finish(*fewer)) == undisturbed_loss("ddp")
    assert fewer[1].told("checkpoint_loaded", "position") == [whole]


@pytest.mark.long
def test_machines_with_uneven_inputs_come_to_common_savepoints(machines):
    start = machines.job("epochs.py", "--nnodes 2 --savepoint-every 1", UNEVEN="1", FAULTS="kill:0:9")
    launchers = start(0), start(1)
    assert machines.finish(*launchers) == unmodified("epochs.py", 2, UNEVEN=1)
    first, second = (each.told("savepoint_committed", "position") for each in launchers)
    assert first == second
    assert 0 < launchers[0].told("job_starting", "position")[1] < first[-1]
    assert not any("goes on without the savepoint" in each.output for each in launchers)
