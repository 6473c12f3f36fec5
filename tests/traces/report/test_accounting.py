"""The report accounts for all the time of a job with savepoints."""

from itertools import pairwise

import pytest

from coxless.stores.server import start_server
from coxless_traces.recordings.files import read_folder
from coxless_traces.report.accounting import spans, totals
from coxless_traces.savepoints.report import read_history
from tests.impl.savepoints.launcher.machines.conftest import Machines
from tests.traces.report.test_machines import FIRST, commit, loss, record, resume, seen, told
from tests.traces.report.test_real_jobs import assert_fit_the_schema
from tests.traces.report.test_savepoints import reported, rows


def start(at, plan, size):
    return told(at, "job_starting", position=0, world_size=size, job="a", plan=plan)


def seconds(folder, *launchers):
    jobs = [job for _, job in read_history(record(folder, *launchers)).jobs]
    return {use: length / 1e9 for use, length in totals(jobs).items()}


BEGUN = [told(0, "launcher_began"), start(1, 1, 1), seen(1, "started", 0), told(4, "training_began"), commit(10, 10)]


def test_each_second_of_an_eventful_job_counts_once(tmp_path):
    grown = [start(25, 2, 2), told(27, "training_began"), told(32, "store_away"), told(39, "store_back", seconds=9)]
    grown += [commit(40, 20), told(50, "training_stopped"), told(52, "machine_left", host="b", reason="")]
    first = [*BEGUN, told(20, "training_paused"), *grown, start(53, 3, 1), told(56, "training_began"), commit(60, 30)]
    first += [told(70, "training_paused"), loss(71, 0, 35, 30)[1], start(72, 4, 1), resume(75, 30, 5)]
    first += [
        told(75, "training_began"),
        told(97, "training_paused"),
        seen(97, "exited", 0),
        told(100, "launcher_ended"),
    ]
    assert seconds(tmp_path, first, [told(18, "launcher_began"), *grown]) == {
        "starting": 4,
        "growing": 7,
        "training without a store": 9,
        "draining": 6,
        "making steps that a fault has undone": 5,
        "recovering from faults": 10,
        "ending": 3,
        "pausing for savepoints": 3,
        "training": 53,
    }
    sentence, page, events = reported(tmp_path, tmp_path)
    assert "7.0 s growing (7.0 %)" in sentence and ["6.0 s", "6.0 %", "draining"] in rows(page, "time")
    assert sum(each.get("dur", 0) for each in events if each.get("tid") == 4) == 100e6


def test_a_store_that_never_comes_back_counts_until_the_end(tmp_path):
    found = seconds(tmp_path, [*BEGUN, told(12, "store_away"), told(15, "training_paused"), told(50, "launcher_ended")])
    assert (found["training without a store"], found["waiting without a store"]) == (3, 35)


def test_a_machine_that_is_cut_off_for_good_does_not_take_the_store_from_the_others(tmp_path):
    others = [*BEGUN, told(15, "training_paused"), start(16, 2, 1), told(18, "training_began"), commit(100, 20)]
    assert seconds(tmp_path, others, [*BEGUN, told(12, "store_away")])["training"] == 8 + 82 - 2


def test_the_time_of_an_older_recording_is_not_guessed(tmp_path):
    assert seconds(tmp_path, FIRST) == {}


@pytest.mark.long
@pytest.mark.processes
def test_a_real_job_that_grows_loses_its_store_and_drains(quick_processes, tmp_path, request):
    folder = tmp_path / "recording"
    with start_server() as server:
        machines = Machines(tmp_path, server.address)
        request.addfinalizer(lambda: [each.kill() for each in machines.launchers])
        launch = machines.job(
            "sick.py", "--savepoints --nnodes 1:2 --join-timeout 1 --rejoin-timeout 0", COXLESS_TRACE=str(folder)
        )
        (first := launch(0)).commits()
        (second := launch(1)).commits()
        server.kill()
        first.until("is away")
        server.start()
        first.until("is back")
        second.commits()
        second.process.terminate()
        second.wait()
        first.commits()
        machines.finish(first)
    ((_, job),) = read_history(folder).jobs
    parts = spans(job)
    uses = [each.use for each in parts if each.use != "training"]
    assert uses == ["starting", "growing", "training without a store", "draining", "ending"]
    assert all(one.ended == other.began for one, other in pairwise(parts)) and sum(totals([job]).values()) == job.length
    assert totals([job])["training without a store"] / 1e9 >= first.told("store_back", "seconds")[0] / 2
    assert_fit_the_schema(read_folder(folder)[0])


def test_a_hang_that_ends_in_a_death_counts_once_and_its_rank_is_named(tmp_path):
    def launcher(age, pause):
        named = told(55, "rank_named", finding="hung", position=12, reason="rank 1 has made no step for 43 s")
        fault = told(70, "rank_failed", rank=1, position=12, reason="was killed", savepoint=10, age=age)
        resumed = told(75, "savepoint_resumed", position=10, seconds=pause, repeated=2)
        return [*BEGUN, named, fault, start(72, 2, 1), resumed, told(75, "training_began"), told(80, "launcher_ended")]

    found = seconds(tmp_path, launcher(age=60, pause=5), launcher(age=2, pause=63))
    assert (found["making steps that a fault has undone"], found["recovering from faults"]) == (2, 63)
    assert reported(tmp_path, tmp_path)[0].count("Rank 1 has made no step for 43 s.") == 1
    assert_fit_the_schema(read_folder(tmp_path)[0])
