"""Faults in what a script for DistributedDataParallel uses."""

from tests.faults.fault import Fault

HABITS = "impl/distributed/test_habits.py::"
ONCE = "impl/distributed/test_epochs.py::test_a_rate_that_the_script_changes_in_each_epoch_changes_once"
EPOCHS = "impl/distributed/test_epochs.py::"
DIFFERENTIAL = "impl/distributed/test_differential.py::"
DELICATE = f"{DIFFERENTIAL}test_a_kill_at_a_delicate_place_changes_nothing"
UNEVEN = f"{EPOCHS}test_uneven_batches_and_shards_are_accumulated_by_their_samples"
RESUMED = f"{EPOCHS}test_a_script_that_has_loaded_its_checkpoint_makes_exactly_the_later_epochs"
LOST = "impl/distributed/test_lost_ranks.py::"
SKIPS = f"{HABITS}test_a_rank_that_skips_a_batch_alone_is_told_and_changes_no_update"

# The formatter would need twice as many lines.
# fmt: off
FAULTS: tuple[Fault, ...] = (
    Fault("distributed.data_parallel:DistributedDataParallel._has_gradient",
        "self._queued() is None", "False",
        "after a backward pass that raised, each rank clips its own gradients instead of the mean",
        (f"{HABITS}test_gradients_are_still_averaged_after_a_backward_pass_that_raised",)),
    Fault("distributed.data_parallel:DistributedDataParallel.epochs",
        "start * positions", "start * len(loader)",
        "a script that has loaded its checkpoint trains on some batches of the epoch before again",
        (RESUMED,)),
    Fault("distributed.data_parallel:DistributedDataParallel.epochs",
        "start * positions", "start * positions + 1",
        "a script that has loaded its checkpoint loses a batch",
        (RESUMED,)),
    Fault("distributed.data_parallel:DistributedDataParallel.epochs",
        "math.inf if start_over else len(loader)", "math.inf if start_over else positions",
        "a job that loses all ranks just after its first epoch begins again without a word",
        (f"{LOST}test_a_job_that_loses_all_ranks_after_the_first_epoch_does_not_begin_again",)),
    Fault("distributed.epochs:Epochs.weigh",
        "self._own + own, self._whole + whole", "own, whole",
        "under no_sync a rank counts by its part of the last batch only",
        (UNEVEN,)),
    Fault("distributed.epochs:Epochs.average",
        "self._own, self._whole = 0, 0", "pass",
        "the samples of a batch that was averaged already count in the next one, too",
        (UNEVEN,)),
    Fault("distributed.loader:TrainingLoader.__iter__",
        "len(whole[part.participant :: part.size])", "len(whole) / part.size",
        "a rank with fewer samples counts as much as the others",
        (UNEVEN,)),
    Fault("distributed.epochs:Epochs._leave",
        "self._come_through(attempt)", "pass",
        "what rank 0 saves in the epoch of an early stop is missing if it dies there",
        (DELICATE,)),
    Fault("distributed.epochs:Epochs.place",
        "now.behind", "False",
        "a restarted rank 0 saves again what it saved after the epochs, with weights that it has loaded since",
        (DELICATE,)),
    Fault("distributed.epochs:Epochs.check_exchange",
        "self._driver.settle()", "pass",
        "all_reduce is refused after a `break` under a progress bar",
        (DELICATE,)),
    Fault("distributed.epochs:Epochs._come_through",
        "self._came_back", "False",
        "a restarted rank 0 overwrites the best model, and the log does not say why",
        (f"{DIFFERENTIAL}test_otherwise_the_log_asks_for_keep_and_that_helps",)),
    Fault("distributed.epochs:Epochs._open",
        "self._driver.snapshot.roll_back()", "pass",
        "a rank that comes back steps its scheduler a second time",
        (ONCE,)),
    Fault("distributed.epochs:Epochs._open",
        "self._driver.snapshot.snapshot()", "pass",
        "an epoch whose first update fails has the learning rate of the epoch before",
        (ONCE,)),
    Fault("distributed.epochs:Epochs.take",
        '"no batch, since the last one was skipped"', "attempt.step.batch",
        "a rank that skips the last batch alone gets other weights",
        (SKIPS,)),
    Fault("distributed.loader:TrainingLoader.__iter__",
        "epochs.take(shuffled)", 'epochs.take("")',
        "ranks whose samplers are in different epochs lose samples",
        (f"{HABITS}test_a_rank_whose_sampler_is_in_another_epoch_is_told",)),
    Fault("distributed.loader:TrainingLoader.__iter__",
        "epochs.begin_loop()", "pass",
        "a batch that the script only looks at is lost",
        (f"{HABITS}test_a_look_at_the_first_batch_is_refused_since_nobody_would_learn_from_it",)),
    Fault("distributed.loader:TrainingLoader.__iter__",
        "self._ahead.stop()", "pass",
        "the workers never see what the script changes in the dataset",
        (f"{HABITS}test_a_change_of_the_dataset_reaches_the_workers_as_in_torch",)),
)
