"""Random walks of the model, replayed on every kind of store: model and implementation take the same steps."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from coxless.protocol import Operation
from coxless.protocol.operations import Set
from coxless.stores.connect import connect
from coxless.stores.server import start_server
from coxless_model import Scenario
from coxless_model.runs import itf
from coxless_model.runs.random_faults import fault_scenarios
from coxless_model.spec.environment import hardened
from coxless_traces.cli.cover_command import cover
from coxless_traces.cli.replay_command import replay
from coxless_traces.conformance.protocol.lockstep import Difference, Lockstep, Mismatch
from coxless_traces.conformance.protocol.walks import replay_walk, replayable, walk
from coxless_traces.conformance.protocol.words import mismatch_in_words
from coxless_traces.conformance.targets import Memory, target
from tests.conftest import needs_etcd

WHOLE = (Path(__file__).parents[3] / "traces" / "two_winners.itf.json").read_text()
QUIET = {"crashes": 1, "restarts": 1, "suspicions": 1}
ROUGH = QUIET | {
    "failed_votes": 2,
    "lost_replies": 2,
    "second_processes": 1,
    "leaves": 1,
    "dead_marks": 1,
    "join_timeouts": 1,
    "spared_wakes": 1,
}


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize(("ranks", "faults", "walks"), [(2, ROUGH, 200), (2, QUIET, 100), (3, ROUGH, 60)])
def test_walks_on_a_dict(ranks: int, faults: dict[str, int], walks: int) -> None:
    system = hardened(ranks, 3, missing=(), **faults)
    memory = Memory()
    assert sum(replay_walk(system, memory, seed, 300) for seed in range(walks)) > 30 * walks


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize("name", ["hash", "tcp", pytest.param("etcd", marks=[needs_etcd(), pytest.mark.long])])
def test_walks_on_torch_stores(name: str) -> None:
    system = hardened(2, 3, missing=(), **ROUGH)
    with target(name) as store:
        assert sum(replay_walk(system, store, seed, 300) for seed in range(25)) > 700


def test_a_store_that_lies_is_found_out() -> None:
    class Forgetful(Memory):
        def perform(self, operation: Operation) -> object:
            reply = super().perform(operation)
            if operation.step == "wake":
                assert isinstance(operation, Set)
                self.data.pop(operation.key)
            return reply

    system = hardened(2, 2)
    with pytest.raises(Mismatch, match="the store's key global_iteration_barrier:0:full"):
        replay_walk(system, Forgetful(), seed=1, length=300)


@pytest.mark.slow
def test_the_quiet_iterations_before_a_fault_are_one_line_unless_raw_steps_are_asked_for(tmp_path: Path) -> None:
    path = str(Scenario(2).advance(to=5).crash(1).advance().save(tmp_path / "a.itf.json"))
    words, raw = (CliRunner().invoke(replay, [path, "--target", "memory", *more]).output for more in ([], ["--raw"]))
    title, _, folded, _, crash, *_ = words.splitlines()
    assert title == "Rank 1 crashes in iteration 5; the job gets to iteration 6"
    assert folded.endswith("without a fault, the job gets to iteration 5.") and crash.endswith("rank 1: crashes")
    assert "   1  rank 0: take_incarnation" in raw and "without a fault" not in raw


def test_the_steps_and_the_difference_are_told_in_words_unless_raw_ones_are_asked_for() -> None:
    words, raw = (
        CliRunner().invoke(replay, ["without_votes", "--target", "memory", *more]).output for more in ([], ["--raw"])
    )
    founded = "compare_set(register, from iteration 0 to iteration 1, won by rank 0) → changed"
    assert f"   9  rank 0: {founded}. It is in iteration 1, with ranks 0 and 1" in words
    call = "compare_set(register, from iteration 1 with the attention flag to iteration 2, won by rank 1"
    assert f"- model           {call}; update 1 counts)\n" in words
    assert f"+ implementation  {call}; update 1 does not count)\n" in words
    assert "The attention flag makes the next decision read the signatures first." in words
    assert "global_iteration" not in words
    assert "   9  rank 0: propose_new_epoch compare_set(global_iteration_counter, c1 80 0 0 0 1 -, " in raw


@pytest.mark.parametrize(
    ("difference", "lines"),
    [
        (
            Difference("the store's key global_iteration_members:2-ab", "0.1-80.h,1.2-80.j,", None),
            ["the store's key members since iteration 2", "rank 0; rank 1 (process 2) without the model", "nothing"],
        ),
        (Difference("rank 1, flag", "o", "f"), ["what rank 1 knows (vote)", "ok", "failed"]),
        (Difference("rank 0, member", True, False), ["what rank 0 knows (takes part)", "yes", "no"]),
        (
            Difference("rank 0, clean_up", ("global_iteration_barrier:1:full",), ()),
            ["what rank 0 knows (has to delete)", "signal after iteration 1", "nothing"],
        ),
        # The words would be the same, or there are none.
        (Difference("the store's key global_iteration_counter", "c1 80 0 0 0 1 -", "c1 81 0 0 0 1 -"), None),
        (Difference("the store's key global_iteration_counter", "c1 80 0 0 0 1 -", "garbage"), None),
    ],
)
def test_the_words_hide_no_difference(difference: Difference, lines: list[str] | None) -> None:
    system = hardened(1, 1)
    before, action, after = next(iter(walk(system, 1, 1)))
    what, model, library = lines or difference
    assert list(mismatch_in_words(Mismatch(1, action, [difference], ()), system, before, after))[1:4] == [
        f"  {what}:",
        f"    - model           {model}",
        f"    + implementation  {library}",
    ]


def test_a_replay_is_the_same_every_time() -> None:
    system = hardened(2, 2, missing=(), **QUIET)
    seen = []
    for _ in range(2):
        memory = Memory()
        lockstep = Lockstep(system, memory)
        for before, action, after in walk(system, 7, 300):
            lockstep.step(before, action, after)
        seen.append((lockstep.steps, memory.contents()))
    assert seen[0] == seen[1]


@pytest.mark.slow
def test_a_store_that_runs_already_can_be_given_and_must_be_empty() -> None:
    path = str(Path(__file__).parents[3] / "traces" / "two_winners.itf.json")
    with start_server() as server:
        done = CliRunner().invoke(replay, [path, "--address", server.address, "--quiet"])
        assert done.exit_code == 0, done.output
        connect(server.address).set("k", "1")
        refused = CliRunner().invoke(replay, [path, "--address", server.address])
    assert refused.exit_code == 2
    assert f"the store at {server.address} holds keys already" in refused.output
    assert CliRunner().invoke(replay, [path, "--address", "h:1", "--target", "memory"]).exit_code == 2


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("{", "is not JSON"),
        ("[]", "the file is not an object"),
        (WHOLE.replace('"protocol": "naive"', '"protocol": "other"'), "unknown protocol 'other'"),
        (WHOLE.replace('"name": "signal_arrival"', '"name": "sing"', 1), "is no run of the model"),
    ],
)
def test_a_trace_that_cannot_be_replayed_is_one_error(tmp_path: Path, text: str, said: str) -> None:
    path = tmp_path / "given.itf.json"
    path.write_text(text)
    done = CliRunner().invoke(replay, [str(path), "--target", "memory"])
    assert done.exit_code == 2, done.output
    first, *rest = done.output.splitlines()
    assert first.startswith("Error: ") and said in first
    assert len(rest) == (2 if "no run" in said else 0), "a changed step also says what was possible, and what to do"


@pytest.mark.slow
@pytest.mark.usefixtures("impatient_connect")
def test_a_store_that_is_not_there_is_one_sentence() -> None:
    with start_server() as server:
        gone = server.address
    done = CliRunner().invoke(cover, ["--iterations", "1", "--address", gone])
    assert done.exit_code == 2
    assert gone in done.output and "Traceback" not in done.output


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["crash", "lost_reply"])
def test_generated_traces_replay_in_whatever_order_they_read_the_heartbeats(kind):
    out_of_order = 0
    with target("memory") as store:
        for _, trace in fault_scenarios([kind], ranks=4, iterations=3, length=100, seed=0, count=6):
            lockstep = Lockstep(trace.system, store)
            for before, action, after in itf.executed(trace.system, trace).steps:
                out_of_order += not replayable(before, action)
                lockstep.step(before, action, after)
            lockstep.close()
    assert out_of_order
