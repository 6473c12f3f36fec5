"""Whether a store is free for another run: one check after the other, on a virtual clock.

Whole crews are in test_run_identity.py.
"""

import pytest
import torch.distributed as dist

import coxless
from coxless.errors import CorruptStoreError
from coxless.protocol import keys
from coxless.protocol.operations import ConnectionBroken
from coxless.protocol.values import Beat, Listed, Member, Record, Signature, encode_members, epoch_of, genesis
from coxless.runtime.run_identity import Claim, Wanted, generation_of
from coxless.stores.connection import Connection
from tests.impl.crews import inside, keys_inside
from tests.impl.virtual import Clock


class Looks:
    """A claim on a store in memory. The test makes its checks one by one."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.clock = Clock().installed(monkeypatch, "runtime.run_identity")
        self.store = dist.HashStore()
        self.connection = Connection(self.store)

    def claim(self, run: str | None, *, restarted: bool = False) -> Claim:
        return Claim(self.connection, Wanted(run, restarted), "here", timeout=10.0, longest_gap=5.0)

    def used_by(self, run: str, *heartbeats: str | None) -> list[Member]:
        """A crew of the run has decided iteration 3; these are the heartbeats of its members."""
        members = [Member(rank, 1, "a") for rank in range(len(heartbeats))]
        listed = encode_members(tuple(Listed(member, True) for member in members))
        epoch = epoch_of(1, listed)
        self.store.set(keys.RUN, run)
        own = inside(self.store, run)
        own.set(keys.REGISTER, str(Record(generation_of(run), 3, epoch, True, False, members[0])))
        own.set(keys.members(epoch), listed)
        for member, heartbeat in zip(members, heartbeats, strict=True):
            if heartbeat is not None:
                own.set(keys.heartbeat(member), heartbeat)
        return members


@pytest.fixture
def looks(monkeypatch: pytest.MonkeyPatch) -> Looks:
    return Looks(monkeypatch)


BEAT = str(Beat(4, 3, 0.0))


def test_an_empty_store_is_ours(looks: Looks) -> None:
    assert looks.claim("a").settle() == "a"
    assert looks.claim("a").settle() == "a"
    agreed = looks.claim(None).settle()
    assert agreed == "a", "whoever names none takes part in what there is"


def test_ranks_without_a_name_agree_on_one(looks: Looks) -> None:
    agreed = {looks.claim(None).settle() for _ in range(3)}
    assert len(agreed) == 1
    assert str(agreed.pop()).startswith("agreed-")


def test_another_run_is_refused_as_soon_as_somebody_of_it_gives_a_sign_of_life(looks: Looks) -> None:
    members = looks.used_by("job-17", BEAT, BEAT)
    claim = looks.claim("job-18")
    assert claim.settle() is None
    inside(looks.store, "job-17").set(keys.heartbeat(members[1]), str(Beat(5, 3, 0.0)))
    with pytest.raises(
        coxless.OtherRunError,
        match="used by run 'job-17', whose rank 1 has just given a sign of life; this is run 'job-18': give it",
    ):
        claim.settle()
    assert looks.store.get(keys.RUN) == b"job-17"


def test_a_run_that_has_finished_is_in_nobodys_way(looks: Looks) -> None:
    looks.used_by("job-17", "left", "left")
    assert looks.claim("job-18").settle() == "job-18"
    assert keys_inside(looks.store, "job-17") == []
    assert looks.store.get(keys.RUN) == b"job-18"


def test_a_run_whose_ranks_are_all_marked_dead_is_over_at_once(looks: Looks) -> None:
    looks.used_by("job-17", "dead", "left")
    assert looks.claim("job-18").settle() == "job-18"


def test_a_run_that_died_is_over_after_the_heartbeat_timeout(looks: Looks) -> None:
    looks.used_by("job-17", BEAT, None, "left")
    claim = looks.claim("job-18")
    for _ in range(11):
        assert claim.settle() is None
        looks.clock.now += 0.95
    looks.clock.now += 0.1
    assert claim.settle() == "job-18"


def test_time_in_which_nobody_could_look_is_nobodys_silence(looks: Looks) -> None:
    looks.used_by("job-17", BEAT)
    claim = looks.claim("job-18")
    assert claim.settle() is None
    looks.clock.now += 1000  # this process was frozen
    assert claim.settle() is None


def test_a_run_that_has_only_been_named_is_waited_for(looks: Looks) -> None:
    """Its first rank may be about to found it."""
    looks.store.set(keys.RUN, "job-17")
    claim = looks.claim("job-18")
    assert claim.settle() is None
    looks.clock.now += 4
    assert claim.settle() is None
    looks.used_by("job-17", BEAT)
    with pytest.raises(coxless.OtherRunError, match="whose rank 0 has just given"):
        claim.settle()


def test_a_run_that_was_only_ever_named_is_over_in_the_end(looks: Looks) -> None:
    looks.store.set(keys.RUN, "job-17")
    claim = looks.claim("job-18")
    settled = [None] * 2
    while settled[-1] is None:
        settled.append(claim.settle())  # type: ignore[arg-type]
        looks.clock.now += 4
        assert len(settled) < 9
    assert settled[-1] == "job-18"


def test_of_two_runs_that_come_at_once_one_has_the_store(looks: Looks) -> None:
    looks.used_by("old", "left")
    first, second = looks.claim("a"), looks.claim("b")
    assert first.settle() == "a"
    looks.used_by("a", BEAT)
    assert second.settle() is None
    looks.used_by("a", str(Beat(5, 3, 0.0)))
    with pytest.raises(coxless.OtherRunError, match="used by run 'a'"):
        second.settle()


def test_whoever_was_quicker_has_the_store(looks: Looks, monkeypatch: pytest.MonkeyPatch) -> None:
    """Both have seen that the old run is over; only one of them may follow it."""
    looks.used_by("old", "left")
    claim, name = looks.claim("a"), looks.connection.claim

    def outrun(expected: str, run: str) -> str:
        if expected:
            looks.store.set(keys.RUN, "b")
        return name(expected, run)

    monkeypatch.setattr(looks.connection, "claim", outrun)
    assert claim.settle() is None
    assert looks.store.get(keys.RUN) == b"b"


def test_the_silence_of_one_run_does_not_count_against_another(looks: Looks) -> None:
    claim = looks.claim("a")
    for run in ("old", "new"):
        looks.used_by(run, BEAT)
        for _ in range(3):
            assert claim.settle() is None
            looks.clock.now += 4


def test_a_rank_that_leaves_gives_no_sign_of_life(looks: Looks) -> None:
    looks.used_by("old", BEAT, BEAT, BEAT)
    claim = looks.claim("a")
    assert claim.settle() is None
    looks.used_by("old", "left", "dead", BEAT)
    assert claim.settle() is None
    looks.used_by("old", "left", "dead", "left")
    assert claim.settle() == "a"


def test_one_rank_that_died_long_ago_is_not_the_end_of_its_run(looks: Looks, monkeypatch: pytest.MonkeyPatch) -> None:
    looks.used_by("old", BEAT, BEAT)
    claim = looks.claim("a")
    monkeypatch.setattr(claim, "_refuse_the_living", lambda theirs, values: None)
    for number in range(10):
        looks.used_by("old", BEAT, str(Beat(5 + number, 3, 0.0)))
        assert claim.settle() is None
        looks.clock.now += 4


def test_who_has_signed_in_to_found_a_run_lives(looks: Looks) -> None:
    looks.store.set(keys.RUN, "new")
    own, member = inside(looks.store, "new"), Member(1, 1, "a")
    own.set(keys.REGISTER, str(genesis(generation_of("new"))))
    own.set(keys.arrived(0), str(Signature(member, "j")))
    own.set(keys.heartbeat(member), BEAT)
    claim = looks.claim("a")
    assert claim.settle() is None
    own.set(keys.heartbeat(member), str(Beat(5, 0, 0.0)))
    with pytest.raises(coxless.OtherRunError, match="used by run 'new', whose rank 1"):
        claim.settle()


def test_of_a_run_that_is_over_the_addresses_go_too_and_what_is_of_others_stays(looks: Looks) -> None:
    looks.used_by("old", "left")
    looks.store.set("process_group:1-abc:1/0/1", "an address")
    looks.store.set("of somebody else", "x")
    assert looks.claim("a").settle() == "a"
    assert sorted(looks.store.list_keys()) == [keys.RUN, "of somebody else"]


def test_without_a_name_a_new_process_founds_anew_where_all_is_over_and_a_restarted_one_learns_that_it_is(
    looks: Looks,
) -> None:
    looks.used_by("agreed-1", "left", "left")
    assert looks.claim(None, restarted=True).settle() == "agreed-1"
    new = looks.claim(None).settle()
    assert new != "agreed-1"
    looks.used_by("agreed-2", BEAT, "dead")
    assert looks.claim(None).settle() == "agreed-2", "somebody may live"


def test_a_foreign_name_is_told(looks: Looks) -> None:
    looks.store.set(keys.RUN, "a\nb")
    with pytest.raises(CorruptStoreError, match="coxless_run"):
        looks.claim("x").settle()


def test_a_store_that_breaks_meanwhile_changes_nothing(looks: Looks) -> None:
    looks.used_by("job-17", "left")
    claim = looks.claim("job-18")
    looks.connection.broken = True
    with pytest.raises(ConnectionBroken):
        claim.settle()
    assert looks.store.get(keys.RUN) == b"job-17"


def test_the_wait_for_another_run_is_logged_once_after_a_second(looks: Looks, caplog: pytest.LogCaptureFixture) -> None:
    looks.used_by("old", BEAT)
    looks.clock.now = 0.5
    claim, lines = looks.claim("new"), []
    for looks.clock.now in (0.5, 1.5, 1.75, 3.0):
        assert claim.settle() is None
        lines.append(len(caplog.messages))
    assert lines == [0, 0, 1, 1]
    assert "used by run 'old', this is run 'new': waiting for at most 10 s" in caplog.text
