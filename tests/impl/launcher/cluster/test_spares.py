"""Which launcher gets a node rank, and what the others do meanwhile."""

import contextlib
import signal

import pytest
from torch.distributed import HashStore

from coxless.launcher.placement import Placement, Rendezvous, nodes
from coxless.launcher.placement.nodes import ADMITS, FIXED, MET, STOPPING, Launcher, Left
from coxless.launcher.placement.spares import Sight, candidates, check_size, outcome, vacancies
from coxless.launcher.rendezvous import met
from coxless.runtime.run_identity import prefix_of
from coxless.stores.connection import Connection
from tests.impl.launcher.cluster.hosts import Cluster

FINISHED, FAILED, VACATED, WITHDREW = map(str, (Left("t", 0), Left("t", 1), Left("t", 143, True), Left("t", 2)))


def beat(number: int, *flags: str) -> str:
    return str(Launcher(4, 1, "token", number, "host", frozenset(flags)))


def sight(first: list[str | None], now: list[str | None], *silent: int) -> Sight:
    return Sight(dict(enumerate(first)), dict(enumerate(now)), silent)


def test_a_launcher_prefers_its_own_node_rank_then_a_free_one_then_a_silent_one() -> None:
    first, now = [beat(1), None, "left", beat(1)], [beat(1), None, "left", beat(2)]
    assert candidates(sight(first, now), None, fixed=False) == [1, 2]
    assert candidates(sight(first, now, 0), 2, fixed=False) == [2, 1, 0]
    assert candidates(sight(first, now), 3, fixed=False) == [1, 2]


def test_only_a_live_launcher_can_turn_another_away() -> None:
    me = Launcher.here(4, 8)
    check_size(me, sight([beat(1)], [beat(1)]))
    with pytest.raises(ValueError, match="on host runs 1 ranks on each of 4 machines, and this one 8 on each of 4"):
        check_size(me, sight([beat(1)], [beat(2)]))


def test_a_launcher_with_a_larger_nnodes_is_told_the_flags_that_add_its_ranks() -> None:
    with pytest.raises(ValueError, match="on DataParallel, give `--ranks 1 --first-rank 4 --store HOST:PORT`"):
        check_size(Launcher.here(5, 1), sight([beat(1)], [beat(2)]))


@pytest.mark.parametrize(
    ("now", "given", "takes"),
    [
        ([beat(1), beat(2)], None, []),
        ([beat(2), beat(2)], None, None),
        ([beat(2, STOPPING), beat(2, STOPPING)], None, []),
        ([beat(2, FIXED), None], None, [1]),
        ([None, None], 2, None),
        ([beat(2), None], 0, None),
        ([beat(1), None], 0, []),
        ([beat(1, FIXED), None], 0, [0]),
    ],
)
def test_a_launcher_is_a_spare_where_the_places_belong_to_others(now, given, takes) -> None:
    assert candidates(sight([beat(1), beat(1)], now), given, fixed=given is not None) == takes


@pytest.mark.parametrize("old", [None, beat(900, MET), FINISHED, FAILED, VACATED])
def test_a_late_machine_keeps_its_place_until_the_join_timeout_whatever_an_earlier_job_has_left(old) -> None:
    early, late = (sight([None, old], [beat(seconds, FIXED), old], 1) for seconds in (299, 300))
    assert (vacancies(early, 300), vacancies(late, 300), outcome(early), outcome(late)) == ([], [1], None, None)


@pytest.mark.parametrize(
    ("value", "at_once", "when_silent"),
    [(VACATED, [1], [1]), (beat(5, MET), [], [1]), (None, [], [1]), (WITHDREW, [], [1]), (FAILED, [], [])],
)
def test_a_spare_takes_the_place_of_a_lost_machine_also_if_it_comes_after_the_loss(value, at_once, when_silent) -> None:
    for first in (beat(1), value):
        keys = [beat(1), first], [beat(9, MET), value]
        assert (vacancies(sight(*keys), 300), vacancies(sight(*keys, 1), 300)) == (at_once, when_silent)


def test_a_spare_takes_the_place_of_a_failed_launcher_once_a_job_without_savepoints_so_far_has_outlived_it() -> None:
    def free(value, *silent):
        return vacancies(sight([beat(1), beat(1)], [beat(9, ADMITS), value], *silent), 300)

    assert (free(FAILED), free(FAILED, 1), free(FINISHED, 1)) == ([], [1], [])


@pytest.mark.parametrize(
    ("now", "code"),
    [([FINISHED, beat(2)], 0), ([FAILED, beat(2)], None), ([FAILED, VACATED], 1), ([VACATED, VACATED], 143)],
)
def test_a_spare_ends_as_the_job_does(now, code) -> None:
    assert outcome(sight([beat(1), beat(1)], now)) == code


def test_one_spare_gets_a_key_and_its_former_holder_leaves_it_alone() -> None:
    old, new, rival = (Launcher.here(2, 1) for _ in range(3))
    with contextlib.closing(Connection(HashStore())) as connection:
        own_key, key = nodes.NodeKey(connection, 0), nodes.key_of(0)
        own_key.write(old)
        assert [nodes.take(connection, 0, str(old), each) for each in (new, rival)] == [True, False]
        own_key.write(old)
        own_key.write(Left(old.token, 1))
        assert connection.read(key) == str(new)
        connection.delete(key)  # as by a restart of the store
        own_key.write(old)
        assert connection.read(key) is None
        nodes.NodeKey(connection, 0).write(Left(new.token, nodes.NOT_STARTED))
        own_key.write(old)
        assert connection.read(key) == str(old)


@pytest.mark.long
@pytest.mark.processes
def test_spares_outlast_a_late_machine_and_a_restart_of_the_store_and_end_with_the_job(cluster: Cluster) -> None:
    h0, h1, h2 = cluster.hosts
    line = (
        "coxless run --nnodes 2 --master-addr h0 --node-rank {} "
        "--no-python sh -c 'echo is $RANK; until [ -e go ]; do sleep 0.1; done'"
    ).format
    first, *spares = h0.start(line(0)), h2.start(line(2)), cluster.store.start(line(2))
    cluster.until(lambda: all("is a spare" in each.output for each in spares), "two spares wait")
    first.signal(signal.SIGKILL)
    first.wait()
    first, late = h0.start(line(0)), h1.start(line(1))
    cluster.until(lambda: "] is 0" in first.output and "] is 1" in late.output, "both machines run")
    assert not any("takes over node" in each.output for each in spares)

    late.signal(signal.SIGTERM)
    (successor,) = cluster.until(lambda: [each for each in spares if "] is 1" in each.output], "a spare takes over")
    (idle,) = set(spares) - {successor}
    back = h1.start(line(1))
    cluster.until(lambda: "is a spare" in back.output, "the drained machine is a spare now")
    idle.signal(signal.SIGTERM)
    assert idle.wait() == 143
    (cluster.folder / "go").touch()
    assert [each.wait() for each in (first, successor, back)] == [0, 0, 0]
    assert "[rank" not in idle.output + back.output


def test_a_spare_is_in_the_store_before_it_waits_so_the_host_of_a_job_that_ends_now_stays_for_it(store):
    keys, said = [prefix_of("job") + nodes.key_of(each) for each in range(2)], []

    def finish_the_job(line):
        said.append((line.partition(":")[0], store.check(keys)))
        store.set(keys[0], FINISHED)

    store.set(keys[0], str(Launcher.here(1, 1)))
    spare = Placement(1, store=f"127.0.0.1:{store.port}", run_id="job", rendezvous=Rendezvous(1, 1, 1, fixed=True))
    with pytest.raises(SystemExit, match="0"), met(spare, {}, finish_the_job, with_spares=True):
        pass
    assert said == [("this launcher is a spare", True), ("the job has finished", True)]
