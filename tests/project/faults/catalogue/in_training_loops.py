"""Faults in what an ordinary loop relies on: reports, swapped weights, modes, buffers, gathers and the rescue."""

from tests.project.faults.fault import Fault

REPORTS = "impl/training/loops/test_reports.py::"
SWAPS = "impl/training/loops/test_swapped_weights.py::"
HABITS = "impl/training/loops/test_ordinary_habits.py::"
GATHER = "impl/training/loops/test_all_gather.py::"
RESCUE = "impl/training/restart/test_rescue.py::"
IN_BODY = f"{SWAPS}test_a_death_while_an_average_is_swapped_in_changes_neither_weights_nor_average"
BETWEEN = f"{SWAPS}test_a_swap_between_two_loops_is_undone_on_a_rank_that_comes_back"
MODES = f"{HABITS}test_modes_are_rolled_back_saved_as_before_the_step_and_optional_in_a_state"
OWN_BUFFERS = f"{HABITS}test_the_body_sums_its_own_buffers_and_all_end_with_the_same"
CONTRAST = f"{GATHER}test_the_weights_are_those_of_the_whole_batch_through_a_death"
LOSSES = f"{REPORTS}test_each_rank_reads_the_loss_of_each_global_batch_through_a_death"

# The formatter would need twice as many lines.
# fmt: off
FAULTS: tuple[Fault, ...] = (
    # --- reports
    Fault("training.reports:totals_of",
        "(total, mean, weight)", "(total, mean, 1.0)",
        "the logged loss of uneven shards is not that of the batch", (LOSSES,)),
    Fault("training.driver.attempt:Attempt.report",
        "1.0 if share is None else share", "1.0",
        "uneven micro-batches count alike in the logged loss", (LOSSES,)),
    Fault("training.state.training_state:TrainingState.load_state_dict",
        "self.reported = state.get('reported', {})", "pass",
        "a rank that joins reads other numbers than the others", (LOSSES,)),
    Fault("training.update.averager:Averager._exchange",
        "not same or len(report) > room", "not same",
        "names beyond the first sixteen are dropped",
        (f"{REPORTS}test_ranks_may_report_other_and_ever_more_names_and_one_without_samples_spoils_no_mean",)),
    Fault("training.driver.context:Context.load",
        "self.state.reported = without_flags(self.state.reported)", "pass",
        "a job that has met its deadline never trains again",
        (f"{REPORTS}test_the_next_run_has_the_last_means_but_is_not_stopped_by_an_old_deadline",)),
    Fault("training.driver.recovery:skip",
        "rank.state.reported = entry.reported or {}", "pass",
        "between two loops, a restarted rank reads other numbers than the others did",
        (f"{REPORTS}test_a_rank_that_skips_a_loop_reads_what_was_reported_at_its_end",)),
    # --- swapped weights
    Fault("training.state.rollback:_Weights.put_into",
        "self._backup.put_into(state['model'], named)", "pass",
        "a rank that joins takes a swapped-in EMA for the weights", (IN_BODY,)),
    Fault("training.state.rollback:_Weights.roll_back",
        "self._backup.restore()", "pass",
        "after `with step:` is exited, the survivors train the EMA", (IN_BODY,)),
    Fault("training.state.backup:ParameterBackup.restore",
        "each.data = backup.clone()", "each.detach().copy_(backup)",
        "the rollback writes the weights into the EMA", (IN_BODY,)),
    Fault("training.state.rollback:_Object._copied",
        "memo | self._earlier()", "memo",
        "the first write of a loop body into a large EMA is not rolled back",
        ("impl/training/state/test_kept_values.py::test_a_large_registered_object_is_copied_from_its_second_write_on",)),
    Fault("training.driver.context:Context.feed",
        "self.snapshot.release()", "pass",
        "each update copies all weights",
        (f"{SWAPS}test_a_body_that_only_reads_the_weights_moves_and_copies_none",)),
    Fault("training.state.backup:copy_on_write",
        "not plain.untyped_storage().resizable()", "False",
        "a numpy view of a weight points to freed memory",
        (f"{SWAPS}test_a_weight_that_numpy_views_stays_where_it_is",)),
    Fault("training.driver.context:Context.can_suspend",
        "self.snapshot.is_complete()", "True",
        "a rank that joins gets a frozen body with the adapter merged in",
        (f"{SWAPS}test_a_large_frozen_body_into_which_an_adapter_is_merged_is_not_sent",)),
    Fault("training.driver.context:Context.keep_final",
        "self.journal.keep_weights(self.state.contents)", "pass",
        "a rank that comes back between two loops takes a swapped-in EMA for the weights", (BETWEEN,)),
    Fault("training.driver.journal:FinalState._versions_now",
        "sampled_digest(self._tensors)", "0",
        "a large final state is sent although the script has swapped it through `.data`", (BETWEEN,)),
    # --- modes, buffers, token weights, draws
    Fault("training.state.training_state:TrainingState.load_state_dict",
        "modes.get(name, module.training)", "module.training",
        "a frozen BatchNorm trains on after a restart",
        (f"{HABITS}test_a_frozen_norm_stays_in_eval_mode_on_a_rank_that_comes_back",)),
    Fault("training.state.rollback:_Modes.roll_back",
        "module.training = training", "pass",
        "a step that fails in an evaluation is repeated in eval mode", (MODES,)),
    Fault("training.update.averager:Averager.average",
        "goes_on and own_buffers", "False",
        "the loop body sums the buffers of the lowest rank", (OWN_BUFFERS,)),
    Fault("training.driver.attempt:Attempt._on_shared_buffers",
        "replaced = own.changed()", "pass",
        "after once(), the loop body sums the buffers of the lowest rank", (OWN_BUFFERS,)),
    Fault("training.driver.attempt:Attempt.between_passes",
        "self._said is not None and self._own_buffers", "False",
        "each rank evaluates with its own BatchNorm statistics",
        (f"{HABITS}test_an_evaluation_after_the_average_has_the_statistics_of_the_lowest_rank",)),
    Fault("training.driver.attempt:Attempt.micro_batches",
        "self.step.weight, self.step._cut = pieces.weight, (pieces.weight, 0.0)", "pass",
        "the ranks count by their rows, and not by their tokens",
        (f"{HABITS}test_micro_batches_with_a_weight_give_the_mean_over_all_tokens_through_a_death",)),
    Fault("training.driver.step_effects:apply",
        "rank.seed_update()", "pass",
        "an optimizer that rounds at random makes the replicas diverge",
        (f"{HABITS}test_an_optimizer_draws_alike_on_all_ranks_and_as_without_a_death",)),
    Fault("training.driver.attempt:Attempt.average",
        "self._host.seed('averaged', self.collectives)", "pass",
        "with uneven shards, the ranks add other noise to the averaged gradients",
        (f"{HABITS}test_the_draws_after_the_average_do_not_depend_on_those_before",)),
    # --- gathers
    Fault("training.driver.gather:Gathers._own_gradient",
        "total[rows] / weight", "gradient[rows]",
        "a rank's features get no gradient from the other ranks' losses", (CONTRAST,)),
    Fault("training.driver.attempt:Attempt.all_gather",
        "self._begun.stop_overlap()", "pass",
        "the ranks may start a bucket and the backward pass of a gather in different orders",
        (f"{GATHER}test_no_bucket_is_sent_between_the_backward_passes_of_the_gathers",)),
    # --- the rescue
    Fault("training.driver.context:Context.rescue",
        "storage.set_aside(state)", "pass",
        "without a launcher, an error of ours loses the model",
        (f"{RESCUE}test_the_survivors_of_an_incomplete_sum_save_their_state_once",)),
    Fault("training.driver.context:Context.rescue",
        "isinstance(error, DivergedError)", "False",
        "a state that has diverged becomes the newest checkpoint",
        (f"{RESCUE}test_each_of_the_states_that_have_diverged_is_saved_and_none_as_a_checkpoint",)),
    Fault("training.driver.context:Context.rescue",
        "isinstance(error, _HIDES_OTHERS)", "False",
        "nobody saves when the store's machine had the two lowest ranks",
        (f"{RESCUE}test_when_the_store_is_lost_with_the_lowest_ranks_another_one_saves",)),
)
