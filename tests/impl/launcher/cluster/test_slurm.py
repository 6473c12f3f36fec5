"""The batch script of docs/clusters.md, on a real SLURM with three nodes."""

import re

import pytest

from tests.impl.launcher.cluster import job
from tests.impl.launcher.cluster.hosts import Cluster
from tests.impl.launcher.cluster.slurm import start_slurm
from tests.project.docs.test_code_blocks import blocks

pytestmark = [pytest.mark.processes, pytest.mark.long]


def documented_script() -> str:
    """With the test's etcd, and one rank for each node, since there are no GPUs."""
    (script,) = (block.code for block in blocks() if block.reason.endswith("cluster/test_slurm.py"))
    for theirs, ours in (("e1,e2,e3", "store"), ("--nproc-per-node gpu", "--nproc-per-node 1")):
        assert script.count(theirs) == 1
        script = script.replace(theirs, ours)
    return script


def test_a_job_survives_a_requeue_and_a_lost_node_and_saves_when_it_is_cancelled(cluster: Cluster) -> None:
    start_slurm(cluster)
    cluster.etcd()
    job.install(cluster)
    (cluster.folder / "job.sh").write_text(documented_script())
    slurm, (h0, h1, h2) = cluster.store, cluster.hosts
    number = slurm.run("sbatch --parsable --nodes 3 --output job.log job.sh", COXLESS_HEARTBEAT_TIMEOUT=8).strip()
    job.train_on(cluster, cluster.hosts)
    assert [job.steps(host)[0].rank for host in cluster.hosts] == [0, 1, 2]

    # All processes end, and new ones go on where those stopped.
    first = job.steps(h0)[0].pid
    slurm.run(f"scontrol requeue {number}")
    cluster.until(lambda: job.steps(h0)[-1].pid != first, "the job runs again")
    job.train_on(cluster, cluster.hosts)
    assert job.never_went_back(h0, h1, h2)

    # SLURM would set the node down by itself, after its SlurmdTimeout.
    survivors = [job.steps(host)[-1].pid for host in (h0, h1)]
    cluster.link(h2, up=False)
    h2.close()
    slurm.run("scontrol update NodeName=h2 State=DOWN Reason=lost")
    cluster.until(lambda: slurm.run(f"squeue --noheader --jobs {number} --format %D").strip() == "2", "h2 is taken out")
    job.train_on(cluster, [h0, h1], count=40)
    assert [job.steps(host)[-1].pid for host in (h0, h1)] == survivors
    assert job.never_went_back(h0, h1, h2)

    slurm.run(f"scancel {number}")
    cluster.until(lambda: all(host.attempt("pgrep -f 'train[.]py'")[0] == 1 for host in (h0, h1)), "the ranks end")
    saved = max(int(re.findall("[0-9]+", path.name)[0]) for path in cluster.folder.rglob("position-*.pt"))
    assert saved >= job.steps(h0)[-1].position
