"""A job on a torchrun line loses the machine of its store. One part of it goes on, and never two."""

import json
import re
import signal

import pytest

from tests.impl.launcher.cluster.hosts import Cluster
from tests.impl.launcher.cluster.test_lost_hosts import Job

pytestmark = [pytest.mark.processes, pytest.mark.long]


def line(flags, endpoint="h0"):
    return (
        f"coxless run --savepoint-every 5 --events events.jsonl --heartbeat-timeout 5 --grace 60 --rdzv-backend c10d "
        f"--rdzv-endpoint {endpoint}:29400 {flags} train.py ddp"
    )


def says(cluster, launcher, pattern):
    return cluster.until(lambda: re.search(pattern, launcher.output), pattern)


def test_the_store_moves_twice_and_a_spare_a_newcomer_and_status_find_it(tmp_path):
    with Cluster(tmp_path, hosts=5) as cluster:
        h0, h1, h2, h3, h4 = cluster.hosts
        job = Job(cluster, "ddp", 3)
        launchers = {host: host.start(line("--nnodes 3")) for host in (h0, h1, h2)}
        job.stands_at(12, h0, h1, h2)
        launchers[h3] = h3.start(line("--nnodes 3"))
        says(cluster, launchers[h3], "is a spare")
        cluster.lose(h0)
        job.release(12)
        job.stands_at(22, h1, h2, h3)
        store, name = says(cluster, launchers[h3], r"store has moved to (\S+) on (h\d)").groups()
        assert json.loads(cluster.store.run("coxless status --json h3:29400"))["store"] == store
        second, survivor = (h1, h2) if name == "h1" else (h2, h1)
        cluster.lose(second)
        job.release(22)
        job.ends_as_without_faults(launchers[survivor], launchers[h3], h4.start(line("--nnodes 3", "h3")))


def test_the_vote_of_a_spare_lets_two_machines_without_a_folder_lose_the_first(cluster):
    h0, h1, h2 = cluster.hosts
    job = Job(cluster, "ddp", 2)
    command = (
        "coxless run --savepoint-every 5 --events events.jsonl --nnodes 2 --master-addr h0 --node-rank {} train.py ddp"
    )
    _, *others = (host.start(command.format(node)) for node, host in enumerate(cluster.hosts))
    job.stands_at(12, h0, h1)
    assert json.loads(cluster.store.run("coxless status --json h0:29500"))["spares"] == ["h2"]
    cluster.lose(h0)
    job.release(12, 22)
    job.ends_as_without_faults(*others)
    assert job.steps(h2) == list(range(10, 40)) and "without a quorum" not in others[0].output


def test_a_drained_host_of_two_hands_the_store_over_and_its_replacement_finds_the_job(cluster):
    h0, h1, _ = cluster.hosts
    job = Job(cluster, "ddp", 2)
    first, second = (host.start(line("--nnodes 2")) for host in (h0, h1))
    job.stands_at(12, h0, h1)
    first.signal(signal.SIGTERM)
    says(cluster, first, "is being stopped")
    job.release(12)
    assert first.wait() == 143
    cluster.lose(h0)
    says(cluster, second, "store has moved .* on h1")
    job.release(22)
    job.ends_as_without_faults(second, cluster.replace(h0).start(line("--nnodes 2")))
    assert job.steps(h1) == list(range(40))


def test_the_folder_decides_for_one_of_two_and_leads_a_newcomer_and_status_to_it(cluster):
    h0, h1, h2 = cluster.hosts
    job, flags = Job(cluster, "ddp", 2), "--nnodes 2 --checkpoint ckpt"
    _, second = (host.start(line(flags)) for host in (h0, h1))
    job.stands_at(12, h0, h1)
    cluster.lose(h0)
    job.release(12)
    newcomer = h2.start(line(flags))
    job.stands_at(22, h1, h2)
    store = says(cluster, second, r"store has moved to (\S+) on h1")[1]
    assert json.loads(cluster.store.run("coxless status --json ckpt"))["store"] == store
    job.release(22)
    job.ends_as_without_faults(second, newcomer)
    assert [each.name for each in (cluster.folder / "ckpt").glob(".*")] == [".owner"]


def test_a_host_that_is_cut_off_does_not_shrink_and_go_on_and_exits_when_the_others_have_finished(cluster):
    h0, h1, h2 = cluster.hosts
    job = Job(cluster, "ddp", 3)
    first, *others = (host.start(line("--nnodes 1:3 --rejoin-timeout 0 --checkpoint ckpt")) for host in (h0, h1, h2))
    job.stands_at(12, h0, h1, h2)
    cluster.link(h0, up=False)
    job.release(12)
    says(cluster, first, r"no quorum, and waits for up to \d+ s .* gone on without this machine")
    job.release(22)
    assert [each.wait() for each in (first, *others)] == [1, 0, 0], cluster.logs()
    assert job.steps(h0) == list(range(13)) and job.steps(h1)[-1] == 39
    assert "the job has ended without it" in first.output


def test_a_host_that_was_cut_off_takes_part_again_when_its_link_heals(cluster):
    h0, h1, h2 = cluster.hosts
    job = Job(cluster, "ddp", 3)
    first, *others = (host.start(line("--nnodes 3")) for host in (h0, h1, h2))
    job.stands_at(12, h0, h1, h2)
    cluster.link(h0, up=False)
    job.release(12, 22)
    says(cluster, first, r"2 of the job's 3 machines cannot be reached \(h\d, h\d\)")
    says(cluster, others[0], "store has moved")
    assert "no quorum" in h0.attempt("coxless status h0:29400")[1]
    cluster.link(h0, up=True)
    job.ends_as_without_faults(first, *others)
    assert not list(cluster.folder.glob("coxless-run-*"))


def test_half_a_job_without_a_folder_saves_and_waits_even_for_a_replacement_if_the_other_half_could_train(cluster):
    h0, h1, _ = cluster.hosts
    job, flags = Job(cluster, "ddp", 2), "--nnodes 1:2 --rejoin-timeout 0 --advance-timeout 60"
    _, second = (host.start(line(flags)) for host in (h0, h1))
    job.stands_at(12, h0, h1)
    cluster.lose(h0)
    job.release(12, 22)
    h0 = cluster.replace(h0)
    replacement = h0.start(line(flags))
    rescue = says(cluster, second, r"checkpoint of step 10: (\S+)/savepoint")[1]
    says(cluster, replacement, "have not chosen another one")
    assert second.code is None and "stop the job and resume it from the saved state" in second.output
    replacement.signal(signal.SIGTERM)
    assert (replacement.wait(), second.wait()) == (143, 1)
    assert job.steps(h0) == job.steps(h1) == list(range(13))
    job.ends_as_without_faults(*(host.start(line(f"{flags} --checkpoint {rescue}")) for host in (h0, h1)))


@pytest.mark.parametrize("lost", [(0, 1), (1, 2)], ids=["with the host", "without it"])
def test_one_machine_of_three_resumes_the_checkpoint_when_the_others_are_replaced(cluster, lost):
    job, flags = Job(cluster, "ddp", 3), "--nnodes 3 --checkpoint ckpt"
    launchers = [host.start(line(flags)) for host in cluster.hosts]
    job.stands_at(12, *cluster.hosts)
    cluster.until(lambda: list(cluster.folder.glob("ckpt/*/manifest.json")), "a checkpoint")
    for each in lost:
        cluster.lose(cluster.hosts[each])
    job.release(12, 22)
    says(cluster, launchers[3 - sum(lost)], "start their replacements")
    assert "start their replacements" in cluster.store.attempt("coxless status ckpt")[1]
    for each in lost:
        launchers[each] = cluster.replace(cluster.hosts[each]).start(line(flags))
    job.ends_as_without_faults(*launchers)


@pytest.mark.parametrize("on_etcd", [True, False], ids=["etcd and a folder", "no folder"])
def test_a_machine_that_wakes_after_the_end_exits_although_no_store_knows_of_the_job(cluster, on_etcd):
    h0, h1, h2 = cluster.hosts
    job, store = Job(cluster, "ddp", 2), on_etcd and cluster.etcd()
    command = line("--nnodes 1:2" + f" --store {store} --run-id job --checkpoint ckpt" * on_etcd)
    first, frozen = (host.start(command) for host in (h0, h1))
    job.stands_at(12, h0, h1)
    cluster.link(h1, up=False)
    frozen.signal(signal.SIGSTOP)
    job.release(12, 22)
    job.ends_as_without_faults(first, h2.start(command))
    delete = "from coxless.stores.connect import connect; s = connect('%s'); [*map(s.delete_key, s.list_keys())]"
    if on_etcd:
        cluster.store.run(f'python -c "{delete % store}"')
    cluster.link(h1, up=True)
    frozen.signal(signal.SIGCONT)
    assert frozen.wait() == 1 and ("has ended without it" if on_etcd else "have ended meanwhile") in frozen.output
    assert job.steps(h1) == list(range(13))
