"""`DataParallel` with its default backend through faults, compared with plain torch in one process.

scripts/saboteur.py has the faults, and scripts/scenario.py the options.
"""

import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cache

import pytest
import torch

from tests.gpu.jobs import shares_job
from tests.gpu.weights import ROUNDING, assert_close_to_plain, assert_weights_of_plain_torch


@dataclass(frozen=True)
class Scenario:
    ranks: int
    faults: str
    options: str
    seconds: int
    """A guess for a GPU."""
    flags: tuple = ()
    needs_gpu: bool = False
    tolerance: float = ROUNDING

    @property
    def kinds(self):
        return [each.partition(":")[0] for each in self.faults.split(",")]

    @property
    def victims(self):
        """For each fault, the ranks that drop out."""
        found = []
        for kind, rank in (each.split(":") for each in self.faults.split(",")):
            replica = {int(rank), int(rank) ^ 1} if "sharded" in self.options else {int(rank)}
            found.append({"nan": set(), "kill-all": set(range(self.ranks))}.get(kind, replica))
        return found


SHORT_HEARTBEAT = ("--heartbeat-timeout", 8, "--heartbeat-interval", 1)
SCENARIOS = {
    "assert": Scenario(3, "assert:1,assert:0", "checkpoint", 45),
    "assert-in-with": Scenario(3, "assert:1,assert:0", "with clip checkpoint", 45),
    "kills": Scenario(3, "kill-in-backward:1,kill-in-all-reduce:0,nan:2", "buffers clip", 45),
    "frozen": Scenario(3, "freeze:1", "", 45, SHORT_HEARTBEAT),
    "blocked": Scenario(2, "synchronize:1,empty-cache:1,pinned-allocation:1,new-kernel:1", "", 60),
    "ten-kills": Scenario(3, ",".join(["kill:2"] * 10), "one-bucket", 110),
    "replicas-kill": Scenario(4, "kill:3", "sharded clip", 55),
    "replicas-assert": Scenario(4, "assert:1", "sharded clip", 55),
    "compiled": Scenario(2, "kill:1", "compile", 100, needs_gpu=True),
    "optimizers": Scenario(2, "kill-in-all-reduce:0", "adam", 35),
    "scaler": Scenario(2, "kill:0", "scaler clip", 35, tolerance=1e-2),  # float16 magnifies the rounding
    "resume": Scenario(2, "kill-all:0", "adam buffers checkpoint", 35),
}


def of(*names):
    """Runs a test for these scenarios, or for all."""
    cases = []
    for name in names or SCENARIOS:
        only_there = [pytest.mark.real_gpu] if SCENARIOS[name].needs_gpu else []
        cases.append(pytest.param(name, marks=[shares_job(name, SCENARIOS[name].seconds), *only_there]))
    return pytest.mark.parametrize("name", cases)


def launch(gpus, scenario):
    flags = (*scenario.flags, "--restarts", len(scenario.kinds), "--backoff", 0, "--join-timeout", 300)
    variables = {"FAULTS": scenario.faults, "OPTIONS": scenario.options}
    if len(scenario.kinds) > 1:
        flags += ("--standby",)
    if len(scenario.kinds) == 10:
        # NCCL's diagnostic service dials each dead peer for 60 s, with a socket that it then closes.
        variables |= {"USAGE": 1, "NCCL_RAS_ENABLE": 0}
    if scenario.seconds > 50:
        gpus = gpus.for_long_jobs()
    if "sharded" in scenario.options:
        return gpus.run_replicas("scenario.py", 2, scenario.ranks // 2, *flags, **variables)
    return gpus.run("scenario.py", scenario.ranks, *flags, **variables)


@pytest.fixture(scope="module")
def launched(machine):
    """Each scenario runs once. Its future also keeps a failure."""
    with ThreadPoolExecutor(1) as pool:
        yield cache(lambda name: pool.submit(launch, machine.at(machine.folder / name), SCENARIOS[name]))


@pytest.fixture
def job(launched, name):
    return launched(name).result()


@of()
def test_all_ranks_end_with_the_weights_and_buffers_of_plain_torch(job, name):
    assert_weights_of_plain_torch(job, SCENARIOS[name].ranks, SCENARIOS[name].tolerance)


@of()
def test_each_fault_strikes_and_only_its_victims_get_new_processes(job, name):
    scenario = SCENARIOS[name]
    assert list({each["number"]: each["kind"] for each in job.noted("struck")}.values()) == scenario.kinds
    ended = [each for kind, each in zip(scenario.kinds, scenario.victims, strict=True) if kind != "freeze"]
    for rank in range(scenario.ranks):
        processes = {each["pid"] for each in job.notes if each["rank"] == rank}
        assert len(processes) == 1 + sum(rank in each for each in ended), rank


@of(*(name for name in SCENARIOS if name != "resume"))
def test_the_others_go_on_without_a_victim_and_then_with_it(job, name):
    scenario = SCENARIOS[name]
    for struck, victims in enumerate(scenario.victims, 1):
        sizes = [each["size"] for each in job.noted("applied") if each["after"] == struck]
        assert (min(sizes), sizes[-1]) == (scenario.ranks - len(victims), scenario.ranks), struck


@of("assert", "assert-in-with", "replicas-assert")
def test_a_rank_with_a_dead_context_exits_by_itself_and_names_the_assert(job):
    assert "rank_hung" not in [each["event"] for each in job.events]
    for struck in job.noted("struck"):
        # The kernel's own message counts too, since the first error may be one of cuBLAS.
        assert re.search(rf"\[rank {struck['rank']}\].*(device-side assert|Assertion .* failed)", job.log)
        assert struck["pid"] in job.told("rank_exited", "pid")


@of("assert", "assert-in-with")
def test_another_rank_writes_the_checkpoints_once_the_writer_has_a_dead_context(job):
    ranks = {each["pid"]: each["rank"] for each in job.notes}
    writers = [ranks[pid] for pid in job.told("checkpoint_saved", "pid")]
    assert writers[0] == 0 != writers[-1]


@of("assert", "assert-in-with", "resume")
def test_each_checkpoint_has_the_state_of_plain_torch_at_its_position(job, machine, name):
    files = list((machine.folder / name).glob("checkpoints/position-*.pt"))
    assert len(files) >= 2
    for file in files:
        saved = torch.load(file, map_location="cpu")
        assert_close_to_plain(saved["model"], job.results[0]["plain"]["states"], saved["position"])


@of("resume")
def test_after_the_death_of_all_ranks_the_job_resumes_from_a_checkpoint(job):
    assert min(job.told("checkpoint_loaded", "position")) > 0


@of("kills")
def test_the_kills_come_when_a_part_of_the_gradients_is_sent(job):
    in_backward, in_all_reduce, _ = job.noted("struck")
    assert 0 < in_backward["buckets"] <= in_all_reduce["buckets"]


@of("kills")
def test_a_gradient_that_is_nan_once_costs_no_update(job):
    assert job.noted("struck")[-1]["kind"] == "nan"
    assert job.told("update_skipped", "position") == []


@of("kills", "assert-in-with", "replicas-kill", "scaler")
def test_each_update_is_clipped_and_reports_the_loss_of_its_whole_batch(job, name):
    plain = job.results[0]["plain"]
    assert plain["clipped"] >= len(plain["losses"]) - 1  # all but the scaler's overflow
    assert len({each["position"] for each in job.noted("reported")}) >= plain["clipped"]
    for each in job.noted("reported"):
        assert each["loss"] == pytest.approx(plain["losses"][each["position"] - 1], SCENARIOS[name].tolerance / 10)


@of("scaler")
def test_the_scale_grows_and_backs_off_as_in_plain_torch(job):
    assert float("inf") in job.results[0]["plain"]["losses"]
    assert [each["scale"] for each in job.results.values()] == [job.results[0]["plain"]["scale"]] * 2


@of("blocked")
def test_the_survivor_enters_the_driver_with_a_pending_all_reduce_before_the_kill(job):
    for struck, calling in zip(job.noted("struck"), job.noted("calling"), strict=True):
        assert calling["buckets"] > 0 and calling["time"] < struck["time"]


@pytest.mark.real_gpu
@of("blocked")
def test_a_wait_for_the_whole_device_ends_only_after_the_kill(job):
    assert job.noted("called")[0]["time"] > job.noted("struck")[0]["time"]


@of("ten-kills")
@pytest.mark.parametrize("survivor", [0, 1])
def test_ten_kills_leave_no_memory_threads_or_descriptors_behind(job, survivor):
    held = [each["held"] for each in job.noted("usage") if each["rank"] == survivor]
    assert len(held) == 11
    series = {what: [each[what] for each in held] for what in held[0] if all(what in each for each in held)}
    # The first kill may fill caches, and a single reading may have what is about to be closed.
    growth = {what: min(found[-3:]) - max(found[1:4]) for what, found in series.items()}
    slack = {"allocated": 16 << 10}  # scalars that await the garbage collector: under a tenth of one bucket
    assert {what: series[what] for what in series if growth[what] > slack.get(what, 0)} == {}


@of("compiled")
def test_cuda_graphs_are_replayed_before_the_kill_and_on_all_ranks_after_it(job):
    positions = len(job.results[0]["plain"]["losses"])
    assert min(job.results[0]["replays"]) < 3
    assert [max(each["replays"]) for each in job.results.values()] == [positions - 1] * 2
