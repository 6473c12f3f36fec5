"""A newcomer or a spare that meets a job of another release says so."""

from contextlib import closing
from unittest.mock import Mock

from coxless.launcher.failover.finder import Finder
from coxless.launcher.failover.terms import Peer
from coxless.launcher.failover.voter import Standing, Voter
from coxless.launcher.placement import nodes, spares
from coxless.launcher.wire import Wire
from tests.impl.launcher.test_rendezvous import ENDPOINT, job  # noqa: F401

HERE = "127.0.0.1"


def old_key(beat):
    """What 0.8.0 writes under a node rank."""
    return f"4 3 0badcafe_met_peer0x8x0 {beat} oldhost"


def test_a_spare_ends_if_the_job_has_an_old_release(clock, job):  # noqa: F811
    def beat():
        for count in range(8):
            job.store.update({nodes.key_of(node): old_key(count) for node in range(4)})
            clock.sleep(1)

    clock.spawn(beat)
    assert job.seconds_until(ValueError, "job on oldhost has release 0.8.0 or a later one, which cannot", 4) < 5


def test_one_old_launcher_does_not_cost_the_job_its_spare():
    me = nodes.Launcher.here(4, 3)
    spares.check_release(me, spares.Sight({0: old_key(1), 1: str(me)}, {0: old_key(2), 1: str(me)}))


def test_a_newcomer_names_a_job_whose_replies_it_cannot_read_once(caplog):
    other = Wire(HERE, lambda call: ({"reply": ["of another release"]}, ()), 5.0)
    with closing(other), closing(Voter("me", HERE, None, Standing)) as voter:
        finder = Finder(voter, ENDPOINT, "", (), refused=Mock())
        peer = Peer("other", "", HERE, other.port, other.secret)
        assert [finder.through_peers([peer]) for _ in range(2)] == [None, None]
    assert caplog.messages == [finder.refusal] and f"at {HERE} has a release that cannot work" in finder.refusal
