"""Failures that others caused use up no restarts, and a job that cannot go on ends all the same."""

import logging
from datetime import timedelta
from pathlib import Path

import pytest
from torch.distributed import HashStore

import coxless
from coxless import errors
from coxless.launcher.supervisor import Kind, backoff
from coxless.launcher.watch.restarts import MOST_SERIES, SERIES, Restarts
from coxless.runtime import launchers as told
from coxless.runtime.launchers import OTHERS, OWN, REFUSED, REPLACED, Ending, cause_of, read_ending
from coxless.storage.ownership import FolderTakenError
from tests.impl.launcher.watch.launchers import Launchers

EXCUSED, CRASH = Ending(OTHERS), Ending()


def delays(endings: list[Ending], restarts: int = 1, *, each: float = 1.0, patience: float = 0.0) -> list[float]:
    """The delays of the restarts, until the rank is given up. Each life takes `each` seconds."""
    ledger, policy, found = Restarts(0), backoff(restarts), []
    for life, ending in enumerate(endings):
        delay = policy.delay(ledger.failed(1, None, each, ending, life * each))
        if delay is None or ledger.in_vain(patience, life * each):
            break
        ledger.restarted(life * each)
        found.append(delay.total_seconds())
    return found


def test_excused_failures_back_off_and_leave_the_restarts_for_the_ranks_own() -> None:
    assert delays([EXCUSED] * 3 + [CRASH, EXCUSED, CRASH]) == [0.5, 1, 2, 0.5, 0.5]


def test_no_restarts_means_none() -> None:
    assert delays([EXCUSED], restarts=0) == []


@pytest.mark.parametrize("each", [1.0, 600.0, 1e6])
def test_a_series_without_progress_ends_however_slow_it_is(each: float) -> None:
    assert len(delays([EXCUSED] * 100, restarts=50, each=each)) == SERIES


def test_a_series_lasts_as_long_as_the_other_ranks_wait_for_the_store() -> None:
    assert len(delays([EXCUSED] * 100, each=40, patience=600)) == 15


def test_a_failure_that_recurs_after_progress_counts_in_the_end() -> None:
    again = [EXCUSED._replace(progressed=True)] * 100
    assert len(delays(again)) == MOST_SERIES + 1
    assert len(delays(again, each=3600)) == 100


def test_a_death_by_a_signal_is_not_excused_by_an_earlier_error() -> None:
    assert Restarts(0).failed(None, 9, 1.0, EXCUSED, 0.0).excused == 0


@pytest.mark.parametrize(
    ("cause", "kinds"),
    [
        (OTHERS, [errors.IterationTimeoutError, errors.StoreUnreachableError, errors.IncompleteSumError]),
        (OWN, [errors.StateLostError, errors.CrewEndedError, errors.PeerUnreachableError, TimeoutError, SystemExit]),
        (REPLACED, [errors.SupersededError]),
        (REFUSED, [FolderTakenError]),
    ],
)
def test_the_error_tells_the_cause(cause: str, kinds: list[type[BaseException]]) -> None:
    assert {cause_of(kind())[0] for kind in kinds} == {cause}


def test_an_error_may_be_passed_on_but_a_bug_in_its_handler_is_the_ranks_own() -> None:
    passed_on, ends, bug = ValueError(), SystemExit(1), KeyError()
    passed_on.__cause__ = ends.__context__ = bug.__context__ = errors.IterationTimeoutError("rank 1")
    assert cause_of(passed_on) == cause_of(ends) == (OTHERS, "IterationTimeoutError: rank 1")
    assert cause_of(bug) == (OWN, "")


@pytest.mark.parametrize("text", ["", "[]", '{"cause": "others", "timeout": "x"}', '{"what": 1}', "\xff"])
def test_a_damaged_end_file_excuses_nothing(tmp_path: Path, text: str) -> None:
    (tmp_path / "end").write_text(text, encoding="latin-1")
    assert read_ending(tmp_path / "end") == read_ending(tmp_path / "missing") == CRASH


@pytest.mark.parametrize(("variables", "warnings"), [({}, 1), ({"LOCAL_RANK": "1"}, 0), ({told.MEMBER_FILE: "m"}, 0)])
def test_under_torchrun_one_rank_of_a_machine_warns_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, variables: dict[str, str], warnings: int
) -> None:
    told._warn_of_torchrun.cache_clear()
    for name, value in ({"TORCHELASTIC_RUN_ID": "none", "LOCAL_RANK": "0"} | variables).items():
        monkeypatch.setenv(name, value)
    with caplog.at_level(logging.WARNING):
        for _ in range(2):
            coxless.join(HashStore(), rank=0, world_size=1).leave()
    assert caplog.text.count("under torchrun this job does not survive the death of a rank") == warnings


WAYS_TO_END = {
    "with": "with join(timeout=0.3) as crew:\n    crew.advance()",
    "uncaught": "join(timeout=0.3).advance()",
    "exit": "try:\n    join(timeout=0.3).advance()\nexcept RuntimeError:\n    sys.exit(3)",
}


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.parametrize("way", WAYS_TO_END)
def test_a_rank_whose_peer_never_comes_ends_after_a_series(
    launchers: Launchers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    monkeypatch.setattr("coxless.launcher.watch.restarts.SERIES", 2)
    options = {"store": f"file://{tmp_path}/store", "restart": backoff(1, first=timedelta(0))}
    launcher = launchers.start(WAYS_TO_END[way], ranks=1, world_size=2, **options)
    assert launchers.finish() == [1]
    assert len(launcher.of(Kind.RESTARTED)) >= 2
    assert "without any progress, last with " in launcher.of(Kind.GAVE_UP)[0].detail


@pytest.mark.processes
@pytest.mark.long
def test_a_bug_after_a_timeout_that_was_caught_counts(launchers: Launchers, tmp_path: Path) -> None:
    code = "try:\n    join(timeout=0.3).advance()\nexcept RuntimeError:\n    pass\n1 / 0"
    options = {"store": f"file://{tmp_path}/store", "restart": backoff(1, first=timedelta(0))}
    launcher = launchers.start(code, ranks=1, world_size=2, **options)
    assert launchers.finish() == [1]
    assert len(launcher.of(Kind.RESTARTED)) == 1
