"""A death is noticed by closed connections. Whole ranks on a simulated clock, with the default times."""

from collections import Counter
from datetime import timedelta

import pytest

from coxless import Crew, Iteration
from coxless.protocol.values import Member
from coxless.runtime.peers.deaths import WATCHED, Contact, after, watched_by
from coxless.runtime.peers.links import End
from coxless_traces.simulation.network.links import Cut
from tests.impl.simulated import Site

pytestmark = pytest.mark.slow

STEP = 0.5


class Job:
    """Ranks that watch each other, and the last iteration of each."""

    def __init__(self, site: Site) -> None:
        self.site, self.last = site, dict[int, Iteration]()

    def start(self, rank: int, *, holds: bool = True, step: float = STEP, until: int | None = None, **options):
        def loop(crew: Crew) -> None:
            for self.last[rank] in crew.iterations(until=until):
                self.site.clock.sleep(step)
                crew.vote(holds, holds=holds)

        return self.site.start(rank, loop, **{"watch_peers": True, **options})

    def running(self, size: int = 3, **options):
        ranks = [self.start(rank, world_size=size, **options) for rank in range(size)]
        assert self.site.run(2.1) == []
        return ranks

    def ranks(self, rank: int = 0) -> list[int]:
        return [member.rank for member in self.last[rank].participants]

    def log(self, seconds: float) -> list[str]:
        return [line.text.partition(". Iteration")[0] for line in self.site.run(seconds)]


@pytest.fixture
def job(site: Site) -> Job:
    return Job(site)


def crew_of(size: int) -> list[Member]:
    return [Member(rank, 1, "a") for rank in range(size)]


@pytest.mark.parametrize("size", [1, 2, 9, 10, 15, 16, 17, 64, 500])
def test_each_rank_watches_a_few_others_and_is_watched_by_as_many(size):
    crew = crew_of(size)
    watched = {me: watched_by(me, crew) for me in crew}
    watchers = Counter(member for members in watched.values() for member in members)
    assert all(me not in members and len(set(members)) == len(members) for me, members in watched.items())
    (count,) = {len(members) for members in watched.values()} | {watchers[member] for member in crew}
    assert min(size - 1, WATCHED - 1) <= count <= WATCHED


@pytest.mark.parametrize("machines", [2, 3, 4, 8, 16])
@pytest.mark.parametrize("each", [1, 2, 8])
@pytest.mark.parametrize("in_blocks", [True, False])
def test_each_rank_has_a_watcher_on_another_machine(machines, each, in_blocks):
    crew = crew_of(machines * each)
    machine = {member: member.rank // each if in_blocks else member.rank % machines for member in crew}
    assert {other for me in crew for other in watched_by(me, crew) if machine[other] != machine[me]} == set(crew)


@pytest.mark.parametrize("first", End)
@pytest.mark.parametrize("second", End)
def test_only_an_orderly_close_that_no_answer_follows_is_a_suspicion(first, second):
    contact = after(Contact(), first, 10.0)
    assert not contact.suspect
    assert after(contact, second, 10.0).suspect == ((first, second) == (End.CLOSED, End.UNANSWERED))


def test_the_survivors_go_on_at_once_and_a_restarted_rank_is_not_suspected(job):
    ranks = job.running()
    for _ in range(2):
        job.site.clock.kill(ranks[1])
        assert job.log(STEP + 0.5) == ["rank 1 is dropped: connection closed"]
        ranks[1] = job.start(1, step=3.0)  # the others wait for it, and look at the report
        assert job.log(20) == ["rank 1 is back"]
        assert job.ranks() == [0, 1, 2]


def test_a_death_in_the_second_iteration_is_noticed_although_the_steps_take_no_time(job):
    def loop(crew: Crew) -> None:
        for iteration in crew.iterations(until=3):
            if (crew.rank, iteration.number) == (1, 2):
                job.site.clock.kill(job.site.clock.running())
                job.site.clock.block()

    for rank in range(3):
        job.site.start(rank, loop, watch_peers=True)
    assert job.log(2) == ["rank 1 is dropped: connection closed"]


def test_a_rank_is_waited_for_that_has_replaced_a_reported_one(job):
    ranks = job.running(step=5.0)
    job.site.clock.kill(ranks[1])
    job.site.run(1)
    job.start(1, step=8.0)
    assert job.log(30) == ["rank 1 is back after a restart"]


@pytest.mark.parametrize(("size", "dead"), [(5, range(1, 5)), (24, range(8, 24))])
def test_neighbours_that_die_together_are_all_noticed(job, size, dead):
    ranks = job.running(size)
    assert max(Counter(line.owner for line in job.site.probes.lines).values()) <= WATCHED
    for rank in dead:
        job.site.clock.kill(ranks[rank])
    job.site.run(STEP + 0.5)
    assert job.ranks() == [rank for rank in range(size) if rank not in dead]


def test_a_rank_that_waits_in_a_collective_is_told(job):
    told = []

    def waits(crew: Crew) -> None:
        crew.advance()
        while (trouble := crew.trouble()) is None:
            job.site.clock.sleep(0.1)
        told.append(trouble)
        job.site.clock.sleep(60)

    ranks = [job.site.start(rank, waits, watch_peers=True) for rank in range(3)]
    job.site.run(2)
    job.site.clock.kill(ranks[2])
    job.site.run(0.3)
    assert len(told) == 2 and all("rank 2" in each for each in told)


def test_a_last_heartbeat_that_arrives_after_the_report_costs_half_a_second(job):
    ranks = job.running(step=3.0)
    job.site.clock.kill(ranks[1])
    job.site.run(0.1)
    (key,) = (key for key in job.site.server.data if "heartbeat_1." in key)
    job.site.server.data[key] = b"9" + job.site.server.data[key]
    assert job.log(1.5) == ["rank 1 is dropped: connection closed"]


def test_a_rank_that_leaves_is_not_reported_and_keeps_no_connection(job):
    ranks = [job.start(rank, until=3 if rank == 1 else None) for rank in range(3)]
    assert job.log(10) == [] and job.ranks() == [0, 2] and ranks[1].code == 0
    assert not [key for key in job.site.server.data if "closed" in key]
    assert len(job.site.probes.lines) == 2


def test_a_bare_crew_opens_no_port(job):
    job.running(watch_peers=False)
    assert not job.site.probes.listening


@pytest.mark.parametrize("refuses", [True, False], ids=["refuses", "drops"])
def test_a_firewall_causes_no_suspicion_and_no_delay_and_the_heartbeat_notices_a_death(job, refuses):
    job.site.network.cuts.append(Cut(frozenset({1}), frozenset({0, 2}), 1e9, refuses))
    ranks = job.running()
    warnings = job.log(20)
    assert [line.partition(",")[0] for line in warnings].count("no connection to rank 1") == 2 == len(warnings) - 1
    assert job.last[0].number >= 22 / STEP
    job.site.clock.kill(ranks[1])
    assert job.log(32)[-1] == "rank 1 is dropped: no heartbeat for 30 s"


def test_a_firewall_that_resets_established_connections_causes_no_suspicion(job):
    job.running(step=5.0)
    job.site.network.cuts.append(Cut(frozenset({2}), frozenset({0, 1}), 1e9, True))
    job.site.network.changed()
    assert job.log(65) == [] and len(job.site.probes.lines) == 2
    assert not [key for key in job.site.server.data if "closed" in key]


def cut_off(job, process, seconds):
    job.site.network.cut_off[process] = job.site.clock.now + seconds
    job.site.network.changed()


@pytest.mark.parametrize("phase", [0.0, 1.3, 2.6, 2.95, 4.4])
def test_the_survivors_of_a_machine_that_vanishes_go_on_within_seven_seconds(job, phase):
    ranks = job.running()
    job.site.run(phase)
    cut_off(job, ranks[1], 1e9)
    job.site.clock.kill(ranks[1])
    assert job.log(4) == []
    assert job.log(3) == ["rank 1 is dropped: its machine does not answer, and its heartbeat is overdue"]


def test_outages_of_three_seconds_drop_nobody(job):
    ranks = job.running()
    for _ in range(12):
        cut_off(job, ranks[1], 3.0)
        assert not [line for line in job.log(7.3) if "dropped" in line or "left behind" in line]
    assert not [key for key in job.site.server.data if "closed" in key]


def test_a_rank_that_was_unreachable_for_long_is_dropped_and_comes_back_each_time(job):
    ranks = job.running()
    for _ in range(3):
        cut_off(job, ranks[1], 12.0)
        changes = [line.partition(":")[0] for line in job.log(25) if line.startswith("rank 1 is")]
        assert changes == ["rank 1 is dropped", "rank 1 is back"]


@pytest.mark.parametrize("forgotten", [False, True], ids=["with its lines", "after a NAT has forgotten its lines"])
def test_a_frozen_rank_has_the_whole_heartbeat_timeout(job, forgotten):
    ranks = job.running()
    if forgotten:
        job.site.probes.forget_lines(1)
    job.site.clock.freeze(ranks[1])
    assert not [line for line in job.log(29) if "dropped" in line]
    assert job.log(3) == ["rank 1 is dropped: no heartbeat for 30 s"]


def test_ranks_behind_a_cut_link_do_not_report_each_other(job):
    job.running(step=5.0)
    job.site.network.cuts.append(Cut(frozenset({2}), frozenset({0, 1}), 1e9, False))
    job.site.network.changed()
    assert job.log(65) == []
    assert not [key for key in job.site.server.data if "closed" in key]


def test_a_proxy_that_closes_idle_connections_causes_no_suspicion_and_a_death_is_still_noticed(job):
    ranks = [job.start(rank, step=1.0 + rank) for rank in range(3)]
    for _ in range(10):
        assert job.log(2) == []
        job.site.probes.close_lines(2, until=0.0)
    job.site.run(1)
    job.site.clock.kill(ranks[2])
    assert job.log(3) == ["rank 2 is dropped: connection closed"]


def test_a_live_rank_is_dropped_only_once_however_often_its_connections_are_closed_and_refused(job):
    rare = {"heartbeat_interval": timedelta(seconds=100), "heartbeat_timeout": timedelta(seconds=300)}  # void nothing
    for rank in range(2):
        job.start(rank, world_size=2, step=1.0 + 2 * rank, **rare)
    log = job.log(3.5)
    for _ in range(3):
        job.site.probes.close_lines(1, until=job.site.clock.now + 0.2)
        log += job.log(12)
    assert [line for line in log if "dropped" in line] == ["rank 1 is dropped: connection closed"]
    assert job.ranks() == [0, 1]


def test_a_heartbeat_voids_a_wrong_report(job):
    for rank in range(2):
        job.start(rank, world_size=2, step=7.0 + 2 * rank)
    job.site.run(1)
    job.site.probes.close_lines(1, until=1e9)
    assert job.log(20) == [] and [key for key in job.site.server.data if "closed" in key]


def test_a_rank_without_the_state_does_not_go_on_without_its_holder_because_of_a_report(job):
    job.start(0, world_size=2, holds=False)
    job.start(1, world_size=2, step=3.0)
    job.site.run(3.5)
    assert job.last[0].holders == (False, True)
    job.site.probes.close_lines(1, until=1e9)
    job.site.run(2)
    assert job.last[0].holders == (False, True)
