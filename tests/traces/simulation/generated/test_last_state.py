"""However a generated loop ends, the last state is on disk."""

import pytest

from coxless_traces.simulation.generated.program import NEVER, STOP, Cluster, Injection, Loop
from tests.traces.simulation.generated.test_scripts import TWO_REPLICAS, all_survive, program

pytestmark = pytest.mark.slow

IN_A_STEP = Injection(STOP, 1, step=2, line=0, at="line", after=0, lasts=0.1)
BETWEEN_LOOPS = IN_A_STEP._replace(line=-2)
CLUSTERS = Cluster(3), Cluster(3, launcher=False), Cluster(3, handler=True), TWO_REPLICAS._replace(handler=True)
FOLDERS = (), ("checkpoints",)


def stops(*faults, clusters=CLUSTERS, folders=FOLDERS):
    loops = Loop(4, faults=faults), Loop(2)
    programs = (program(*loops, features=each, cluster=where, every=100) for where in clusters for each in folders)
    return [verdict.faults.total() for verdict in all_survive(*programs)]


@pytest.mark.parametrize(
    ("stop", "clusters"),
    [
        pytest.param(IN_A_STEP, CLUSTERS[1::2], id="in a step"),
        pytest.param(BETWEEN_LOOPS, CLUSTERS[::2], id="between two loops"),
        pytest.param(IN_A_STEP, CLUSTERS[::2], id="in a step, other clusters", marks=pytest.mark.long),
        pytest.param(BETWEEN_LOOPS, CLUSTERS[1::2], id="between two loops, other clusters", marks=pytest.mark.long),
    ],
)
def test_a_stop_saves_the_state(stop, clusters):
    assert stops(stop, clusters=clusters) == [1] * 4


def test_a_stop_saves_the_state_although_the_machine_of_the_writer_has_just_vanished():
    lost = Injection("lose machine", 0, step=2, line=0, at="line", after=0, lasts=NEVER)
    for fault, cluster, counts in (lost, Cluster(3), (2, 60)), (lost._replace(kind="die"), TWO_REPLICAS, (6, 16)):
        for after, folder in zip(counts, FOLDERS, strict=True):  # the stop comes while it waits for the writer
            stop = IN_A_STEP._replace(rank=2, at="store", after=after)
            # All runs must survive. The schedule decides in which step the writer is gone before the stop comes.
            runs = ((fault._replace(step=step), stop._replace(step=step)) for step in (1, 2, 3))
            assert any(stops(*faults, clusters=[cluster], folders=[folder]) == [2] for faults in runs), (
                cluster,
                folder,
            )


def test_the_checkpoint_of_a_break_is_written_although_its_writer_is_killed_in_a_slow_write():
    slow = Injection("slow disk", 0, step=1, line=0, at="line", after=0, lasts=90.0)
    loop = Loop(3, stop="position", then=("once",), faults=(slow, Injection("die", 0, 2, 0, "save", 0, NEVER)))
    clusters = Cluster(2, launcher=False), TWO_REPLICAS
    for verdict in all_survive(
        *(program(loop, features={"checkpoints"}, cluster=each, every=100) for each in clusters)
    ):
        assert verdict.moments["save"] == 1 and verdict.counts["states"]
