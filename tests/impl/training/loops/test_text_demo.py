"""The demo that learns to write: what it claims, and itself with real processes and real kills."""

from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
from examples.text.demo import Plan, run
from examples.text.history import End, History, Kill, Update
from examples.text.verdict import checks

EVERY, UPDATES = 10, 40


def part(positions: range, kills: Sequence[Kill] = (), absent: tuple[int, range] = (0, range(0))) -> History:
    """A start in which three ranks make these updates, but one of them is absent for a while."""
    rank, away = absent
    ranks = {position: tuple({0, 1, 2} - ({rank} if position in away else set())) for position in positions}
    return History(kills, updates={position: Update(ranks[position], 4 - position / 20) for position in positions})


def story() -> tuple[History, History, History]:
    """All is well: rank 0 dies and returns, then everything dies, and goes on from the checkpoint."""
    first = part(range(26), [Kill(0, 11), Kill(None, 26)], (0, range(11, 15)))
    second, usual = part(range(20, UPDATES), [Kill(1, 31)], (1, range(31, UPDATES))), part(range(UPDATES))
    second.ends = {0: End("same", 2.0), 2: End("same", 2.0)}
    usual.ends = {0: End("other", 2.01)}
    return first, second, usual


def denied(first: History, second: History, usual: History) -> list[str]:
    return [check.claim for check in checks(UPDATES, EVERY, first, second, usual) if not check.holds]


@pytest.mark.slow
def test_all_claims_hold_when_all_is_well() -> None:
    assert denied(*story()) == []


def lost(first: History, second: History, usual: History) -> None:
    del second.updates[35]


def older_checkpoint(first: History, second: History, usual: History) -> None:
    second.updates = part(range(12, 20)).updates | second.updates


def alone(first: History, second: History, usual: History) -> None:
    """The job ends with the rank that was killed."""
    second.kills = [Kill(1, UPDATES)]


def other_bits(first: History, second: History, usual: History) -> None:
    second.updates[22] = second.updates[22]._replace(loss=second.updates[22].loss + 1e-15)


def other_weights(first: History, second: History, usual: History) -> None:
    second.ends[2] = End("others", 2.0)


def worse(first: History, second: History, usual: History) -> None:
    usual.ends[0] = End("other", 1.9)


def nothing_learned(first: History, second: History, usual: History) -> None:
    for history in (second, usual):
        history.ends = {rank: end._replace(held_out=4.0) for rank, end in history.ends.items()}


def failed(first: History, second: History, usual: History) -> None:
    second.code = 1


@pytest.mark.parametrize(
    ("change", "claim"),
    [
        (lost, "the job makes all updates"),
        (failed, "the job makes all updates"),
        (alone, "rank 1 is killed after 40 updates: the others go on"),
        (older_checkpoint, "everything is killed after 26 updates: at most 10 are made again"),
        (other_bits, "where the same ranks make the same updates after the restart, the loss has the same bits"),
        (other_weights, "the ranks end with equal weights"),
        (worse, "the loss is that of the job without faults"),
        (nothing_learned, "the model has learned more than how often each character occurs"),
    ],
)
def test_a_claim_that_is_wrong_is_denied(change: Callable[[History, History, History], None], claim: str) -> None:
    told = story()
    change(*told)
    assert denied(*told) == [claim]


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("quick_processes")
def test_the_demo_goes_on_after_the_death_of_everything(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    faults = ((0.3, 1), (0.7, None))
    plan = Plan(tmp_path, ranks=2, updates=24, every=12, limit=240, compare=False, first=faults, second=())
    good = run(plan)
    said = capsys.readouterr().out
    assert good, said
    assert "The model writes:" in said
    assert "SIGKILL to the supervisor, the store and all ranks" in said
    assert "rank 1 is killed" in (tmp_path / "loss.svg").read_text()
