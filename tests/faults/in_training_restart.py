"""Faults in the checkpoints, and in what SIGTERM does."""

from tests.faults.fault import Fault

CHECKPOINTS = "impl/training/restart/test_checkpoints.py::"
RESTART = "impl/training/restart/test_restart.py::"
TERMINATION = "impl/training/restart/test_termination.py::"

# The formatter would need twice as many lines.
# fmt: off
FAULTS: tuple[Fault, ...] = (
    # --- training.restart.checkpoints
    Fault("training.restart.checkpoints:_read",
        'digest_of({name: value for name, value in saved.items() if name != "digest"}) != saved["digest"]', "False",
        "the training continues from a checkpoint with damaged weights",
        (f"{CHECKPOINTS}test_no_damage_of_a_single_bit_gets_into_the_training",)),
    Fault("training.restart.checkpoints:Checkpoints.write",
        "self._partial(_name(position))", "self.folder / _name(position)",
        "a process that dies while it saves leaves half a checkpoint, which cannot be replaced by a whole one",
        (f"{CHECKPOINTS}test_a_process_that_dies_at_any_moment_of_saving_leaves_the_last_checkpoint_whole",)),
    Fault("training.restart.checkpoints:Checkpoints.write",
        "self._refuse_other_run()", "pass",
        "two jobs with one folder continue from each other's weights",
        (f"{CHECKPOINTS}test_two_runs_do_not_mix_their_checkpoints_in_one_folder",)),
    Fault("training.restart.checkpoints:Checkpoints.furthest",
        'list(saved["trains"].items()) != list(trains.items())', 'saved["trains"] != trains',
        "after the layers of a model were given another order, the optimizer mixes up what it knows of them",
        (f"{CHECKPOINTS}test_a_checkpoint_of_another_model_is_an_error_that_says_in_what_it_differs",)),
    Fault("training.restart.checkpoints:Checkpoints.furthest",
        "failed and beyond < 0", "False",
        "when all checkpoints are damaged, the training silently begins again",
        (f"{CHECKPOINTS}test_a_training_does_not_silently_begin_again_when_all_checkpoints_are_damaged",)),
    Fault("training.restart.checkpoints:Checkpoints._clean_up",
        "each <= saved", "True",
        "checkpoints that are damaged, or were left by another training, displace the new ones",
        (f"{CHECKPOINTS}test_damaged_checkpoints_do_not_displace_the_new_ones",)),
    # --- training.restart.saver
    Fault("training.restart.saver:_copied",
        'tensor.to("cpu", copy=True, memory_format=torch.contiguous_format)', "tensor",
        "a checkpoint is a mixture of several positions",
        (f"{RESTART}test_what_is_saved_is_one_position_and_the_training_does_not_wait_for_the_disk",)),
    Fault("training.restart.saver:Saver.write",
        "writing.start()", "writing.run()",
        "the training waits until the disk has written a checkpoint",
        (f"{RESTART}test_what_is_saved_is_one_position_and_the_training_does_not_wait_for_the_disk",)),
    Fault("training.restart.saver:Saver.keep_up",
        "reached - self._whole <= self._every", "True",
        "when all ranks are killed while a slow disk writes a checkpoint, more updates are lost than was asked for",
        (f"{RESTART}test_the_death_of_all_ranks_costs_at_most_so_many_updates_also_while_a_checkpoint_is_written",)),
    Fault("training.restart.saver:Saver.due",
        "(self._due or again or not was_first)", "(self._due or again)",
        "when the first rank dies with its disk, nothing is saved for a long time",
        (f"{RESTART}test_whoever_becomes_the_first_rank_saves_at_once",)),
    # --- training.restart.termination
    Fault("training.restart.termination:Termination.watch",
        "isinstance(earlier, Termination)", "False",
        "after a loop that was left, the next training ignores SIGTERM",
        (f"{TERMINATION}test_a_loop_that_was_left_does_not_keep_sigterm_from_the_next_one",)),
    Fault("training.restart.termination:Termination._note",
        "os.getpid() != self._process", "False",
        "a process that the training has forked does not end when it gets SIGTERM",
        (f"{TERMINATION}test_a_second_sigterm_or_one_to_a_forked_process_ends_it_at_once",)),
    Fault("training.restart.termination:Termination._note",
        "now - self._asked > REPEATED", "True",
        "a launcher that sends SIGTERM twice kills the rank while it saves",
        (f"{TERMINATION}test_a_second_sigterm_or_one_to_a_forked_process_ends_it_at_once",)),
    Fault("training.restart.termination:Termination._note",
        """
            if self._waits:
                self._waits = False
                raise Terminated
        """, "pass",
        "a rank that waits for others does not end when the job is stopped, and is killed",
        (f"{TERMINATION}test_a_rank_that_waits_for_others_ends_at_once",)),
    # --- training.state
    Fault("training.state.training_state:TrainingState.load_state_dict",
        'self._check_groups(state.get("groups"))', "pass",
        "after the parameters of an optimizer were given another order, it mixes up what it knows of them",
        (f"{RESTART}test_an_optimizer_with_another_order_of_parameters_is_refused",)),
    # --- training.trainer
    Fault("training.trainer:DataParallel._compare_at_the_end",
        "all_end and self._saver is not None", "False",
        "when a rank dies while it saves the trained model, nobody else saves it",
        (f"{RESTART}test_when_a_rank_dies_while_it_saves_the_end_another_one_saves_it",)),
    Fault("training.trainer:DataParallel._load",
        "self.position if state.known and not state.torn else -1", "-1",
        "an older checkpoint replaces a later state that the script has loaded",
        (f"{RESTART}test_the_furthest_state_counts_whether_it_was_loaded_by_hand_or_not",)),
)
