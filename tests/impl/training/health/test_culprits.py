"""Who has to go, and when: the pure decisions."""

from datetime import timedelta
from itertools import combinations
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.distributed import HashStore

from coxless._internal.pytorch.error_texts import is_of_a_peer
from coxless._internal.reasons import Elsewhere, reason_in
from coxless.errors import CollectiveError
from coxless.protocol.notes import HealthReport, ProcessNote
from coxless.runtime.config import Timing
from coxless.runtime.peers.culprits import culprits, unreached
from coxless.runtime.peers.evictions import is_hung
from coxless.training.group.epoch_group import make_gloo, open_group
from coxless.training.group.pending_work import Background
from coxless.training.health import quarantine
from coxless.training.health.verdict import FailedAttempt, Reaction, backoff, probe_interval, verdict
from tests.fuzz.reach import reached, reaches

HEARTBEAT_TIMEOUT = 30.0


def reports_of(size, cut=(), failing=(), cut_for=0.0):
    """Every rank has reported. cut: pairs, of which the first does not reach the second."""
    return {
        rank: HealthReport(
            unreachable=",".join(str(other) for one, other in cut if one == rank),
            cut_for=cut_for * any(one == rank for one, _ in cut),
            own_errors=int(rank in failing),
        )
        for rank in range(size)
    }


def both_ways(these, those):
    return [pair for one in these for other in those for pair in ((one, other), (other, one))]


@st.composite
def crews(draw):
    size = draw(st.integers(2, 6))
    pairs = [(one, other) for one in range(size) for other in range(size) if one != other]
    return size, draw(st.sets(st.integers(0, size - 1))), draw(st.sets(st.sampled_from(pairs)))


@pytest.mark.long
@reaches("no culprit", "one culprit", "several culprits", "no holder", "a holder goes", "three stay, and others go")
@given(crews())
@settings(derandomize=True, max_examples=300, deadline=None)
def test_those_kept_reach_each_other_include_a_holder_and_could_take_in_nobody_else(crew):
    size, holders, cut = crew
    guilty = culprits(range(size), holders, reports_of(size, cut))
    kept = set(range(size)) - guilty

    def connected(ranks):
        return not any((one, other) in cut or (other, one) in cut for one, other in combinations(ranks, 2))

    assert connected(kept)
    assert kept & holders if holders else kept
    assert not any(connected(kept | {rank}) for rank in guilty)
    reached(("no culprit", "one culprit", "several culprits")[min(len(guilty), 2)], not holders and "no holder")
    reached(guilty & holders and "a holder goes", guilty and len(kept) > 2 and "three stay, and others go")


@pytest.mark.parametrize(
    ("size", "holders", "reports", "guilty"),
    [
        (3, {0, 1, 2}, reports_of(3, both_ways([0], [1, 2])), {0}),
        (3, {0, 1, 2}, reports_of(3, both_ways([0], [1])), {1}),
        (3, {0, 1, 2}, reports_of(3, [(1, 0), (2, 0)]), {0}),
        (5, {0, 1, 2, 3, 4}, reports_of(5, both_ways([0, 1], [2, 3, 4])), {0, 1}),
        (3, {2}, reports_of(3, both_ways([2], [0, 1])), {0, 1}),
        (3, {0, 1, 2}, reports_of(3, failing=[0]), {0}),
        (3, {0, 1, 2}, reports_of(3, failing=[0, 1, 2]), set()),
        (2, {0}, reports_of(2, failing=[0]), {1}),
        (3, {0, 1, 2}, {0: HealthReport(own_errors=3)}, {0}),
        (3, {0, 1, 2}, {2: HealthReport(unreachable="0,1")}, {0, 1}),
        (2, set(), {0: HealthReport(unreachable="1"), 1: HealthReport(unreachable="0", stake=500)}, {0}),
        (3, {0, 1, 2}, {}, set()),
    ],
    ids=[
        "a host that is cut off, even the first",
        "of a pair the higher rank",
        "a host that takes no connections",
        "the smaller side of a partition",
        "never the only holder",
        "a rank with errors of its own",
        "nobody for an error that all have",
        "a newcomer rather than a failing holder",
        "a failing rank before the others have reported",
        "ranks that may be dead",
        "not the rank that brings the checkpoint",
        "nobody without evidence",
    ],
)
def test_the_culprit_is(size, holders, reports, guilty):
    assert culprits(range(size), holders, reports) == guilty


def test_a_report_that_names_no_ranks_accuses_nobody():
    assert unreached(HealthReport(unreachable=f"1,,x,-2,\u0663,{'9' * 5000},7")) == {1, 7}


def attempt(rank, holders=(0, 1, 2), min_ranks=1, number=2, seconds=0.0, last=False, in_body=False):
    return FailedAttempt(rank, frozenset(range(3)), frozenset(holders), min_ranks, number, seconds, last, in_body)


def cut_off(seconds):
    return reports_of(3, both_ways([2], [0, 1]), cut_for=seconds)


@pytest.mark.parametrize(
    ("failed", "reports", "expected"),
    [
        (attempt(2), cut_off(4.9), Reaction.HOLD),
        (attempt(0), cut_off(4.9), Reaction.HOLD),
        (attempt(2), cut_off(5), Reaction.CUT_OFF),
        (attempt(0), cut_off(5), Reaction.VOTE),
        (attempt(2, holders=(0, 1)), cut_off(5), Reaction.CUT_OFF),
        (attempt(2, min_ranks=3), cut_off(59), Reaction.HOLD),
        (attempt(2, min_ranks=3), cut_off(61), Reaction.VOTE),
        (attempt(2), reports_of(3, failing=[2]), Reaction.VOTE),
        (attempt(2, seconds=15), reports_of(3, failing=[2]), Reaction.FAILING),
        (attempt(2, seconds=15, in_body=True), reports_of(3, failing=[2]), Reaction.VOTE),
        (attempt(2, last=True, in_body=True), reports_of(3, failing=[2]), Reaction.FAILING),
        (attempt(2, last=True, min_ranks=3), reports_of(3, failing=[2]), Reaction.VOTE),
        (attempt(2, holders=(0, 1)), reports_of(3, failing=[2]), Reaction.FAILING),
        (attempt(2, holders=(0, 1)), reports_of(3), Reaction.VOTE),
        (attempt(2, holders=(0, 1), number=3), reports_of(3), Reaction.FAILING),
        (attempt(2, holders=(0, 1), number=3), {2: HealthReport()}, Reaction.VOTE),
        (attempt(2, last=True), reports_of(3), Reaction.VOTE),
    ],
    ids=[
        "the culprit waits out a short cut",
        "so do the others",
        "the culprit of a lasting cut steps aside",
        "and the others vote",
        "so does a rank without the state",
        "below min_ranks nobody does, and the attempts slow down",
        "until the next is due",
        "a holder is allowed a few errors",
        "but not for long",
        "a loop body has all its attempts",
        "and steps aside at the last",
        "unless min_ranks needs it",
        "a newcomer with errors goes at once",
        "without evidence it tries again",
        "and gives up before the holders do",
        "unless they are only late",
        "a holder never steps aside without evidence",
    ],
)
def test_after_a_failed_attempt(failed, reports, expected):
    assert verdict(failed, reports, HEARTBEAT_TIMEOUT) is expected


def test_retries_back_off_from_the_second_failure_and_ten_attempts_outlast_a_short_outage():
    assert [backoff(failed, 5.0) for failed in range(1, 10)] == pytest.approx([0, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5, 5])
    assert backoff(10**6, 5.0) == 5.0


def test_a_quarantine_doubles_from_a_second_to_five_minutes():
    second = timedelta(seconds=1)
    timing = Timing(5 * second, 30 * second, second / 4, 300 * second, 600 * second, None)
    assert [quarantine.delay(earlier, timing) for earlier in (0, 1, 2, 8, 9, 10**6)] == [1, 2, 4, 256, 300, 300]


def test_a_long_wait_and_a_large_crew_probe_less_often():
    assert [probe_interval(waited, 8, HEARTBEAT_TIMEOUT) for waited in (0, 10, 300)] == [2, 5, 10]
    assert probe_interval(0, 640, HEARTBEAT_TIMEOUT) == 20


def test_a_loop_is_hung_only_if_it_is_quiet_and_has_kept_this_rank_waiting():
    assert is_hung(ProcessNote(quiet=300), waited=300, limit=300)
    assert not is_hung(ProcessNote(quiet=3000), waited=299, limit=300)
    assert not is_hung(ProcessNote(quiet=299), waited=3000, limit=300)
    assert not is_hung(ProcessNote(quiet=3000, waits=True), waited=3000, limit=300)


@pytest.mark.parametrize(
    ("message", "own"),
    [
        ("Connection closed by peer [10.0.0.2]:4711", False),
        ("Read error [10.0.0.2]:4711: Connection reset by peer", False),
        ("Timed out waiting 300000ms for recv operation to complete", False),
        ("NCCL error: remote process exited or there was a network error", False),
        ("while the group was made: Unable to find address for: ib7", True),
        ("CUDA error: uncorrectable ECC error encountered", True),
    ],
)
def test_what_the_failure_of_a_peer_looks_like_is_no_error_of_a_ranks_own(message, own):
    assert is_of_a_peer(message) is not own


@pytest.mark.parametrize(
    ("seen", "expected"),
    [([], []), ([9], range(30, 40)), ([9, 19, 19, 29], [39]), ([0, 10, 14, 20], range(30, 40, 2))],
    ids=["no sum", "one says nothing of the next", "one in each epoch", "two cadences"],
)
def test_a_sum_is_expected_wherever_it_fits_the_earlier_ones(seen, expected):
    cadence = quarantine.SumCadence()
    for position in seen:
        cadence = cadence.after(position)
    assert [position for position in range(30, 40) if cadence.expects(position)] == list(expected)


def test_an_address_that_a_peer_has_deleted_is_no_error_of_a_ranks_own():
    emptied = SimpleNamespace(set=lambda *_: None, multi_get=lambda keys: [b""] * len(keys), check=lambda _: False)
    with pytest.raises(CollectiveError, match="its participant has left this meeting") as raised:
        open_group(
            HashStore(),
            "e",
            0,
            2,
            watch=lambda: None,
            background=Background(),
            backend=lambda _, *others: make_gloo(emptied, *others),
        )
    assert isinstance(reason_in(raised.value), Elsewhere)
