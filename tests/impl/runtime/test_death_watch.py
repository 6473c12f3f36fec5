"""Whom a rank watches and when it reports a death, without sockets or threads. Whole ranks are in test_deaths.py."""

import socket
import threading
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from coxless.protocol import keys
from coxless.protocol.notes import HealthReport, encode_note, health_of
from coxless.protocol.values import Member
from coxless.runtime.peers import deaths, links
from coxless.runtime.peers.deaths import Contact, DeathWatch, after, overdue_after, watched_by
from coxless.runtime.peers.links import End
from coxless.runtime.peers.reports import Report, report_key, report_on
from coxless.stores.connection import Connection
from tests.impl.virtual import Clock, VirtualStore

CREW = [Member(rank, 1, "a") for rank in range(20)]
ME, OTHER = CREW[:2]


class Rank:
    """Stands for a housekeeper that does each errand at once, and for the sockets and threads of the watch."""

    def __init__(self, monkeypatch):
        self.clock = Clock().installed(monkeypatch, "runtime.peers.deaths")
        self.store = VirtualStore(self.clock)
        self.published, self.listeners, self.beats, self.waits, self.ends, self.held = [], [], 0, [], [], []
        self.on_wait = bool
        idle = SimpleNamespace(start=bool)
        monkeypatch.setattr(deaths, "threading", SimpleNamespace(Event=self.event, Thread=lambda **_: idle))
        monkeypatch.setattr(links, "own_host", lambda: "127.0.0.1")
        monkeypatch.setattr(links, "Listener", self.listener)
        monkeypatch.setattr(links, "Line", lambda: SimpleNamespace(hold=self.hold, close=bool))

    def event(self):
        def wait(seconds=0):
            if not event.is_set():
                self.waits.append(round(seconds, 6))
                self.clock.sleep(seconds)
                self.on_wait()
            return event.is_set()

        event = threading.Event()
        event.wait = wait
        return event

    def listener(self, host):
        self.listeners.append(SimpleNamespace(name="", address=links.Address(host, 7), close=bool))
        return self.listeners[-1]

    def hold(self, address, name, on_answer, on_idle):
        self.held.append((*address, name))
        self.clock.sleep(0.04)
        return self.ends.pop(0)

    def publish(self, key, text):
        self.published.append((key, text))

    def beat_now(self):
        self.beats += 1

    def soon(self, errand):
        errand(Connection(self.store))

    def watch(self, *, expects_others=True):
        watch = DeathWatch(self, expects_others=expects_others, overdue=5.1)
        watch.enabled = True
        return watch

    def watch_of(self, member, reported):
        return deaths._Watch(member, self, reported, 5.1, self.watch()._warn_once)

    def stops(self, watch, *, after):
        end = self.clock.monotonic() + after
        self.on_wait = lambda: self.clock.monotonic() >= end and watch.stop()

    def finds(self, report):
        self.store.data[keys.published(health_of(OTHER.rank))] = encode_note(report)


@pytest.fixture
def rank(monkeypatch):
    return Rank(monkeypatch)


def report_of(member, address="127.0.0.1"):
    return HealthReport(str(member), socket.gethostname(), address, 7)


def test_one_address_is_published_once_for_each_incarnation_and_none_before_the_first(rank):
    watch, again = rank.watch(), ME._replace(number=2)
    assert (watch.listen(), rank.published) == (("127.0.0.1", 7), [])
    for me in (ME, ME, again, again, ME):
        watch.update(me)
    key = keys.published(health_of(0))
    assert rank.published == [(key, encode_note(report_of(me))) for me in (ME, again, ME)]
    assert [each.name for each in rank.listeners] == [str(ME)]


def test_an_interface_without_an_address_opens_no_port_and_warns_once(rank, monkeypatch, caplog):
    monkeypatch.setattr(links, "own_host", lambda: None)
    watch = rank.watch()
    watch.update(ME)
    watch.update(ME, CREW[:1])
    assert (watch.listen(), rank.listeners, rank.published) == (None, [], [])
    assert [(each.levelname, "GLOO_SOCKET_IFNAME" in each.message) for each in caplog.records] == [("WARNING", True)]


def test_a_port_that_cannot_be_opened_is_a_warning_with_the_reason(rank, monkeypatch, caplog):
    monkeypatch.setattr(links, "Listener", Mock(side_effect=OSError(24, "Too many open files")))
    rank.watch().update(ME)
    assert [(each.levelname, "Too many open" in each.message) for each in caplog.records] == [("WARNING", True)]


@pytest.mark.parametrize(
    ("report", "way_out"),
    [
        (HealthReport(str(OTHER), "far", "192.0.2.1", 7), "check the firewall for port 7 of 192.0.2.1 (host far)"),
        (HealthReport(str(OTHER), "far", "127.0.1.1", 7), "Set GLOO_SOCKET_IFNAME on host far"),
    ],
)
def test_a_member_that_never_answers_is_one_warning_with_the_way_out(rank, caplog, report, way_out):
    rank.finds(report)
    rank.ends, watch = [End.UNANSWERED] * 99, rank.watch_of(OTHER, {})
    rank.stops(watch, after=200)
    watch._run()
    assert [(each.levelname, each.message.endswith(way_out)) for each in caplog.records] == [("WARNING", True)]


@pytest.mark.parametrize(("size", "ports", "beats"), [(0, 0, 0), (1, 0, 1), (2, 1, 1), (3, 1, 1)])
def test_a_world_of_one_opens_its_port_when_another_rank_takes_part(rank, size, ports, beats):
    rank.watch(expects_others=False).update(ME, CREW[:size])
    assert (len(rank.listeners), rank.beats) == (ports, beats)


def test_an_epoch_waits_a_tenth_of_a_second_in_all_and_only_for_its_new_connections(rank):
    watch = rank.watch()
    for size, waits in ((4, [0.1, 0, 0]), (4, []), (5, [0.1])):
        rank.waits.clear()
        watch.update(ME, CREW[:size])
        assert rank.waits == waits


@pytest.mark.parametrize(
    ("size", "ranks"), [(9, range(1, 9)), (10, [1, 2, 3, 5, 6, 7, 8]), (20, [1, 2, 5, 7, 10, 12, 15, 17])]
)
def test_a_rank_watches_all_of_eight_others_and_spreads_its_watches_over_more(size, ranks):
    assert watched_by(ME, CREW[:size]) == [CREW[each] for each in ranks]
    assert watched_by(CREW[3], CREW[:size]) == [CREW[(3 + each) % size] for each in ranks]


def test_a_watch_outlasts_its_epoch_by_one_but_not_its_member(rank):
    watch, watched = rank.watch(), []
    for size in (20, 10, 10, 3):
        watch.update(ME, CREW[:size])
        watched.append(sorted(each.rank for each in watch._watches))
    assert watched[1:] == [[1, 2, 3, 5, 6, 7, 8], [1, 2, 3, 5, 6, 7, 8], [1, 2]]
    for size, kept in ((9, True), (10, True), (10, False)):
        watch.update(ME, CREW[:size])
        assert (CREW[4] in watch._watches) == kept


def test_attempts_back_off_from_10_ms_to_a_minute_and_an_answered_one_lasts_100_ms():
    assert [after(Contact(pause=each), End.UNANSWERED, 0).pause for each in (0, 0.01, 3, 31)] == [0.01, 0.02, 6, 60]
    assert [after(Contact(), End.BROKEN, each).pause for each in (0.04, 0.3)] == pytest.approx([0.06, 0])


def test_a_death_is_reported_at_once_and_again_after_half_a_second(rank):
    rank.finds(report_of(OTHER))
    rank.ends, reported = [End.BROKEN, End.UNANSWERED, End.CLOSED, End.UNANSWERED], {}
    rank.watch_of(OTHER, reported)._run()
    assert rank.waits == [0, 0.06, 0.12, 0.06, 0, 0.5]
    assert rank.held == [("127.0.0.1", 7, str(OTHER))] * 4
    assert (reported, rank.store.asked("set", report_key(1))) == ({1: OTHER}, 2)


@pytest.mark.parametrize(
    ("report", "connects"),
    [
        (report_of(OTHER), True),
        (report_of(OTHER._replace(number=0)), False),
        (report_of(OTHER._replace(number=2)), False),
        (report_of(OTHER, ""), False),
        (report_of(OTHER)._replace(host=""), False),
        (report_of(OTHER)._replace(host="~"), False),
        (report_of(OTHER, "192.0.2.1")._replace(host="~"), True),
    ],
)
def test_an_address_is_used_only_if_it_is_the_members_and_no_loopback_of_another_host(rank, report, connects):
    rank.finds(report)
    rank.ends = [End.CLOSED]
    assert rank.watch_of(OTHER, {})._connect() is (End.CLOSED if connects else End.UNANSWERED)


class Outage:
    """A member whose kernel answers nothing during `outages`, and whose heartbeats arrive at the times `beats`."""

    def __init__(self, rank, monkeypatch, outages, beats=(), *, line_lasts=10):
        self.rank, self.outages, self.beats, self.line_lasts = rank, outages, beats, line_lasts
        self.zero, self.reported_at = rank.clock.monotonic(), []
        monkeypatch.setattr(links, "unreachable", self.probe)
        monkeypatch.setattr(links, "Line", lambda: SimpleNamespace(hold=self.hold, close=bool))
        rank.finds(report_of(OTHER))
        rank.soon, self.soon = self.errand, rank.soon
        self.watch = rank.watch_of(OTHER, {})
        rank.stops(self.watch, after=30)
        self.watch._run()

    @property
    def now(self):
        return self.rank.clock.monotonic() - self.zero

    @property
    def silence(self):
        return next((self.now - begin for begin, end in self.outages if begin <= self.now < end), 0)

    def errand(self, errand):
        heartbeat = f"{sum(beat <= self.now for beat in self.beats)} 1 0"
        self.rank.store.data[keys.heartbeat(OTHER)] = heartbeat
        self.soon(errand)
        if report_on(Connection(self.rank.store), OTHER, heartbeat) is Report.SILENT:
            self.reported_at.append(self.now)

    def probe(self, addresses, timeout):
        failed = dict.fromkeys(addresses, "no answer") if self.silence else {}
        self.rank.clock.sleep(timeout if failed else 0.001)
        return failed

    def hold(self, address, name, on_answer, on_idle):
        if self.silence:
            return End.UNANSWERED
        on_answer()
        while self.now < 30 and self.silence < self.line_lasts:
            self.rank.clock.sleep(max(0.005, on_idle(self.silence)))
        return End.BROKEN


@pytest.mark.parametrize("line_lasts", [10, 2])
def test_a_machine_that_vanishes_is_reported_a_heartbeat_interval_after_its_line_falls_silent(
    rank, monkeypatch, line_lasts
):
    outage = Outage(rank, monkeypatch, [(2, 99)], beats=[1.9], line_lasts=line_lasts)
    assert 2 + 1.2 + 5 < outage.reported_at[0] < 2 + 6.5


@pytest.mark.parametrize(
    ("outages", "beats"),
    [
        pytest.param([(2, 7)], [], id="3 s, and a keep-alive interval at each end"),
        pytest.param([(2, 7), (8, 13), (14, 19)], [], id="one outage after the other"),
        pytest.param([(2, 99)], [3.1 + 5.05 * n for n in range(9)], id="a cut link, with heartbeats"),
        pytest.param([], [], id="a held GIL"),
    ],
)
def test_nobody_is_reported_whose_kernel_or_heartbeat_gets_through(rank, monkeypatch, outages, beats):
    assert Outage(rank, monkeypatch, outages, beats).reported_at == []


def test_a_heartbeat_during_the_silence_starts_the_interval_again(rank, monkeypatch):
    assert 6 + 5 < Outage(rank, monkeypatch, [(2, 99)], beats=[6]).reported_at[0] < 6 + 6.2


def test_a_rank_that_hears_nothing_of_a_member_sends_a_heartbeat_each_second(rank, monkeypatch):
    Outage(rank, monkeypatch, [(2, 12)], beats=range(30))
    assert 8 <= rank.beats <= 10


@pytest.mark.parametrize(
    ("interval", "timeout", "seconds"), [(5, 30, 5.1), (1, 30, 5.1), (5, 600, 100.1), (20, 60, 20.1)]
)
def test_a_heartbeat_is_overdue_after_its_interval_or_a_sixth_of_its_timeout(interval, timeout, seconds):
    timing = SimpleNamespace(
        heartbeat_interval=timedelta(seconds=interval), heartbeat_timeout=timedelta(seconds=timeout)
    )
    assert overdue_after(timing) == pytest.approx(seconds)
