"""The metrics: what is counted, how the ranks of `coxless run` share it, and the page that Prometheus reads."""

import logging
import os
import re
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.distributed import HashStore

import coxless
from coxless.cli.crew_status.diagnosis import report_on
from coxless.cli.crew_status.look import look_at
from coxless.cli.crew_status.observation import observe
from coxless.cli.crew_status.source import Source
from coxless.errors import AddressError, CoxlessError
from coxless.events import EVENTS, happened
from coxless.metrics import serving, sharing
from coxless.metrics.catalogue import (
    _COUNTED,
    ITERATION,
    METRICS,
    PARTICIPANTS,
    PHASES,
    POSITION,
    RECOVERY,
    UPDATES,
    Key,
    Metric,
    additions,
)
from coxless.metrics.counts import COUNTS, Counts
from coxless.metrics.pace import Pace, Step
from coxless.metrics.sharing import FOLDER, Collected
from coxless.training import DataParallel
from tests.impl.crews import crew_of, in_threads

parser = pytest.importorskip("prometheus_client.parser", reason="prometheus-client is not installed")

ROOT = Path(__file__).parents[3]
logger = logging.getLogger(__name__)


def full_name(metric: Metric) -> str:
    """Its name in Prometheus, whose client gives each counter an ending."""
    return metric.name + "_total" * (metric.kind == "counter")


@pytest.fixture(autouse=True)
def _from_zero() -> Iterator[None]:
    COUNTS.begin()
    yield
    COUNTS.begin()


def scrape(url: str) -> dict[tuple[str, ...], float]:
    """Every number on the page, by its name and the values of its labels, which are sorted by their names."""
    with urllib.request.urlopen(url, timeout=30) as reply:
        page = reply.read().decode()
    return {
        (sample.name, *sample.labels.values()): sample.value
        for family in parser.text_string_to_metric_families(page)
        for sample in family.samples
    }


def test_a_step_is_measured_from_decision_to_decision() -> None:
    """Steps of 2 s, of which a rank waits 0.3 s in `advance` and 0.2 s in a collective."""
    pace, now = Pace(), 100.0
    for number in range(1, 6):
        pace.in_collectives += 0.2
        if number == 1:
            pace.epoch_began = now + 9.9
            now += 9.7  # founding
        pace.note((now, now + 0.3, pace.in_collectives, number, number > 1))
        now += 2.0
    assert pace.look(3)
    assert pace.step() == pytest.approx(Step(2.0, 0.5))
    assert pace.step() is None, "nothing has happened since"
    totals, states = COUNTS.copy()
    assert totals[Key("coxless_iterations", 3)] == 5
    assert totals[Key("coxless_updates", 3, "committed")] == 4
    assert totals[Key("coxless_waiting_seconds", 3)] == pytest.approx(5 * 0.5)
    assert states == {Key("coxless_iteration", 3): 5.0}
    pace.note((now, now + 0.3, pace.in_collectives + 0.2, 6, True))
    assert pace.look(3)
    assert COUNTS.copy()[0][Key("coxless_waiting_seconds", 3)] == pytest.approx(6 * 0.5), "each wait counts once"


def test_the_first_step_of_an_epoch_does_not_count_as_a_slow_one() -> None:
    pace = Pace()
    pace.epoch_began = 0.5
    pace.note((0.0, 1.0, 0.0, 1, False))
    pace.note((60.0, 60.0, 0.0, 2, True))  # a process group was made meanwhile
    pace.look(0)
    assert pace.step() is None
    pace.note((62.0, 63.0, 0.0, 3, True))
    pace.look(0)
    assert pace.step() == Step(3.0, 1.0)


def test_an_advance_that_was_interrupted_at_its_end_counts_once() -> None:
    pace = Pace()
    first, second, third = (0.0, 1.0, 0.0, 1, False), (2.0, 3.0, 0.0, 2, True), (4.0, 5.0, 0.0, 3, True)
    pace.note((*first, *second, *second))
    pace.look(0)
    pace.note((*second, *third))
    pace.look(0)
    totals, _ = COUNTS.copy()
    assert (totals[Key("coxless_iterations", 0)], totals[Key("coxless_updates", 0, "committed")]) == (3, 2)


@pytest.mark.slow
def test_an_advance_that_ended_with_a_timeout_was_waiting_too() -> None:
    """Rank 1 never comes, so founding takes the `join_timeout`, and several calls."""
    limits: Any = {"patience": timedelta(seconds=0.05), "timeout": timedelta(seconds=0.1)}
    limits["join_timeout"] = timedelta(seconds=0.5)
    with coxless.join(HashStore(), rank=0, world_size=2, min_ranks=1, **limits) as crew:
        while crew.iteration is None:
            with suppress(coxless.IterationTimeoutError):
                crew.advance()
    totals, _ = COUNTS.copy()
    assert totals[Key("coxless_waiting_seconds", 0)] >= 0.5


def test_what_happens_is_counted() -> None:
    happened("update_failed", logger, logging.INFO, "", rank=2, iteration=5)
    happened("store_back", logger, logging.INFO, "", rank=2, seconds=1.5)
    happened("recovered", logger, logging.INFO, "", rank=2, seconds=1.0, **dict.fromkeys(PHASES, 0.25))
    happened("loop_stalled", logger, logging.INFO, "", rank=2)  # no metric is about this
    totals, _ = COUNTS.copy()
    assert totals[Key(UPDATES.name, 2, "failed")] == 1
    assert totals[Key("coxless_store_outage_seconds", 2)] == 1.5
    assert {key.label for key in totals if key.metric == RECOVERY.name} == set(PHASES)
    assert totals[Key(RECOVERY.name, 2, "transfer", "sum")] == 0.25


def test_sick_ranks_and_a_store_that_fills_are_counted() -> None:
    happened("evicted", logger, logging.INFO, "", rank=2, suspect=1, cause="hung")
    happened("quarantined", logger, logging.INFO, "", rank=2, seconds=5.0, cause="cut_off")
    happened("store_nearly_full", logger, logging.INFO, "", size=9, quota=10)
    totals, _ = COUNTS.copy()
    assert totals == {
        Key("coxless_evictions", 2, "hung"): 1,
        Key("coxless_quarantines", 2): 1,
        Key("coxless_store_nearly_full", None): 1,
    }


def test_the_metrics_know_only_events_that_there_are() -> None:
    source = Path(additions.__code__.co_filename).read_text(encoding="utf-8")
    assert {*_COUNTED, *re.findall(r'case "(\w+)"', source)} <= set(EVENTS)


def counted(number: int) -> Counts:
    counts = Counts()
    counts.add(UPDATES, 0, [number], "committed")
    return counts


def test_a_restarted_rank_goes_on_counting_where_the_dead_one_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = Key(UPDATES.name, 0, "committed")
    monkeypatch.setenv(FOLDER, str(tmp_path))
    ranks = Collected(tmp_path)
    counted(5).share()
    counted(7).share()  # by the same process, which writes its file anew
    assert ranks.add_up()[0] == {key: 7.0}
    monkeypatch.setattr(sharing, "_BEGAN", sharing._BEGAN + 1)  # now by the next one
    counted(10).share()
    assert ranks.add_up()[0] == {key: 17.0}
    for path in tmp_path.iterdir():
        path.unlink()  # something cleans /tmp
    assert ranks.add_up()[0] == {key: 17.0}


@pytest.mark.slow
@pytest.mark.processes
def test_a_process_that_is_killed_while_it_writes_its_numbers_spoils_nothing(tmp_path: Path) -> None:
    """It writes them all the time, so the signal nearly always strikes in the middle."""
    code = (
        "from coxless.metrics.catalogue import UPDATES\nfrom coxless.metrics.counts import COUNTS\n"
        "while True:\n    COUNTS.add(UPDATES, 0, [1], 'committed')\n    COUNTS.share()\n"
    )
    ranks, before = Collected(tmp_path), 0.0
    for _ in range(3):
        process = subprocess.Popen([sys.executable, "-c", code], env={**os.environ, FOLDER: str(tmp_path)})
        try:
            total = before
            while total <= before + 20:
                assert process.poll() is None
                total = ranks.add_up()[0].get(Key(UPDATES.name, 0, "committed"), 0.0)
                assert total >= before, "a total never goes back"
        finally:
            process.send_signal(signal.SIGKILL)
            process.wait()
        before = ranks.add_up()[0][Key(UPDATES.name, 0, "committed")]


def test_a_full_disk_stops_nobody_and_is_said_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv(FOLDER, str(tmp_path / "file"))
    counted(5).share()
    counted(6).share()
    assert [record.message for record in caplog.records] == [
        f"the metrics cannot be written to {tmp_path / 'file'}: File exists"
    ]


def gauges() -> tuple[float, float]:
    from coxless.metrics.collector import CrewCollector

    found = {sample.name: sample.value for family in CrewCollector().collect() for sample in family.samples}
    return found["coxless_position"], found["coxless_participants"]


@pytest.mark.slow
def test_the_gauges_have_the_position_and_the_participants_of_data_parallel() -> None:
    model = torch.nn.Linear(1, 1)
    with coxless.join(HashStore(), rank=0, world_size=1) as crew:
        for _ in DataParallel(crew, model, torch.optim.SGD(model.parameters())).steps(3):
            model(torch.ones(1)).backward()
    assert gauges() == (3, 1)


def test_with_savepoints_the_gauges_have_the_furthest_step_and_the_ranks_of_all_machines() -> None:
    COUNTS.of_savepoints = True
    for rank, step in enumerate((7, 8)):
        COUNTS.tell(ITERATION, rank, step)
    assert gauges() == (8, 2)
    happened("job_starting", logger, logging.INFO, "", world_size=6)
    assert gauges() == (8, 6)


def test_a_gauge_of_the_job_is_not_that_of_a_younger_process_that_has_died(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv(FOLDER, str(tmp_path))
    for began, participants in ((2, 3), (1, 2)):
        monkeypatch.setattr(sharing, "_BEGAN", began)
        sharing.leave({}, {Key(PARTICIPANTS.name, None): participants})
    assert Collected(tmp_path).add_up()[1] == {Key(PARTICIPANTS.name, None): 2}


def test_the_page_has_every_metric_from_the_start() -> None:
    """A counter that appears with the value 1 is no increase for Prometheus."""
    with coxless.join(HashStore(), rank=0, world_size=1) as crew:
        crew.advance()
    found = scrape(serving.serve(0))
    assert found[("coxless_updates_total", "0", "failed")] == 0
    assert found[("coxless_iteration", "0")] == 1
    assert found[("coxless_run_info", crew.run_id)] == 1
    assert found[("coxless_advance_seconds_bucket", "+Inf", "0")] == found[("coxless_advance_seconds_count", "0")] == 1
    names = {full_name(metric) for metric in METRICS if not metric.by_supervisor and metric is not POSITION}
    assert names <= {re.sub("_(bucket|sum|count)$", "", name) for name, *_ in found}


def test_a_taken_port_is_a_warning_and_the_metrics_come_when_it_is_free(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(serving, "_AGAIN", 0.02)
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        url = serving.serve(port)
        assert f"port {port} of 127.0.0.1 is taken by another process: the metrics come when it is free" in caplog.text
        with serving.served_run(port, "127.0.0.1") as (where, _):
            assert where is None, "there is another process, and so perhaps another run"
    deadline = time.monotonic() + 60
    while True:
        try:
            assert ("coxless_run_info",) not in scrape(url)
            return
        except OSError:
            assert time.monotonic() < deadline
            time.sleep(0.02)


def test_an_address_of_another_machine_is_an_error() -> None:
    with pytest.raises(AddressError, match=r"no metrics: 192\.0\.2\.1 is not an address of this machine"):
        serving.serve(0, "192.0.2.1")


def test_a_scraper_that_hangs_keeps_no_other_waiting() -> None:
    url = serving.serve(0)
    with ExitStack() as opened:
        for _ in range(20):
            silent = opened.enter_context(
                socket.create_connection(("127.0.0.1", int(url.split(":")[2].split("/")[0])), timeout=30)
            )
            silent.sendall(b"GET /metrics HTTP/1.1\r\n")  # and no more
        assert scrape(url) == {}, "there is no rank in this process"


def test_without_the_extra_it_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "prometheus_client", None)
    with pytest.raises(CoxlessError, match=r"pip install 'coxless\[metrics\]'"):
        serving.serve(0)


def test_counting_does_not_import_prometheus() -> None:
    code = "import sys, coxless.metrics.pace; assert not {'prometheus_client', 'torch'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.slow
def test_status_and_metrics_name_the_slowest_rank_of_a_loop_without_data_parallel(address: str) -> None:
    """A step of rank 1 takes five times as long as it has just waited, however slow this machine is."""

    def body(rank: int) -> None:
        nonlocal named, last
        with crew_of(address, rank, 3) as crew:
            while True:
                began = time.monotonic()
                iteration = crew.advance()
                if iteration.number == last:
                    break
                if rank == 1:
                    time.sleep(0.02 + 5 * (time.monotonic() - began))
                elif rank == 0 and iteration.number % 10 == 0:
                    slowest = report_on(observe(None, source.ask(look_at), 0.0), address).slowest
                    if slowest is not None:
                        # Rank 1 has waited for this status. One more step makes the others wait five times as long.
                        named, last = slowest.rank, iteration.number + 2

    named = last = None
    source = Source(address)
    in_threads(3, body)
    source.close()
    assert named == 1
    totals, _ = COUNTS.copy()
    assert min(range(3), key=lambda rank: totals[Key("coxless_waiting_seconds", rank)]) == 1


def test_the_documentation_has_every_metric() -> None:
    rows = [
        f"| `{full_name(metric)}` | {metric.kind} | {', '.join(f'`{label}`' for label in metric.labels)} | "
        f"{metric.meaning} |"
        for metric in METRICS
    ]
    page = (ROOT / "docs" / "reference" / "metrics.md").read_text(encoding="utf-8")
    assert re.findall(r"^\| `coxless_.*", page, re.MULTILINE) == rows, "run python -m docs.generate"
