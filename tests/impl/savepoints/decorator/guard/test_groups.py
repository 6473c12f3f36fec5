"""Within `Groups`, torch.distributed computes what it computes without, and no wait outlasts a failure."""

from datetime import timedelta
from functools import partial

import pytest
import torch
from torch.distributed import distributed_c10d as c10d

from coxless.savepoints.decorator.guard.groups import Groups
from coxless.savepoints.decorator.unwinding import Reenter
from coxless.training.group.spare_connections import Spares
from tests.impl.savepoints.decorator.guard import lifetimes, on_nccl, results, waits

processes = pytest.mark.processes
SILENT = "rank 1 is silent"
BASIC = ["tensors", "objects", "point_to_point", "subgroups", "ddp", "ddp_with_hook"]
FURTHER = ["functional_collectives", "sharded"]


@pytest.mark.long
@processes
@pytest.mark.parametrize("names", [BASIC, [*FURTHER, "ddp_variants", "metric", "compiled"]], ids=["basic", "further"])
def test_results_have_the_bits_of_plain_gloo(torchrun, names):
    assert torchrun(3, partial(results.compared, names)).results == ({name: [True, True] for name in names},) * 3


@processes
@pytest.mark.long
def test_whichever_operation_fails_all_ranks_leave_and_none_has_a_wrong_result(torchrun):
    for outcomes in torchrun(2, partial(results.each_operation_fails, BASIC + FURTHER)).results:
        assert {name: set(each) for name, each in outcomes.items()} == {name: {"left"} for name in BASIC + FURTHER}


@processes
@pytest.mark.long
def test_compiled_code_and_meshes_follow_the_rank_and_size_of_the_entry(torchrun):
    assert torchrun(2, results.other_places).results[0] == [(6, [1], [2, 4]), (1, [1, 2], [2, 4]), (6, [2], [2, 4])]


QUICK_WAITS = ["all_reduce", "reduce_scatter", "recv", "new_group", "backward", "chained future"]


@pytest.mark.long
@processes
@pytest.mark.parametrize(
    "names",
    [QUICK_WAITS, [name for name in waits.WAITS | waits.WAITS_ELSEWHERE if name not in QUICK_WAITS]],
    ids=["basic", "further"],
)
def test_a_wait_for_a_rank_that_stands_still_ends_when_there_is_a_reason(torchrun, names):
    seen = torchrun(2, partial(waits.waits, names)).results[0]
    for name in names:
        error, failure, next_error = seen[name]
        assert error == ("RuntimeError" if name in ("chained future", "static graph") else "Reenter"), name
        assert failure.endswith(SILENT), name
        assert next_error == "Reenter", name


@processes
@pytest.mark.long
def test_a_wait_also_ends_at_the_timeout_and_when_the_script_destroys_its_group(torchrun):
    seen = torchrun(2, waits.other_ends).results[0]
    assert seen["timeout"][0] == seen["init in time"][0] == "Reenter"
    assert seen["patient barrier"] is None
    assert seen["init"] == ("Reenter", f"while the group was made: {SILENT}")
    destroyed = "RuntimeError", "the process group was destroyed before this operation had completed"
    assert seen["destroyed"] == (destroyed, None), "the script's own error must not look like a failure"


@processes
@pytest.mark.long
def test_a_process_ends_well_right_after_it_has_left_a_backward_pass(torchrun):
    assert torchrun(2, waits.ending_with_pending_work).results == ("left", None)


@processes
def test_a_script_makes_and_ends_its_groups_in_any_way_and_keeps_its_own_errors(torchrun, tmp_path):
    seen = torchrun(2, partial(lifetimes.beginnings, tmp_path)).results[0]
    assert seen["ways"] == [(2, True, "0")] * 5
    assert seen["completed by destroy"] == [2] * 5
    assert seen["store"] == b"1"
    assert seen["alone"] == ("0", "1", "0", 1)

    assert all(seen["misuses"].values())
    assert seen["misuses"] == seen["plain misuses"]
    assert seen["after misuses"] == (2, None)
    assert seen["own timeout"] == ("RuntimeError", "Operation timed out!")
    assert seen["worker"][0] == 0
    assert "forked process" in seen["worker"][1]
    assert seen["after the worker"] == 2
    for case, kind, words in [
        ("outside", "RuntimeError", "outside of the elastic function"),
        ("other size", "ValueError", "got rank 0 of 5"),
        ("other backend", "ValueError", "cannot guard the backend 'mpi'"),
        ("old group", "RuntimeError", "an earlier call"),
        *([] if torch.cuda.is_available() else [("no GPU", "ValueError", "needs a cuda device")]),
    ]:
        assert seen[case][0] == kind
        assert words in seen[case][1]

    assert seen["left behind"] == (False, True, True), "initialised, the same excepthook, the same environment"
    assert seen["keys"]


@processes
@pytest.mark.long_after_first
@pytest.mark.parametrize("count", [12, 200])
def test_descriptors_threads_and_keys_stay_level_while_old_models_are_kept(torchrun, count):
    for first, last, no_keys, failures in torchrun(2, partial(lifetimes.many_entries, count)).results:
        assert failures > count / 2
        assert last[0] <= first[0]
        assert last[1] <= first[1]
        assert no_keys


@processes
def test_with_nccl_results_are_true_and_stale_numbers_never_reach_the_script(torchrun):
    seen = torchrun(2, on_nccl.everything).results[0]
    assert "No backend type" in seen["misuses"][0]
    assert "does not support recv_anysource" in seen.pop("misuses")[1]
    kind, message = seen.pop("another device")
    assert kind == "ValueError"
    assert "on fakegpu:0, but its group has connected on fakegpu:1. Choose the device by LOCAL_RANK" in message
    assert seen == {
        "sums": [[3, 3], [6, 6], [9, 9]],
        "objects": [0, 1],
        "from the other": ([2, 2], [10, 10]),
        "name": "nccl",
        "failure": None,
        "eager": True,
        "as with Gloo": [True, True],
        "aborted": ["Reenter", None, "CollectiveError"],
        "future on its device": True,
        "is stuck": [False, True, True, False],
        "stuck": ("Reenter", SILENT),
        "alone": [1, 1],
        "tidy": True,
    }


@pytest.mark.usefixtures("loopback")
def test_a_wait_for_a_key_ends_for_the_reason_that_the_watch_gives():
    groups = Groups(torch.distributed.HashStore(), "entry", 0, 1, watch=lambda: "rank 1 is gone")
    with groups:
        torch.distributed.init_process_group("gloo")
        with pytest.raises(Reenter):
            c10d._get_default_store().wait(["never"], timedelta(seconds=5))
    assert groups.failure == "rank 1 is gone"


def test_a_torch_without_what_the_guard_needs_is_refused_at_the_start(monkeypatch):
    monkeypatch.delattr(c10d, "_register_pg_in_world")
    groups = Groups(torch.distributed.HashStore(), "entry", 0, 1, watch=lambda: None)
    with pytest.raises(RuntimeError, match=r"needs _register_pg_in_world.*install torch 2\.16"), groups:
        pass


@pytest.mark.slow
def test_a_meeting_takes_the_connection_of_the_one_before_unless_the_store_was_lost():
    server = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    port, spares = server.port, Spares()
    origin = torch.distributed.TCPStore("127.0.0.1", port)
    first = spares.take(origin)
    assert spares.keep(origin, first)
    assert spares.take(origin) is first
    spares.keep(origin, first)
    del server
    server = torch.distributed.TCPStore("127.0.0.1", port, is_master=True, wait_for_workers=False)
    spares.take(origin).set("key", "value")
    assert server.get("key") == b"value"


@pytest.mark.slow
def test_connections_that_were_in_use_at_the_same_time_leave_one_spare():
    origin, spares = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False), Spares()
    clones = [spares.take(origin) for _ in range(3)]
    assert [spares.keep(origin, clone) for clone in clones] == [True, False, False]
    assert spares.take(origin) is clones[0]
    assert spares.take(origin) not in clones
