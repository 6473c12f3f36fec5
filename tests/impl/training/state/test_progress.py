"""A transfer that is long or large says so, with its size and its progress. A quick one is silent."""

import logging
import re
import threading
from datetime import timedelta
from itertools import pairwise
from types import SimpleNamespace

import pytest
import torch

from coxless._internal.trees import pieces
from coxless.training import EpochGroup, broadcast_state
from coxless.training.state import pace, progress
from coxless.training.state.delta import Base, base, schedule, synchronize, transfer
from coxless.training.state.progress import SENDING, Parties, Progress
from tests.impl.training.joining import same, with_a_joiner
from tests.impl.training.ranks import build, with_groups

pytestmark = pytest.mark.usefixtures("loopback")

MIB, GIB = 1 << 20, 1 << 30
DEFAULT = timedelta(minutes=5)


class Clock(threading.local):
    """Each participant has its own."""

    now = 0.0


@pytest.fixture
def clock(monkeypatch):
    own = Clock()
    for module in (pace, progress):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: own.now))
    return own


@pytest.fixture
def link(clock, monkeypatch):
    """Time passes for a participant with the bytes that it sends or receives."""
    link = SimpleNamespace(bytes_per_second=MIB)

    def slowed(start, size_of):
        def slow(group, *arguments):
            clock.now += size_of(*arguments) / link.bytes_per_second
            start(group, *arguments)

        return slow

    sizes = {
        "start_all_to_all": lambda output, input, *_: output.nbytes + input.nbytes,
        "start_broadcast": lambda tensor, _: tensor.nbytes,
    }
    for name, size_of in sizes.items():
        monkeypatch.setattr(EpochGroup, name, slowed(getattr(EpochGroup, name), size_of))
    return link


def logs(caplog):
    """The warnings of each thread that has any."""
    by_thread = {}
    for record in caplog.records:
        if record.levelno == logging.WARNING:
            by_thread.setdefault(record.thread, []).append(record.getMessage())
    return list(by_thread.values())


def by_delta(group, tree):
    return synchronize(group, lambda: tree, sources=[1], receivers=[2], ranks=[4, 5, 7])


def by_broadcast(group, tree):
    return broadcast_state(group, tree, 1)


@pytest.mark.parametrize(
    ("send", "who"), [(by_delta, "rank 5 to rank 7"), (by_broadcast, "participant 1 to participants 0, 2")]
)
@pytest.mark.parametrize(("mib", "bytes_per_second"), [(30, MIB), (2, MIB / 15)])
def test_one_tensor_on_a_slow_link_shows_its_progress_on_one_rank_of_each_side(
    store, caplog, link, send, who, mib, bytes_per_second
):
    link.bytes_per_second, tree = bytes_per_second, [torch.arange(mib * MIB // 4, dtype=torch.int32)]
    assert torch.equal(with_groups(store, 3, lambda group: send(group, tree), timeout=DEFAULT)[2][0], tree[0])
    assert len(logs(caplog)) == 2
    for lines in logs(caplog):
        assert all(
            line.startswith(f"the training waits while {mib}.0 MiB of the state go from {who}") for line in lines
        )
        said = [re.search(r": (\d+) % after (\d+) s", line) for line in lines]
        shares, seconds = zip(*(map(int, each.groups()) for each in said if each), strict=True)
        assert len(shares) >= 3 and list(shares) == sorted(set(shares))
        assert (shares[-1], seconds[-1]) == (100, 30)
        assert max(later - earlier for earlier, later in pairwise([0, *seconds])) <= 12


@pytest.mark.slow
@pytest.mark.parametrize("send", [by_delta, by_broadcast])
def test_the_same_on_a_fast_link_is_silent(store, caplog, link, send):
    link.bytes_per_second, tree = 100 * MIB, [torch.ones(30 * MIB // 4)]
    assert torch.equal(with_groups(store, 3, lambda group: send(group, tree))[2][0], tree[0])
    assert logs(caplog) == []


def test_the_size_is_that_of_the_pieces_that_differ_in_all_windows(store, caplog, link, monkeypatch):
    monkeypatch.setattr(pieces, "PIECE_BYTES", MIB)
    monkeypatch.setattr(schedule, "WINDOW_BYTES", 2 * MIB)
    monkeypatch.setattr(base, "STAGED_BYTES", 0)
    link.bytes_per_second, theirs, own = MIB / 8, torch.zeros(8, MIB // 4), torch.zeros(8, MIB // 4)
    theirs[[0, 3, 7], 9] = 1

    def body(group):
        return synchronize(group, lambda: [theirs], sources=[0, 1], receivers=[2], base=Base([own]), ranks=range(3))

    assert torch.equal(with_groups(store, 3, body)[2][0], theirs)
    told = "the training waits while 3.0 MiB of the state go from ranks 0, 1 to rank 2"
    assert [{line.partition(":")[0] for line in lines} for lines in logs(caplog)] == [{told}] * 2


def test_a_slow_comparison_is_logged_although_nothing_is_sent(store, caplog, clock, monkeypatch):
    checksum, tree = transfer.checksum, [torch.ones(MIB // 4)]
    monkeypatch.setattr(transfer, "checksum", lambda piece: setattr(clock, "now", 4.0) or checksum(piece))
    with_groups(store, 2, lambda group: synchronize(group, lambda: tree, sources=[0], receivers=[1], base=Base(tree)))
    told = "1.0 MiB of the state on participant 0 are compared with those on participant 1: 100 % after 4 s"
    assert logs(caplog) == [[f"the training waits while {told}, at 256.0 KiB/s"]]


def test_a_training_names_the_ranks(store, caplog, link):
    link.bytes_per_second = 100
    assert same(*with_a_joiner(store, build))
    assert sum("of the state go from rank 0 to rank 2: 100 %" in line for line in caplog.messages) == 2


@pytest.mark.parametrize(("bytes_per_second", "most"), [(20 * GIB, 2), (GIB / 8, 15), (MIB, 150)])
def test_a_large_transfer_is_announced_at_once_and_does_not_flood_the_log(caplog, clock, bytes_per_second, most):
    shown = Progress(SENDING, 40 * GIB, Parties([0], [1], [0, 1]), 0)
    assert caplog.messages == ["the training waits while 40.0 GiB of the state go from rank 0 to rank 1"]
    for done in range(16 * MIB, 40 * GIB + 1, 16 * MIB):
        clock.now = done / bytes_per_second
        shown.note(done)
    shown.note(40 * GIB)
    assert len(caplog.messages) <= most
    assert ["100 %" in line for line in caplog.messages[-2:]] == [False, True]


def test_a_line_has_the_share_the_rate_and_the_time_left(caplog, clock):
    shown = Progress(SENDING, 100 * MIB, Parties([0], [1], [0, 1]), 1)
    clock.now = 10.0
    shown.note(20 * MIB)
    assert [line.partition(": ")[2] for line in caplog.messages] == ["20 % after 10 s, at 2.0 MiB/s, about 40 s left"]


@pytest.mark.parametrize(("nbytes", "told"), [(1 << 40, "1.0 TiB"), (1 << 50, "1024.0 TiB")])
def test_the_largest_unit_serves_any_size(caplog, nbytes, told):
    Progress(SENDING, nbytes, Parties([0], [1], [0, 1]), 0)
    assert caplog.messages == [f"the training waits while {told} of the state go from rank 0 to rank 1"]
