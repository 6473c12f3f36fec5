"""For how long a link counts as cut, without sockets or real clocks."""

from types import SimpleNamespace

import pytest

from coxless.protocol.notes import HealthReport
from coxless.protocol.values import Member
from coxless.runtime.peers import links
from coxless.training.health.link_watch import LinkWatch
from tests.impl.virtual import Clock

ME, OTHER = Member(0, 1, "a"), Member(1, 1, "a")
PATIENCE = 5.0


class Link:
    """The link to one other rank, which is probed as during a wait."""

    def __init__(self, monkeypatch):
        self.clock = Clock().installed(monkeypatch, "training.health.link_watch")
        self.deaths, self.fault, self.probed = SimpleNamespace(silent=set()), lambda seconds: None, []
        evidence = SimpleNamespace(me=ME, report_of=lambda member: HealthReport(str(member), "far", "192.0.2.1", 7))
        self.watch = LinkWatch(evidence, self.deaths, gloo=True, timeout=2.0, patience=PATIENCE)
        self.zero = self.clock.monotonic()
        monkeypatch.setattr(links, "unreachable", self.unreachable)

    @property
    def now(self):
        return self.clock.monotonic() - self.zero

    def unreachable(self, addresses, timeout):
        self.probed += addresses
        reason = self.fault(self.now) if addresses else None
        self.clock.sleep(timeout if reason else 0.0)
        return dict.fromkeys(addresses, reason) if reason else {}

    def given_up_after(self, fault):
        """The seconds until the patience is used up, or None if that does not happen in five minutes."""
        self.fault = fault
        while self.now < 300:
            self.watch.probe([ME, OTHER])
            if self.watch.cut_for >= PATIENCE:
                return self.now
            self.clock.sleep(0.25)
        return None


@pytest.fixture
def link(monkeypatch):
    return Link(monkeypatch)


def test_a_dead_link_is_given_up_when_the_patience_is_over(link):
    assert link.given_up_after(lambda _: links.NO_ANSWER) == pytest.approx(PATIENCE, abs=0.3)


def test_a_link_that_loses_only_large_packets_gets_three_times_as_long(link):
    assert link.given_up_after(lambda _: links.LARGE_PACKETS_LOST) == pytest.approx(3 * PATIENCE, abs=1)


def test_an_outage_of_three_seconds_in_every_thirty_is_never_given_up(link):
    assert link.given_up_after(lambda seconds: links.NO_ANSWER if seconds % 30 < 3 else None) is None


def test_a_link_that_flaps_is_given_up_in_the_end(link):
    assert 3 * PATIENCE < link.given_up_after(lambda seconds: links.NO_ANSWER if seconds % 5 < 3 else None) < 60


def test_a_machine_that_is_known_to_be_silent_fails_without_a_probe_that_blocks(link):
    link.deaths.silent = {OTHER}
    assert (link.given_up_after(lambda _: None), link.probed) == (PATIENCE, [])
    assert link.watch.reason == "it cannot reach rank 1 on host far at 192.0.2.1 (no answer)"


@pytest.mark.parametrize(("calm", "remembered"), [(0, 6), (8, 4), (24, 0), (100, 0)])
def test_four_calm_seconds_make_up_for_one_second_of_an_outage(link, calm, remembered):
    def probe(fault):
        link.fault = lambda _: fault
        link.watch.probe([ME, OTHER])

    for fault in (*[links.LARGE_PACKETS_LOST] * 3, None):  # a probe that fails takes 2 s
        probe(fault)
    link.clock.sleep(calm)
    probe(links.LARGE_PACKETS_LOST)
    assert 3 * link.watch.cut_for == pytest.approx(remembered + 2)
