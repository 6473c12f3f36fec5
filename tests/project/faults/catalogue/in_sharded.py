"""Faults in the training of a sharded model."""

from tests.project.faults.fault import Fault

FOLDERS = "impl/training/sharded/test_folders.py::"
REFUSALS = "impl/training/sharded/test_refusals.py::"
SIBLINGS = "impl/training/sharded/test_siblings.py::"
JOB = (
    "impl/training/sharded/test_survivors.py::"
    "test_a_replica_under_fsdp_survives_the_kill_of_a_rank_of_another_which_comes_back"
)
RESUME = f"{FOLDERS}test_a_resume_and_an_export_take_the_newest_checkpoint_whose_shards_are_of_one_update"
KEEPS = f"{FOLDERS}test_a_shard_keeps_the_last_whole_checkpoint_while_another_cannot_be_written"

# The formatter would need twice as many lines.
# fmt: off
FAULTS: tuple[Fault, ...] = (
    Fault("training.sharded.siblings:Siblings.together",
        "failure is not None", "False",
        "a shard goes on after a collective of another has failed",
        (f"{SIBLINGS}test_a_collective_that_fails_in_one_shard_fails_in_all_and_names_it",)),
    Fault("training.sharded.siblings:Siblings.gather",
        "self.termination.agree()", "pass",
        "after SIGTERM the shards save different steps",
        (f"{SIBLINGS}test_sigterm_counts_on_no_rank_until_they_have_met_and_then_on_all",)),
    Fault("training.sharded.siblings:Siblings.gather",
        "len(set(places)) == 1", "True",
        "ranks of a replica at different calls take each other's answers",
        (f"{SIBLINGS}test_ranks_at_different_places_all_get_an_error",)),
    Fault("training.sharded.siblings:Siblings.add_up",
        "self.counts", "True",
        "tensor-parallel ranks count their samples twice",
        (f"{SIBLINGS}test_ranks_that_share_their_rows_count_once_in_a_sum",)),
    Fault("training.sharded.siblings:Siblings._watch",
        "not misses", "True",
        "a rank stays in its collective after the death of a sibling",
        (f"{SIBLINGS}test_a_rank_ends_when_the_connection_of_a_sibling_closes",)),
    Fault("training.sharded.weights:ReplicaStep.combine",
        "self._used not in (None, weights)", "False",
        "a weight that is set after the backward pass is silently ignored",
        (f"{SIBLINGS}test_after_a_backward_pass_the_weights_can_only_all_become_zero",)),
    Fault("training.sharded.weights:_scaled",
        "gradient is None or factor == 1", "True",
        "FSDP averages parts of unequal length as if they were equal",
        (JOB,)),
    Fault("training.sharded.weights:GradientScale.check",
        "id(sharded) not in self._hooked", "False",
        "a gradient that no hook has seen is averaged without its weight",
        (f"{REFUSALS}test_a_gradient_that_cannot_be_weighted_is_refused_before_its_update",)),
    Fault("training.sharded.layout:is_sharded",
        "any(map(fsdp2.groups_of, model.modules()))", "False",
        "after a forward pass, a sharded model slips into a flat crew",
        (f"{REFUSALS}test_a_flat_crew_refuses_a_sharded_model_also_after_a_forward_pass",)),
    Fault("training.sharded.layout:Layout.check_managed",
        "id(each) not in managed", "False",
        "the ranks of a replica train a parameter apart",
        (f"{REFUSALS}test_layouts_that_are_not_one_replica_are_refused",)),
    Fault("training.sharded.saver:ShardCheckpoints._clean_up",
        "super()._clean_up(whole, counts)", "super()._clean_up(saved, own)",
        "a shard deletes its part of the last whole checkpoint",
        (KEEPS,)),
    Fault("training.sharded.saver:ShardSaver.due",
        "any(busy for _, busy, _ in said)", "False",
        "a checkpoint is judged while a shard of it is still being written",
        (f"{FOLDERS}test_no_shard_begins_a_checkpoint_while_another_is_busy",)),
    Fault("training.sharded.saver:_joined",
        "len(stamps) == 1", "True",
        "exported weights mix the shards of two histories",
        (RESUME,)),
    Fault("training.driver.shard_storage:_mark",
        'state[SHARD]["stamp"]', "0",
        "a job resumes from the shards of two histories",
        (RESUME,)),
    Fault("training.driver.shard_storage:ShardStorage.furthest",
        "newest > saver.every", "False",
        "a job that has lost the folder of one shard begins again",
        (f"{FOLDERS}test_a_job_does_not_begin_again_beside_the_checkpoints_of_some_shards",)),
    Fault("training.restart.checkpoints:Checkpoints.furthest",
        "self.refuse_other_layouts()", "pass",
        "a job ignores the checkpoints of another layout",
        (f"{FOLDERS}test_a_folder_of_another_layout_is_refused_in_both_directions",)),
)
