"""Faults in what a script for DistributedDataParallel uses."""

from tests.faults.fault import Fault

HABITS = "impl/distributed/test_habits.py::"
ONCE = "impl/distributed/test_epochs.py::test_a_rate_that_the_script_changes_in_each_epoch_changes_once"
SKIPS = f"{HABITS}test_a_rank_that_skips_a_batch_alone_is_told_and_changes_no_update"

# The formatter would need twice as many lines.
# fmt: off
FAULTS: tuple[Fault, ...] = (
    Fault("distributed.data_parallel:DistributedDataParallel._has_gradient",
        "self._queued() is None", "False",
        "after a backward pass that raised, each rank clips its own gradients instead of the mean",
        (f"{HABITS}test_gradients_are_still_averaged_after_a_backward_pass_that_raised",)),
    Fault("distributed.epochs:Epochs._open_once",
        "found.restore()", "pass",
        "a rank that comes back lowers the learning rate a second time",
        (ONCE,)),
    Fault("distributed.epochs:Epochs._open_once",
        "self._opening.restore()", "pass",
        "an epoch whose first update fails has the learning rate of the epoch before",
        (ONCE,)),
    Fault("distributed.epochs:Epochs.take",
        'self._step.batch = "no batch, since the last one was skipped"', "pass",
        "a rank that skips the last batch alone gets other weights",
        (SKIPS,)),
    Fault("distributed.loader:TrainingLoader.__iter__",
        "epochs.take(shuffled)", "epochs.take()",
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
