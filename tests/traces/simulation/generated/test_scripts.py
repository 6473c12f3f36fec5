"""Each word of the vocabulary gives the values of plain torch through faults, and so do the loops that once failed."""

import runpy
from collections import Counter
from contextlib import redirect_stderr
from io import StringIO
from unittest.mock import patch

import pytest

from coxless_traces.simulation.generated import vocabulary as words
from coxless_traces.simulation.generated.program import NEVER, Cluster, Injection, Loop, Program, Statement
from coxless_traces.simulation.generated.search import check_program
from coxless_traces.simulation.generated.simulated import check
from coxless_traces.simulation.generated.source import source_of, train_of
from tests.traces.simulation.apart import apart

pytestmark = pytest.mark.slow

IN_A_COLLECTIVE = Injection("kill", 0, step=1, line=0, at="collective", after=0, lasts=0.1)
AT_THE_END_OF_A_BODY = Injection("die", 1, step=3, line=-3, at="line", after=0, lasts=0.1)
AFTER_THE_LOOP = Injection("kill", 2, step=0, line=-2, at="line", after=0, lasts=0.1)
FAULTS = IN_A_COLLECTIVE, AT_THE_END_OF_A_BODY, AFTER_THE_LOOP
THREE_RANKS = Cluster(3)
TWO_REPLICAS = Cluster(4, hosts=2, sharded=True)
BUFFERS = frozenset({"norm", "counts", "dropout", "buckets", "checkpoints"})


def survives(*loops, features=BUFFERS, cluster=THREE_RANKS, **more):
    verdict = apart(check_program, Program(cluster, loops, frozenset(features), **more))
    assert verdict.wrong == [], "\n".join(verdict.log)
    return verdict


def statements(*names):
    return tuple(map(Statement, names))


@pytest.mark.parametrize("passes", words.PASSES)
def test_each_kind_of_forward_and_backward_pass(passes):
    verdict = survives(Loop(5, passes, with_step=passes == "gather", faults=FAULTS))
    assert verdict.faults.total() == 3 and verdict.counts["transfers"] >= 2


@pytest.mark.parametrize("with_step", [False, True])
@pytest.mark.parametrize("part", range(3))
def test_each_statement_of_a_loop_body(part, with_step):
    before, after = statements(*words.BEFORE)[part::3], statements(*words.AFTER)[part::3]
    loop = Loop(5, "plain", before, True, after, with_step, then=tuple(words.BETWEEN)[part::3], faults=FAULTS)
    assert survives(loop, Loop(2)).faults.total() == 3


@pytest.mark.parametrize("part", range(4))
def test_each_feature_optimizer_and_loader(part):
    optimizer, loader = list(words.OPTIMIZERS)[part], list(words.LOADERS)[part]
    loop = Loop(5, stop=("", "position", "report", "sum")[part], faults=FAULTS)
    more = {"optimizer": optimizer, "loader": loader, "scheduler": list(words.SCHEDULERS)[part % 3]}
    features = {*words.OPTIONAL[part::4], *words.OPTIONAL[part // 2 :: 2]}
    assert survives(loop, Loop(2), features=features, cluster=Cluster(3, large=part > 1), **more).faults.total() == 3


@pytest.mark.parametrize(
    "cluster", [Cluster(4, hosts=2), Cluster(3, store="etcd"), Cluster(3, launcher=False)], ids=str
)
def test_each_kind_of_cluster(cluster):
    assert survives(Loop(5, faults=FAULTS[:2]), cluster=cluster).faults.total() >= 1


@pytest.mark.parametrize("mistake", words.MISTAKES)
def test_a_mistake_gets_its_error(mistake):
    survives(Loop(3, with_step=words.MISTAKES[mistake].with_step), mistake=mistake)


def test_the_survivors_of_a_rank_that_never_returns_finish_or_save_their_state():
    gone = (AT_THE_END_OF_A_BODY._replace(step=1, line=0, lasts=NEVER),)
    assert survives(Loop(4, faults=gone)).counts["updates"] == 4
    waits = survives(Loop(4, averages=True, after=statements("sum"), faults=gone), features=())
    assert (waits.counts["updates"], waits.counts["states"] > 0) == (1, True)


def test_a_rank_joins_a_suspended_step_that_has_grown_a_buffer():
    loop = Loop(3, "plain", statements("grow a buffer"), True, statements("sum"), faults=(IN_A_COLLECTIVE,))
    assert survives(loop).counts["transfers"] == 1


def test_a_rank_that_skips_a_loop_takes_the_buffer_that_has_grown_in_it():
    late = Injection("interrupt", 1, 0, line=5, at="collective", after=0, lasts=0.1)
    loop = Loop(2, before=statements("grow a buffer"), then=("save the average",), faults=(late,))
    assert survives(loop, features={"checkpoints"}, cluster=Cluster(2, large=True)).faults.total() == 1


def test_frozen_weights_that_are_swapped_after_the_loop_are_not_saved_as_the_model():
    loop = Loop(2, before=statements("update the teacher"), then=("save the average",))
    assert survives(loop, features=()).counts["states"] > 0


@pytest.mark.parametrize("large", [False, True], ids=["in a suspended step", "with a large model"])
def test_at_most_every_updates_are_lost_although_the_writer_dies(large):
    faults = (
        Injection("slow disk", 0, step=2, line=0, at="line", after=0, lasts=90.0),
        Injection("kill", 0, step=3, line=0, at="line", after=0, lasts=0.1),
        Injection("kill all", 1, step=4, line=0, at="line", after=0, lasts=0.1),
    )
    loop = Loop(6, averages=True, after=() if large else statements("sum"), faults=faults)
    assert survives(loop, features={"checkpoints"}, cluster=Cluster(3, large=large)).faults.total() == 3


def test_a_step_that_fails_in_a_gather_leaves_nothing_in_memory():
    kill = Injection("kill", 0, step=1, line=2, at="line", after=0, lasts=0.1)
    assert survives(Loop(3, "gather", with_step=True, faults=(kill,)), features=()).counts["failed attempts"]


def test_a_body_fails_on_one_rank_before_it_freezes_a_layer():
    error = Injection("error", 1, step=2, line=0, at="line", after=0, lasts=0.1)
    loop = Loop(4, before=statements("freeze a layer"), with_step=True, faults=(error,))
    assert survives(loop, features=()).counts["processes"] == 3


def test_a_large_kept_tensor_from_a_checkpoint_is_rolled_back():
    faults = (
        Injection("kill all", 0, step=3, line=0, at="line", after=0, lasts=0.1),
        Injection("error", 0, step=5, line=-3, at="line", after=0, lasts=0.1),
    )
    loop = Loop(6, before=(Statement("keep", "step.position == 5"),), with_step=True, faults=faults)
    assert survives(loop, features={"checkpoints"}, cluster=Cluster(2, large=True)).faults.total() == 2


def test_a_scaler_forgets_the_unscaling_of_a_skipped_batch():
    survives(Loop(4, "skipped batch", averages=True, after=statements("clip")), features={"scaler"})


def test_a_rank_that_joins_a_skipped_batch_rolls_its_buffers_back_too():
    before_the_sum = Injection("kill", 0, step=2, line=-4, at="line", after=0, lasts=0.1)
    loop = Loop(4, "skipped batch", averages=True, after=statements("sum"), faults=(before_the_sum,))
    assert survives(loop).counts["transfers"] == 1


def test_a_rollback_in_a_step_with_a_break_is_not_held_against_the_next_loop():
    kill = Injection("kill", 0, step=2, line=0, at="line", after=0, lasts=0.1)
    first = Loop(2, before=statements("lower the rate"), with_step=True, stop="sum", faults=(kill,))
    assert survives(first, Loop(1), features=(), cluster=Cluster(2)).counts["failed attempts"]


def test_sharded_replicas_survive_a_kill_and_resume_from_their_shards():
    faults = IN_A_COLLECTIVE, Injection("kill all", 0, step=5, line=0, at="line", after=0, lasts=0.1)
    loop = Loop(6, "micro-batches of tokens", averages=True, after=statements("clip"), faults=faults)
    verdict = survives(loop, cluster=TWO_REPLICAS, optimizer="two")
    assert verdict.faults.total() == 2 and verdict.counts["restarts"] >= 6


def test_the_ranks_of_a_replica_have_the_same_buffers_after_a_break_that_follows_the_average():
    loop = Loop(2, with_step=True, stop="sum", then=("evaluate",))
    assert survives(loop, cluster=TWO_REPLICAS).counts["updates"] == 2


def test_the_optimizers_of_a_replica_draw_the_same_numbers_although_its_ranks_have_their_own_seeds():
    assert survives(Loop(1), features={"own seeds"}, cluster=TWO_REPLICAS).counts["updates"] == 1


def test_all_ranks_of_a_replica_end_well_that_was_cut_off_until_the_job_had_ended():
    cut = Injection("cut host", 2, step=1, line=0, at="line", after=0, lasts=8.0)
    verdict = survives(Loop(2, faults=(cut,)), features=(), cluster=TWO_REPLICAS)
    assert sum("this rank ends without a trained model" in line for line in verdict.log) == 2


def test_a_replica_that_can_save_nothing_ends_the_job_with_an_error_if_the_other_is_gone_for_good():
    full_disk = Injection("full disk", 0, step=0, line=0, at="line", after=0, lasts=90.0)
    gone = Injection("kill", 0, step=1, line=-2, at="line", after=0, lasts=NEVER)
    verdict = survives(Loop(2, faults=(full_disk, gone)), features={"checkpoints"}, cluster=TWO_REPLICAS)
    assert verdict.faults.total() == 2
    assert any("rank2" in line and "the state cannot be saved" in line for line in verdict.log)


def test_replicas_that_diverge_in_one_shard_save_all_their_shards():
    verdict = survives(Loop(3), features=(), cluster=TWO_REPLICAS, mistake="diverge")
    folders = Counter(line.partition(" is saved in ")[2] for line in verdict.log if "To go on from it" in line)
    assert sorted(folders.values()) == [2, 2]


def edited(program, old, new):
    source = source_of(program)
    assert old in source
    return check(train_of(source.replace(old, new)), program.cluster)


def edited_where_hashes_fail(*arguments):
    with patch("coxless.training.sharded.buffers.checksum", return_value=(0, False)):
        return edited(*arguments)


@pytest.mark.parametrize("run", [edited, edited_where_hashes_fail])
def test_the_ranks_of_a_replica_take_the_constant_buffers_of_the_first(run):
    program = Program(TWO_REPLICAS, (Loop(2),), frozenset({"table"}))
    # The reference has no crew, and gets what the first rank has.
    shift = "    job.shard(model)\n    model.table += job.rank * (crew is not None)\n"
    verdict = apart(run, program, "    job.shard(model)\n", shift)
    assert verdict.wrong == [] and verdict.counts["updates"] == 2


def test_the_ranks_of_a_replica_that_load_other_samples_are_refused():
    declares = (
        "step.loads(f'samples {job.rank % 2}')\n        job.mistake('StateMismatchError', saying='other samples')"
    )
    verdict = apart(edited, Program(TWO_REPLICAS, (Loop(2),)), "loss.backward()", f"loss.backward(); {declares}")
    assert verdict.wrong == [] and verdict.counts["updates"] == 0


def complaint_of(script):
    with pytest.raises(SystemExit) as ending, redirect_stderr(StringIO()) as told:
        runpy.run_path(str(script), run_name="__main__")
    return ending.value.code, told.getvalue()


@pytest.mark.parametrize(
    ("edit", "told"), [({"rank": 7}, "the ranks 0 to 1"), ({"kind": "kil"}, "--list-faults")], ids=["rank", "kind"]
)
def test_an_invalid_fault_in_a_saved_script_is_told_with_its_line(edit, told, tmp_path):
    source = source_of(Program(Cluster(2), (Loop(2, with_step=True, faults=(IN_A_COLLECTIVE._replace(**edit),)),)))
    (script := tmp_path / "script.py").write_text(source)
    line = source.partition("job.fault(")[0].count("\n") + 1
    code, complaint = apart(complaint_of, script)
    assert code == 2 and complaint.startswith(f"job.fault in line {line}: ") and told in complaint


def test_a_difference_is_told_with_the_number_of_its_loop():
    assert "at position 1 in loop 2 of the script" in apart(first_difference_in_a_second_loop)


def first_difference_in_a_second_loop():
    source = source_of(Program(Cluster(2), (Loop(1, then=("once",)), Loop(1))))
    loop = "    for step in trainer.steps(2):\n"
    source = source.replace(loop, f"{loop}        job.compare('the class', type(job).__name__)\n")
    return check(train_of(source), Cluster(2)).wrong[0]
