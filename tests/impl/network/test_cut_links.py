"""When two ranks reach the store and not each other, the job goes on with one of them."""

import pytest

from tests.impl.launcher.cluster.hosts import Cluster
from tests.impl.launcher.cluster.job import steps
from tests.impl.network.job import TIMED_OUT, Job

pytestmark = [pytest.mark.processes, pytest.mark.long]


@pytest.mark.parametrize(("cluster", "how"), [("IPv4", "reject"), ("IPv6", "drop")], indirect=["cluster"])
def test_one_end_of_a_cut_link_is_dropped_and_returns_when_it_heals(cluster: Cluster, how) -> None:
    job, (h0, h1, h2) = Job.on(cluster), cluster.hosts
    cluster.cut(h1, h2, how=how)
    job.until(lambda: len({step.position for step in steps(h0) if step.size == 2}) >= 3, "two ranks go on")
    assert job.said(r"rank [12] is dropped: .*(reach|link|connect)"), cluster.logs()
    cluster.heal()
    job.trains_on(0, 1, 2)
    job.ends_as_one_process()
    assert not job.said(f"rank 0 is dropped|{TIMED_OUT}")
