"""What is said about a crew, from looks that are made up here. No store and no clock is needed."""

from typing import Any

import pytest
from rich.console import Console

from coxless.cli.crew_status.diagnosis import report_on
from coxless.cli.crew_status.look import Look
from coxless.cli.crew_status.observation import Observation, observe
from coxless.cli.crew_status.report import Report, Slowest
from coxless.cli.crew_status.screen import screen_of
from coxless.protocol.notes import ProcessNote, encode_note, parse_note
from coxless.protocol.values import Beat, Flag, Listed, Member, Record, Signature, encode_members, epoch_of

MEMBERS = tuple(Listed(Member(rank, 1, "ab"), holds=True) for rank in range(3))
EPOCH = epoch_of(1, encode_members(MEMBERS))


def note(rank: int, **fields: Any) -> ProcessNote:
    fields = {"world_size": 3, "first": 1, "host": "node1", "pid": 100 + rank, **fields}
    return ProcessNote(member=f"{rank}.1-ab", **fields)


def look(k: int = 17, *, arrived: str = "", beats: dict[int, Any] | None = None, **fields: Any) -> Look:
    """A crew of three at iteration k. `arrived`: the ranks that have signed. `beats`: number or mark of each rank."""
    beats = {0: 1, 1: 1, 2: 1, **(beats or {})}
    flag: Flag = "o"
    members = MEMBERS if k else ()
    record = Record("ab", k, EPOCH if k else "0", bool(k), not k, MEMBERS[0].member if k else None)
    return Look(
        **{
            "keys": 20,
            "run": "job",
            "record": record,
            "members": members,
            "signatures": tuple(Signature(MEMBERS[int(rank)].member, flag) for rank in arrived),
            "heartbeats": {
                MEMBERS[rank].member: str(Beat(beat, k, 0.0)) if isinstance(beat, int) else beat
                for rank, beat in beats.items()
                if beat is not None
            },
            "notes": {rank: note(rank) for rank in range(3)},
            **fields,
        }
    )


def report(*looks: tuple[float, Look]) -> Report:
    seen: Observation | None = None
    for at, found in looks:
        seen = observe(seen, found, at)
    assert seen is not None
    return report_on(seen, "host:1")


def screen(said: Report, width: int = 80, lines: int | None = None) -> str:
    console = Console(width=width, color_system=None)
    with console.capture() as captured:
        console.print(screen_of(said, lines=lines))
    return captured.get()


def stuck(seconds: float = 8.0, **fields: Any) -> Report:
    """Ranks 0 and 1 send heartbeats during these seconds, and rank 2 only if `beats` says so."""
    beats = fields.pop("beats", {})
    return report((0.0, look(**fields)), (seconds, look(**fields, beats={0: 2, 1: 2, **beats})))


@pytest.mark.parametrize(
    ("said", "ranks", "reason", "advice"),
    [
        (
            stuck(arrived="01"),
            (2,),
            "iteration 18 waits for rank 2 (silent for 8 s or more)",
            "rank 2: dead or frozen, or the network is gone. After a heartbeat_timeout of 30 s the others go on",
        ),
        (
            stuck(arrived="01", beats={2: 2}, notes={2: note(2, quiet=300, place="train.py:42 in load")}),
            (2,),
            "iteration 18 waits for rank 2 (it sends heartbeats, but its training loop has not called the crew for "
            "300 s: it is at train.py:42 in load)",
            "rank 2: a long step, or a hang. See where: py-spy dump --pid 102, on node1",
        ),
        (
            stuck(beats={2: 2}, notes={0: note(0), 1: note(1), 2: note(2, quiet=300)}),
            (2,),
            "iteration 17 cannot end without rank 2 (it sends heartbeats, but its training loop has not called the "
            "crew for 300 s): the others wait for it in a collective, or compute",
            "rank 2: a long step, or a hang.",
        ),
        (
            stuck(beats={2: 2}, notes={rank: note(rank, quiet=40) for rank in range(3)}),
            (),
            "all ranks are in the loop body of iteration 17, for 40 s or more",
            "If no step should take so long, see what a rank does: py-spy dump --pid 100, on node1",
        ),
        (
            stuck(arrived="01", beats={2: "dead"}, notes={rank: note(rank, min_ranks=3) for rank in range(3)}),
            (2,),
            "iteration 18 waits for more ranks: 2 present, min_ranks is 3 (rank 2 died or left)",
            "Start the ranks that are missing again.",
        ),
    ],
    ids=["silent", "hung at the barrier", "hung in a collective", "a long step", "too few"],
)
def test_what_a_crew_waits_for(said: Report, ranks: tuple[int, ...], reason: str, advice: str) -> None:
    assert said.state == "waiting" and said.waiting is not None
    assert (said.waiting.ranks, said.waiting.reason) == (ranks, reason)
    assert said.waiting.advice[0].startswith(advice)


def test_founding_names_the_ranks_that_never_joined() -> None:
    said = stuck(k=0, arrived="0", beats={1: None, 2: None}, abandoned=frozenset({2}))
    assert said.state == "founding" and said.waiting is not None
    assert said.summary == (
        "founding waits for rank 1 (never joined), rank 2 (never joined, and will not be started again)"
    )
    assert said.waiting.advice[1] == "After a join_timeout of 300 s the crew begins with rank 0."


def test_a_crew_that_moves_on_waits_for_nobody() -> None:
    said = report((0.0, look(17, counted=2)), (1.0, look(37, counted=1)))
    assert (said.state, said.rate, said.waiting) == ("running", 20.0, None)
    assert report((0.0, look(17))).state == "running", "one look cannot tell that it waits"
    assert (said.committed, said.failed) == (36, 0)


def test_updates_are_counted_up_to_the_heartbeat_that_tells_of_them() -> None:
    """Whether those since then have failed is not known yet."""
    beats = {MEMBERS[rank].member: str(Beat(1, 30, 0.0)) for rank in range(3)}
    said = report((0.0, look(37, heartbeats=beats, notes={rank: note(rank, failed=2) for rank in range(3)})))
    assert (said.committed, said.failed) == (27, 2)
    assert "at least 27 committed, 2 failed" in screen(said)


def test_the_rank_for_which_the_others_wait_in_each_step_is_named() -> None:
    def slowest(*waited: float) -> Slowest | None:
        notes = {rank: note(rank, step=0.3, waited=seconds) for rank, seconds in enumerate(waited)}
        return report((0.0, look(17)), (1.0, look(20, notes=notes))).slowest

    named = slowest(0.14, 0.02, 0.12)
    assert named is not None
    assert (named.rank, named.step, round(named.waited, 3)) == (1, 0.3, 0.11)
    assert slowest(0.02, 0.03, 0.04) is None, "all are alike"
    assert slowest(0.2, 0.0) is None, "one rank has not said so far how long it waits"


def test_the_age_of_a_heartbeat_is_by_the_clock_of_whoever_looks() -> None:
    """The beats carry wall clocks from 1970, which count for nothing."""
    first, last = look(beats={0: 1}), look(beats={0: 2})
    rank0, rank1, _ = report((0.0, first), (1.0, last), (3.0, last)).processes
    assert (rank0.heartbeat_age, rank0.heartbeat_age_is_exact, rank0.heartbeat) == (2.0, True, "beating")
    assert (rank1.heartbeat_age, rank1.heartbeat_age_is_exact, rank1.heartbeat) == (3.0, False, "beating")


def test_a_crew_whose_ranks_have_died_has_ended() -> None:
    assert report((0.0, look(beats=dict.fromkeys(range(3), "dead")))).summary == (
        "no rank is left at iteration 17: all have died"
    )
    said = report((0.0, look(beats={0: "left", 1: "left", 2: "dead"})))
    assert said.summary == "no rank is left at iteration 17: rank 2 died, and the others have left"


def test_a_rank_that_waits_to_join_does_not_hide_who_hangs() -> None:
    """Regression: as somebody was at the barrier, all members counted as missing there."""
    notes = {0: note(0), 1: note(1), 2: note(2, quiet=70)}
    joiner = Signature(Member(3, 1, "cd"), "j")
    said = stuck(beats={2: 2}, notes=notes, signatures=(joiner,))
    assert said.waiting is not None
    assert said.waiting.ranks == (2,)
    assert said.processes[-1].arrived_for == 8.0


def test_a_restarted_rank_is_shown_beside_the_process_that_it_replaces() -> None:
    new = Member(2, 2, "cd")
    found = look(arrived="01", beats={2: "dead"})
    found = found._replace(signatures=(*found.signatures, Signature(new, "j")))
    processes = report((0.0, found)).processes
    assert [(p.rank, p.takes_part, p.heartbeat) for p in processes[2:]] == [(2, True, "dead"), (2, False, "none")]


def test_a_rank_that_is_gone_is_still_shown() -> None:
    """Its heartbeat is deleted soon after the others have gone on. The note about its process stays."""
    members = MEMBERS[:2]
    epoch = epoch_of(3, encode_members(members))
    record = Record("ab", 17, epoch, True, False, members[0].member)
    gone = report((0.0, look(beats={2: None}, record=record, members=members)))
    assert [(p.rank, p.takes_part, p.heartbeat, p.pid) for p in gone.processes[1:]] == [
        (1, True, "beating", 101),
        (2, False, "none", 102),
    ]


@pytest.mark.parametrize("width", [80, 200])
def test_the_screen_fits_the_terminal_and_names_the_rank(width: int) -> None:
    text = screen(stuck(arrived="01"), width)
    assert max(map(len, text.splitlines())) <= width
    assert "waiting: iteration 18 waits for rank 2 (silent for 8 s or more)" in text
    assert "missing" in text and "arrived 8 s ago" in text


def test_of_many_ranks_a_small_screen_shows_those_that_are_missing() -> None:
    members = tuple(Listed(Member(rank, 1, "ab"), holds=True) for rank in range(500))
    epoch = epoch_of(1, encode_members(members))
    record = Record("ab", 17, epoch, True, True, members[0].member)
    arrived = tuple(Signature(member, "o") for member, _ in members if member.rank != 321)
    found = look()._replace(record=record, members=members, signatures=arrived, notes={}, heartbeats={})
    text = screen(report((0.0, found), (8.0, found)), lines=24)
    assert len(text.splitlines()) <= 24
    assert " 321  1-ab" in text


def test_a_note_of_another_version_is_read_as_far_as_it_is_known() -> None:
    assert parse_note(encode_note(note(1))) == note(1)
    assert parse_note('{"member":"1.1-ab","pid":7,"colour":"red","join_timeout":5}') == ProcessNote(
        member="1.1-ab", pid=7, join_timeout=5.0
    )
    for text in ("", "[]", "{", "{}", '{"member":"x"}', '{"member":"1.1-ab","pid":"7"}', "[" * 60_000):
        assert parse_note(text) is None


def test_ranks_that_wait_for_a_return_are_not_taken_for_slow() -> None:
    notes = {rank: note(rank, waits=True, quiet=20) for rank in range(3)} | {3: note(3, first=0)}
    waiting = stuck(beats={2: 2}, notes=notes).waiting
    assert waiting is not None
    assert (waiting.ranks, waiting.reason) == ((3,), "the ranks of iteration 17 wait for rank 3 to come back")


def test_a_rank_that_restarts_is_not_advised_to_be_started() -> None:
    notes = {rank: note(rank, min_ranks=3) for rank in range(3)}
    waiting = stuck(arrived="01", beats={2: "dead"}, notes=notes, restarted=frozenset(["2.1-ab"])).waiting
    assert waiting is not None and waiting.reason.endswith("(rank 2 restarting)") and not waiting.advice
