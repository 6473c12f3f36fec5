"""Each word of the vocabulary gives the values of plain torch through faults, and so do the loops that once failed."""

import runpy
from collections import Counter
from contextlib import redirect_stderr
from io import StringIO
from unittest.mock import patch

import pytest

from coxless_traces.simulation.generated import vocabulary as words
from coxless_traces.simulation.generated.broken_rules import BROKEN_RULES
from coxless_traces.simulation.generated.program import NEVER, Cluster, Injection, Loop, Program, Statement
from coxless_traces.simulation.generated.search import check_program
from coxless_traces.simulation.generated.simulated import check
from coxless_traces.simulation.generated.source import source_of, train_of
from coxless_traces.simulation.run import frozen_heap
from tests.traces.simulation.apart import apart

pytestmark = pytest.mark.slow

IN_A_COLLECTIVE = Injection("kill", 0, step=1, line=0, at="collective", after=0, lasts=0.1)
AT_THE_END_OF_A_BODY = Injection("die", 1, step=3, line=-3, at="line", after=0, lasts=0.1)
AFTER_THE_LOOP = Injection("kill", 2, step=0, line=-2, at="line", after=0, lasts=0.1)
FAULTS = IN_A_COLLECTIVE, AT_THE_END_OF_A_BODY, AFTER_THE_LOOP
THREE_RANKS = Cluster(3)
TWO_REPLICAS = Cluster(4, hosts=2, sharded=True)
BUFFERS = frozenset({"norm", "counts", "dropout", "buckets", "checkpoints"})


def program(*loops, features=BUFFERS, cluster=THREE_RANKS, **more):
    return Program(cluster, loops, frozenset(features), **more)


def check_each(programs):
    with frozen_heap():
        return list(map(check_program, programs))


def all_survive(*programs):
    """One process runs them all, since it takes longer to start than several scripts do."""
    verdicts = apart(check_each, programs)
    for each, verdict in zip(programs, verdicts, strict=True):
        assert verdict.wrong == [], "\n".join([source_of(each), *verdict.log])
    return verdicts


def survives(*loops, **more):
    return all_survive(program(*loops, **more))[0]


def statements(*names):
    return tuple(map(Statement, names))


def test_each_kind_of_forward_and_backward_pass():
    loops = (Loop(5, passes, with_step=passes == "gather", faults=FAULTS) for passes in words.PASSES)
    for verdict in all_survive(*map(program, loops)):
        assert verdict.faults.total() == 3 and verdict.counts["transfers"] >= 2


@pytest.mark.parametrize("with_step", [False, True])
def test_each_statement_of_a_loop_body(with_step):
    def of(part):
        before, after = statements(*words.BEFORE)[part::3], statements(*words.AFTER)[part::3]
        loop = Loop(5, "plain", before, True, after, with_step, then=tuple(words.BETWEEN)[part::3], faults=FAULTS)
        return program(loop, Loop(2))

    assert [verdict.faults.total() for verdict in all_survive(*map(of, range(3)))] == [3, 3, 3]


def test_each_feature_optimizer_scheduler_precision_and_loader():
    def of(part):
        tables = {"optimizer": words.OPTIMIZERS, "loader": words.LOADERS, "scheduler": words.SCHEDULERS}
        more = {name: list(table)[part % len(table)] for name, table in tables.items()}
        more["precision"] = list(words.PRECISIONS)[part % len(words.PRECISIONS)]  # float32 gradients go to an SGD
        loop = Loop(5, stop=("", "position", "report", "sum")[part % 4], faults=FAULTS)
        features = {*words.OPTIONAL[part::4], *words.OPTIONAL[part // 2 % 2 :: 2]}
        return program(loop, Loop(2), features=features, cluster=Cluster(3, large=part > 1), every=1 + part, **more)

    assert {verdict.faults.total() for verdict in all_survive(*map(of, range(len(words.OPTIMIZERS))))} == {3}


def test_each_kind_of_cluster():
    clusters = Cluster(4, hosts=2), Cluster(3, store="etcd"), Cluster(3, launcher=False)
    loop = Loop(2, then=("evaluate",), faults=FAULTS[:2], epochs=3)
    for verdict in all_survive(*(program(loop, cluster=each) for each in clusters)):
        assert verdict.faults.total() >= 1 and verdict.counts["updates"] == 6


def test_each_mistake_gets_its_error():
    all_survive(*(program(Loop(3, with_step=each.with_step), mistake=name) for name, each in words.MISTAKES.items()))


def test_each_broken_rule_is_refused_before_a_wrong_update_although_a_rank_has_died_in_the_first_step():
    kill = Injection("kill", 1, step=0, line=0, at="collective", after=0, lasts=0.1)
    programs = [program(Loop(1, faults=(kill,)), Loop(3, name), features=()) for name in BROKEN_RULES]
    for verdict in all_survive(*programs):
        assert (verdict.counts["refusals"], verdict.faults.total()) == (1, 1)


def test_a_rank_that_joins_makes_the_once_in_which_a_survivor_waits_although_the_step_has_failed():
    away = Injection("kill", 2, step=1, line=0, at="line", after=0, lasts=8.0)
    hangs = Injection("hang", 0, step=3, line=0, at="line", after=0, lasts=90.0)
    assert survives(Loop(4, before=statements("once"), faults=(away, hangs)), features=()).faults.total() == 2


def test_a_break_leaves_the_buffers_of_the_lowest_rank_although_that_has_died_before_a_once():
    kill = Injection("kill", 0, step=1, line=0, at="line", after=0, lasts=0.7)
    loop = Loop(1, before=statements("once"), stop="sum", faults=(kill,))
    assert survives(loop, features={"counts", "norm"}).faults.total() == 1


def test_a_twin_of_a_sharded_model_is_evaluated_and_updated_through_a_kill():
    loop = Loop(4, before=statements("evaluate the twin", "update the twin"), faults=(IN_A_COLLECTIVE,))
    assert survives(loop, cluster=TWO_REPLICAS).faults.total() == 1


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


def test_a_rank_joins_a_suspended_step_that_has_frozen_a_layer():
    kill = IN_A_COLLECTIVE._replace(step=2)
    loop = Loop(4, "plain", statements("freeze a layer"), True, statements("sum"), faults=(kill,))
    assert survives(loop, features=()).faults.total() == 1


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
    loops = (Loop(4, passes, averages=True, after=statements("clip")) for passes in ("skipped batch", "micro-batches"))
    all_survive(*(program(loop, features={"scaler"}, batch_size=2) for loop in loops))  # one rank has no samples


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


def edited(original, old, new):
    source = source_of(original)
    assert old in source
    return check(train_of(source.replace(old, new)), original.cluster)


def what_the_checks_say():
    """Of scripts in which the library, as the checks see it, does something wrong."""
    backward, two = "loss.backward()", program(Loop(3), features=(), cluster=Cluster(2))
    refuses = f"{backward}\n        if step.position == 1 and not job.is_reference:\n            raise refusal"
    error = "    from coxless.errors import LoopRuleError\n    refusal = LoopRuleError('the culprit')\n"

    def refused(announced):
        source = source_of(two).replace(backward, refuses).replace("    trainer =", f"{error}{announced}    trainer =")
        return check(train_of(source), two.cluster).wrong

    return {
        "a warning": edited(two, backward, f"{backward}; trainer.reported.mean('los')").wrong,
        "a rounded gradient": edited(
            two._replace(precision="bfloat16"), backward, "(loss * (1 + job.is_reference / 16)).backward()"
        ).wrong,
        "a refusal of a sound loop": refused(""),
        "another culprit": refused("    job.breaks_a_rule(culprit='somebody')\n"),
        "the right culprit": refused("    job.breaks_a_rule(culprit='culprit')\n"),
    }


def test_the_checks_notice_a_warning_a_small_error_in_bfloat16_and_a_wrong_refusal():
    said = {name: "\n".join(wrong) for name, wrong in apart(what_the_checks_say).items()}
    assert "the library has warned" in said["a warning"]
    assert "in plain torch" in said["a rounded gradient"]
    assert "LoopRuleError: the culprit" in said["a refusal of a sound loop"]
    assert "does not name 'somebody'" in said["another culprit"]
    assert said["the right culprit"] == ""


def edited_where_hashes_fail(*arguments):
    with patch("coxless.training.sharded.buffers.checksum", return_value=(0, False)):
        return edited(*arguments)


@pytest.mark.parametrize("run", [edited, edited_where_hashes_fail])
def test_the_ranks_of_a_replica_take_the_constant_buffers_of_the_first(run):
    with_table = Program(TWO_REPLICAS, (Loop(2),), frozenset({"table"}))
    # The reference has no crew, and gets what the first rank has.
    shift = "    job.shard(model)\n    model.table += job.rank * (crew is not None)\n"
    verdict = apart(run, with_table, "    job.shard(model)\n", shift)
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
