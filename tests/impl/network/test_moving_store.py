"""Any machine of a job on the protocol may be lost, also the one with the store. Two groups never both commit."""

import os
import re
import shutil
import signal
import time
from pathlib import Path

import pytest

from tests.impl.launcher.cluster.hosts import Cluster, Host
from tests.impl.launcher.cluster.job import steps, train_on
from tests.impl.network import loop
from tests.impl.network.job import TIMED_OUT, Job

pytestmark = pytest.mark.processes
long = pytest.mark.long

MOVED, NO_QUORUM = r"store has moved to \S+ on h(\d)", "the job has no quorum"
BARE = """
import os, socket, time
import coxless

with coxless.join_from_env() as crew, open(socket.gethostname() + ".steps", "a", buffering=1) as steps:
    for iteration in crew.iterations():
        print(iteration.number, len(iteration.participants), crew.rank, os.getpid(), file=steps)
        time.sleep(0.05)
"""


LATE = """
import os, time
import coxless
import loop

if os.environ["IS_LATE"] == "1":
    with coxless.join_from_env():
        print("joined")
        time.sleep(1000)
loop.main()
"""


def line(nodes: str = "1:3", flags: str = "--heartbeat-timeout 3", script: str = "loop.py", at: str = "h0") -> str:
    return f"coxless run --nnodes {nodes} --rdzv-backend c10d --rdzv-endpoint {at}:29400 {flags} {script}"


def host_of_the_store(job: Job) -> int:
    return int(re.findall(MOVED, job.said(MOVED)[-1])[0])


def kept_their_processes(cluster: Cluster, *hosts: int) -> bool:
    return all(len({step.pid for step in steps(cluster.hosts[each])}) == 1 for each in hosts)


def signal_all(host: Host, number: int) -> None:
    """Send a signal to each process of a host."""
    own = os.readlink(f"/proc/{host.pid}/ns/pid")
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            if int(entry.name) != host.pid and os.readlink(entry / "ns/pid") == own:
                os.kill(int(entry.name), number)
        except OSError:
            continue
    for process in host._processes * (number == signal.SIGCONT):
        process.signal(number)


def has_trained_alone(host: Host) -> bool:
    return any(step.size == 1 for step in steps(host))


def test_a_cut_off_store_commits_nothing_beside_the_others_and_its_rank_takes_their_state(cluster: Cluster) -> None:
    job, (old, *others) = Job(cluster, line(), CHECKPOINT="checkpoints"), cluster.hosts
    cluster.cut(old, *others)
    at_the_cut = job.position(1)
    job.trains_on(1, 2, count=8)
    job.until(lambda: NO_QUORUM in job.processes[0].output, "the old machine says why it waits")
    assert job.position(0) <= at_the_cut + 1
    cluster.heal()
    job.trains_on(0, 1, 2)
    job.ends_as_one_process()
    assert kept_their_processes(cluster, 0, 1, 2) and not has_trained_alone(old)


@long
@pytest.mark.parametrize("how", ["killed", "vanished"])
def test_with_default_settings_the_others_go_on_without_the_stores_machine_and_end_without_it(cluster, how) -> None:
    job = Job(cluster, line("2:3", ""))
    cluster.hosts[0].close() if how == "killed" else cluster.lose(cluster.hosts[0])
    job.trains_on(1, 2)
    job.ends_as_one_process(1, 2)
    assert kept_their_processes(cluster, 1, 2) and not job.said(TIMED_OUT)
    assert not job.said("waiting for the launchers on h0|the store stays for the launchers on h0"), cluster.logs()


@long
@pytest.mark.parametrize("cut", ["from it", "to it", "reject"])
def test_a_cut_in_one_direction_does_not_split_the_job(cluster: Cluster, cut: str) -> None:
    job, (old, *others) = Job(cluster, line()), cluster.hosts
    if cut == "to it":
        for other in others:
            cluster.cut(other, old, one_way=True)
    else:
        cluster.cut(old, *others, one_way=cut == "from it", how="reject" if cut == "reject" else "drop")
    job.trains_on(1, 2, count=50)
    cluster.heal()
    job.trains_on(0, 1, 2)
    job.ends_as_one_process()
    assert kept_their_processes(cluster, 0, 1, 2) and not has_trained_alone(old)


@long
def test_a_frozen_machine_that_wakes_late_rejoins(cluster: Cluster) -> None:
    job = Job(cluster, line())
    signal_all(cluster.hosts[0], signal.SIGSTOP)
    job.trains_on(1, 2, count=50)
    signal_all(cluster.hosts[0], signal.SIGCONT)
    job.trains_on(0, 1, 2)
    job.ends_as_one_process()
    assert kept_their_processes(cluster, 0, 1, 2) and not has_trained_alone(cluster.hosts[0])


@long
def test_a_frozen_machine_that_wakes_after_the_end_trains_no_further_and_writes_no_checkpoint(cluster) -> None:
    job = Job(cluster, line(), CHECKPOINT="checkpoints")
    signal_all(cluster.hosts[0], signal.SIGSTOP)
    job.trains_on(1, 2, count=20)
    job.ends_as_one_process(1, 2)
    written = {each: each.stat().st_mtime_ns for each in (cluster.folder / "checkpoints").glob("*.pt")}
    signal_all(cluster.hosts[0], signal.SIGCONT)
    assert job.processes[0].wait() == 1, cluster.logs()
    assert {each: each.stat().st_mtime_ns for each in (cluster.folder / "checkpoints").glob("*.pt")} == written != {}
    assert not has_trained_alone(cluster.hosts[0])


@long
def test_a_drained_machine_hands_the_store_over_and_so_does_the_next(cluster: Cluster) -> None:
    job = Job(cluster, line(flags="--heartbeat-timeout 1000"))  # no timeout can move it
    job.processes[0].signal(signal.SIGTERM)
    assert job.processes[0].wait() == 143
    job.trains_on(1, 2)
    second = host_of_the_store(job)
    job.processes[second].signal(signal.SIGTERM)
    assert job.processes[second].wait() == 143
    job.trains_on(3 - second)
    job.ends_as_one_process(3 - second)
    assert kept_their_processes(cluster, 3 - second)


@long
def test_the_next_stores_machine_may_be_lost_during_the_move(tmp_path: Path) -> None:
    with Cluster(tmp_path, hosts=5) as cluster:
        job = Job(cluster, line("2:5", "--heartbeat-timeout 4"))
        cluster.lose(cluster.hosts[0])
        cluster.until(lambda: job.said(MOVED), "the store moves")
        cluster.lose(cluster.hosts[second := host_of_the_store(job)])
        job.trains_on(*(rest := {1, 2, 3, 4} - {second}))
        job.ends_as_one_process(*rest)
        assert kept_their_processes(cluster, *rest)


@long
def test_a_restarted_rank_a_replacement_and_status_find_the_moved_store(cluster: Cluster) -> None:
    job = Job(cluster, line("2:3"))
    cluster.lose(cluster.hosts[0])
    job.trains_on(1, 2)
    assert re.search(r"iteration \d+", cluster.store.run("coxless status h2:29400"))
    cluster.hosts[2].run(f"kill -9 {steps(cluster.hosts[2])[-1].pid}")
    job.until(lambda: len({step.pid for step in steps(cluster.hosts[2])}) == 2, "the rank is back", (1, 2))
    cluster.replace(cluster.hosts[0])
    job.start(0)
    job.trains_on(0, 1, 2)
    job.ends_as_one_process()


@long
def test_two_machines_and_a_spare_survive_the_loss_of_the_first(tmp_path: Path) -> None:
    with Cluster(tmp_path, hosts=2) as cluster:
        job = Job(cluster, line("2"))
        cluster.hosts.append(cluster.store)
        spare = job.start(2)
        job.until(lambda: "is a spare" in spare.output, "the spare waits")
        job.trains_on(0, 1, count=20)
        cluster.lose(cluster.hosts[0])
        job.trains_on(1, 2)
        job.ends_as_one_process(1, 2)
        assert kept_their_processes(cluster, 1)


@long
@pytest.mark.parametrize("lost", [0, 1], ids=["the store's machine", "another one"])
def test_a_spare_steps_in_before_the_first_step(cluster: Cluster, lost: int) -> None:
    shutil.copy(loop.__file__, cluster.folder)
    (cluster.folder / "late.py").write_text(LATE)
    command, launchers = line("2", script="late.py"), []
    for host, sign in zip(cluster.hosts, ("joined", "joined", "is a spare"), strict=True):
        launchers.append(host.start(command, IS_LATE=int(host is cluster.hosts[lost])))
        cluster.until(lambda sign=sign: sign in launchers[-1].output, sign)
    time.sleep(3)  # for the spare's vote
    cluster.lose(cluster.hosts[lost])
    train_on(cluster, [cluster.hosts[1 - lost], cluster.hosts[2]])
    assert steps(cluster.hosts[2])[0].position == 0


@long
def test_a_job_that_is_stopped_on_all_machines_writes_its_last_checkpoint(cluster: Cluster) -> None:
    job = Job(cluster, line(), CHECKPOINT="saved")
    for each in job.processes.values():
        each.signal(signal.SIGTERM)
    assert [each.wait() for each in job.processes.values()] == [143] * 3
    newest = max(int(each.stem.partition("-")[2]) for each in (cluster.folder / "saved").glob("position-*.pt"))
    assert newest >= max(map(job.position, job.processes)) and not job.said("quorum"), cluster.logs()


@long
def test_without_a_quorum_the_ranks_wait_and_go_on_when_the_network_heals(cluster: Cluster) -> None:
    job, (first, second, third) = Job(cluster, line()), cluster.hosts
    cluster.cut(first, second, third)
    cluster.cut(second, third)
    job.until(lambda: all(NO_QUORUM in each.output for each in job.processes.values()), "each says why it waits")
    time.sleep(3)  # each has had the time to drop the others
    assert not any(map(has_trained_alone, cluster.hosts))
    cluster.heal()  # with the quorum back, the store's rank may go on before the others have reconnected
    job.trains_on(0, 1, 2)
    job.ends_as_one_process()
    assert kept_their_processes(cluster, 0, 1, 2)


@long
@pytest.mark.parametrize("survivor", [0, 2])
def test_a_machine_that_stays_without_a_quorum_saves_its_state_beside_the_checkpoint_folder(cluster, survivor) -> None:
    job = Job(cluster, line(flags="--heartbeat-timeout 3 --advance-timeout 15 --max-restarts 0"), CHECKPOINT="saved")
    for each in {0, 1, 2} - {survivor}:
        cluster.lose(cluster.hosts[each])
    job.until(lambda: job.said(NO_QUORUM), "it says why it waits", [survivor])
    before = sorted((cluster.folder / "saved").glob("*.pt"))
    assert job.processes[survivor].wait() == 1
    assert sorted((cluster.folder / "saved").glob("*.pt")) == before
    assert list(cluster.folder.glob(f"coxless-run-*/rescue/*/position-{job.position(survivor):09d}.pt")), cluster.logs()


@long
@pytest.mark.parametrize("kind", ["a bare crew", "a crew of hosts"])
def test_other_crews_move_too(cluster: Cluster, kind: str) -> None:
    (cluster.folder / "bare.py").write_text(BARE)
    is_bare = kind == "a bare crew"
    job = Job(cluster, line(script="bare.py" if is_bare else "--sharded loop.py"))
    cluster.cut(cluster.hosts[0], *cluster.hosts[1:])
    job.trains_on(1, 2, count=50)
    cluster.heal()
    job.trains_on(0, 1, 2)
    assert kept_their_processes(cluster, 1, 2) and not has_trained_alone(cluster.hosts[0])
    if not is_bare:
        job.ends_as_one_process()


@long
@pytest.mark.parametrize(
    "store", ["--rdzv-backend c10d --rdzv-endpoint h0:29400", "--node-rank {} --store store:29400"]
)
def test_a_job_that_has_lost_another_machine_does_not_wait_for_it_at_its_end(cluster: Cluster, store: str) -> None:
    cluster.serve()
    forever = "--rejoin-timeout 1000 --heartbeat-timeout 4"
    job = Job(cluster, f"coxless run --nnodes 3 --min-ranks 2 {store} {forever} loop.py")
    cluster.lose(cluster.hosts[2])
    job.trains_on(0, 1)
    time.sleep(4)
    job.ends_as_one_process(0, 1)
    assert not job.said("for the launchers on .*h2"), cluster.logs()
