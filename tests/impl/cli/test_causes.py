"""Which cause `coxless status` names, from looks that are made up here: ranks 0, 1 and 2 on the hosts h0, h1 and h2."""

from dataclasses import asdict
from typing import Any

import pytest

from coxless.cli.crew_status.report import Report
from coxless.protocol.notes import CUT_OFF, HUNG, Eviction, HealthReport, ProcessNote
from coxless.protocol.values import Record, encode_members, epoch_of
from coxless.stores.etcd.space import FULL
from tests.impl.cli.test_diagnosis import MEMBERS, look, note, report, screen, stuck

K = 17
NO_INTERFACE = "GLOO_SOCKET_IFNAME is 'ib0', and host h2 has no interface 'ib0'"


def notes(**of_rank_2: Any) -> dict[int, ProcessNote]:
    return {rank: note(rank, **{"host": f"h{rank}", **(of_rank_2 if rank == 2 else {})}) for rank in range(3)}


def health(*unreachable: str | None, iteration: int = K, **of_rank_2: Any) -> dict[int, HealthReport]:
    """For each rank, whom it does not reach; None: it has not reported."""
    found = {
        rank: HealthReport(f"{rank}.1-ab", f"h{rank}", f"10.0.0.{rank}", 1, iteration, ranks, 4.0, 0, "no answer")
        for rank, ranks in enumerate(unreachable)
        if ranks is not None
    }
    return {rank: each._replace(**of_rank_2) if rank == 2 else each for rank, each in found.items()}


def waiting(**fields: Any) -> Report:
    return stuck(**{"beats": {2: 2}, "notes": notes(), **fields})


def without_rank_2(**fields: Any) -> Report:
    """The crew trains on, since iteration K + 1."""
    members = MEMBERS[:2]
    epoch = epoch_of(K + 1, encode_members(members))
    fields = {"members": members, "notes": notes(), **fields}
    looks = [look(k, record=Record("ab", k, epoch, True, False, members[0].member), **fields) for k in (30, 40)]
    return report((0.0, looks[0]), (1.0, looks[1]))


def causes(said: Report) -> list[tuple[str, tuple[int, ...]]]:
    return [(cause.kind, cause.ranks) for cause in said.causes]


@pytest.mark.parametrize("reports", [("2", "2", "0,1"), (None, None, "0,1"), ("2", "2", None), ("2", None, "0,1")])
@pytest.mark.parametrize("arrived", ["", "2", "0"])
def test_a_host_that_is_cut_off_is_named_whoever_has_reported_or_arrived(
    reports: tuple[str | None, ...], arrived: str
) -> None:
    said = waiting(health=health(*reports), arrived=arrived)
    assert causes(said) == [("cut_off", (2,))]
    assert said.waiting is not None and said.waiting.ranks == (2,)
    assert said.summary.startswith("iteration 17 cannot end: the network has cut off rank 2 on h2 from ranks 0, 1")


def test_of_a_link_that_is_cut_no_end_is_blamed() -> None:
    said = waiting(health=health("", "2", "1"))
    assert causes(said) == [("link_down", (1, 2))]
    assert said.waiting is not None and said.waiting.ranks == ()
    assert "the network is cut between rank 1 on h1 and rank 2 on h2 for 4 s" in said.summary


def test_probes_that_fail_at_a_silent_rank_are_no_cut() -> None:
    said = stuck(notes=notes(), health=health("2", "2", None), arrived="01")
    assert (said.causes, said.summary) == ((), "iteration 18 waits for rank 2 (silent for 8 s or more)")


@pytest.mark.parametrize(
    "old",
    [
        {"health": health("2", "2", "0,1", iteration=K - 1)},
        {"health": health("", "", "0,1", member="2.0-ab")},
        {"health": health("2", "2", "", iteration=3, address="", own_errors=1, reason=NO_INTERFACE)},
        {"health": health("", "", "", address="127.0.0.1")},
        {"evictions": {2: Eviction("2.1-ab", K - 1, CUT_OFF, "old")}},
        {"storage": {0: ""}},
        {"replaced": {2: note(2)}},
    ],
    ids=["healed", "another process", "repaired", "an unused loopback", "it is back", "a mount", "replaced again"],
)
def test_what_is_over_blames_nobody(old: dict[str, Any]) -> None:
    assert waiting(**old).causes == ()


@pytest.mark.parametrize(
    ("cause", "fields", "text"),
    [
        (CUT_OFF, {}, "rank 2 is in quarantine: why"),
        (HUNG, {}, "rank 2 is evicted: why"),
        (CUT_OFF, {"beats": {2: "dead"}}, "rank 2 was evicted, and has ended: why"),
        (
            HUNG,
            {"notes": {2: ProcessNote("2.2-ab")}},
            "rank 2 was evicted, and is started again: why",
        ),
    ],
)
def test_a_crew_that_goes_on_says_why_a_rank_is_out(cause: str, fields: dict[str, Any], text: str) -> None:
    said = without_rank_2(evictions={2: Eviction("2.1-ab", K, cause, "why")}, health=health("2", "2", "0,1"), **fields)
    assert (said.state, [each.text for each in said.causes]) == ("running", [text])


def test_an_eviction_is_forgotten_when_the_rank_has_taken_part_since() -> None:
    marks = {2: Eviction("2.1-ab", 5, CUT_OFF, "why")}
    assert without_rank_2(evictions=marks, notes=notes(first=9), beats={2: "dead"}).causes == ()


def test_a_rank_that_waits_in_a_collective_is_not_blamed_with_the_one_that_hangs() -> None:
    said = waiting(arrived="0", notes=notes(quiet=70))
    assert said.waiting is not None and said.waiting.ranks == (2,)


def test_an_interface_that_does_not_exist_is_named_after_its_rank_has_ended() -> None:
    reports = health(None, None, "", address="", own_errors=1, reason=NO_INTERFACE)
    (cause,) = without_rank_2(health=reports, beats={2: "dead"}).causes
    assert (cause.kind, cause.text) == ("interface", f"rank 2 on h2 cannot connect: {NO_INTERFACE}")


def test_a_loopback_address_is_the_cause_and_not_the_links_that_it_cuts() -> None:
    reports = health("2", "2", "", address="127.0.1.1")
    for said in (waiting(health=reports), without_rank_2(health=reports, beats={2: "dead"})):
        assert causes(said) == [("interface", (2,))]
        assert said.causes[0].advice.startswith("Set GLOO_SOCKET_IFNAME there")


def test_ranks_that_have_ended_at_their_loopback_before_any_probe_are_named() -> None:
    reports = {rank: each._replace(address="127.0.0.1") for rank, each in health("", "", "", iteration=0).items()}
    ended = report((0.0, look(1, health=reports, notes=notes(), beats=dict.fromkeys(range(3), "left"))))
    assert causes(ended) == [("interface", (0, 1, 2))]
    trained = without_rank_2(health=reports, notes=notes(step=0.1), beats={2: "dead"})
    assert trained.causes == (), "its backend does not use that address"


def test_errors_are_blamed_on_a_rank_unless_all_have_them() -> None:
    reports = health("", "", "", own_errors=3, reason="CUDA error")
    assert causes(waiting(health=reports)) == [("failing", (2,))]
    everywhere = {rank: each._replace(own_errors=3) for rank, each in reports.items()}
    assert causes(waiting(health=everywhere)) == [("failing", ())]


def test_a_mount_that_hangs_is_named_and_is_the_reason_only_if_its_rank_is_waited_for() -> None:
    hangs = "the checkpoint folder /c hangs"
    assert hangs in waiting(storage={2: hangs}, arrived="01").summary
    elsewhere = waiting(storage={0: hangs}, arrived="01")
    assert (causes(elsewhere), hangs in elsewhere.summary) == ([("checkpoint", (0,))], False)


def test_of_two_launchers_with_one_rank_both_hosts_are_named() -> None:
    said = without_rank_2(notes={2: ProcessNote("2.2-ab", "h3")}, replaced={2: notes()[2]})
    assert [cause.text for cause in said.causes] == [
        "two launchers have started rank 2: the one on h3 has replaced the one on h2"
    ]


def test_with_a_full_etcd_no_rank_is_blamed_for_its_silence() -> None:
    said = stuck(arrived="01", lack_of_space=FULL, health=health("2", "2", None))
    assert (causes(said), said.summary) == ([("store_full", ())], f"iteration 17 cannot end: {FULL}")
    assert said.waiting is not None and said.waiting.ranks == ()
    assert report((0.0, look()._replace(run=None, lack_of_space=FULL))).summary == FULL


def test_the_screen_shows_each_cause_once_and_obeys_no_control_character() -> None:
    said = waiting(health=health("2", "2", "0,1", reason="\x1b[2J"), lack_of_space="etcd's database has 1.71 GiB")
    text = screen(said, width=300)
    assert [text.count(words) for words in ("has cut off", "1.71 GiB", r"\x1b[2J", "\x1b")] == [1, 1, 1, 0]
    assert [each["kind"] for each in asdict(said)["causes"]] == ["cut_off", "store_nearly_full"]
