"""Faults in the hooks that send gradients during the backward pass."""

from tests.project.faults.fault import Fault

HOOKS = "impl/training/update/test_gradient_hooks.py::"
STREAMS = "impl/training/gpu/test_streams.py::test_a_bucket_waits_for_the_streams_of_all_its_gradients"
WAITS = "impl/training/gpu/test_waits.py::test_a_steady_step_waits_once_and_gives_what_it_gives_on_the_cpu"
UNUSABLE = "impl/training/gpu/test_waits.py::test_a_rank_whose_device_is_unusable_ends_and_gives_its_state_up"
COMPILED = f"{HOOKS}test_compiled_autograd_keeps_its_whole_graph_and_is_not_blamed"
EXPERTS = f"{HOOKS}test_experts_that_change_from_step_to_step_are_not_blamed_on_the_loop_body"
GOES_ON = f"{HOOKS}test_the_overlap_goes_on_after_a_step_with_more_experts_or_more_passes"

# The formatter would need twice as many lines.
# fmt: off
FAULTS: tuple[Fault, ...] = (
    # --- threads
    Fault("training.update.reducer:Reducer._accumulated",
        "self._lock", "threading.Lock()",
        "with hooks on two threads the ranks start their buckets in different orders, and diverge",
        (f"{HOOKS}test_hooks_on_two_threads_start_the_buckets_in_one_order",)),
    Fault("training.group.bucket:Bucket.watching",
        "self._marked = all(marks)", "self._sent = [(each, write_count(each)) for each in gradients]",
        "what another thread accumulates while a bucket is filled is lost",
        (f"{HOOKS}test_a_gradient_that_another_thread_adds_to_while_its_bucket_is_filled_is_sent_again",)),
    # --- streams
    Fault("training.group.bucket:Bucket.watching",
        "current.wait_stream(stream)", "pass",
        "a gradient is sent before its side stream has computed it",
        (STREAMS,)),
    Fault("training.update.reducer:Reducer._plan",
        "not all(parameter.is_cpu for parameter in self.trained)", "False",
        "a bucket waits only for the stream of its last gradient",
        (STREAMS,)),
    Fault("training.group.bucket:_mark",
        "stream is None", "True",
        "with torch 2.16 a side stream ends the overlap",
        (STREAMS,)),
    # --- one wait for the device
    Fault("training.update.reducer:Reducer.finish",
        "norm.isfinite()", "norm.isnan() | True",
        "on a GPU, an update with NaN gradients is applied",
        (WAITS,)),
    Fault("training.update.reducer:Reducer.start_rest",
        "self._attachment.put_flags(len(present), moved)", "pass",
        "on a GPU, the ranks keep their own buffers",
        (WAITS,)),
    Fault("training.driver.attempt:Attempt.failed",
        "sticky_error(self._host.state.device) is not None", "False",
        "after a device-side assert in `with step:`, the rank does not end with the script's error",
        (UNUSABLE,)),
    # --- steps that differ
    Fault("training.update.reducer:Reducer._accumulated",
        "number < self._next", "False",
        "an expert that is used more often than before is blamed on the loop body",
        (GOES_ON,)),
    Fault("training.update.reducer:Reducer._is_stale",
        "not self._all_hooked", "False",
        "an expert without a hook is blamed on the loop body",
        (EXPERTS,)),
    Fault("training.update.reducer:Reducer._plan",
        "bool(self._most)", "False",
        "a loop body that changes gradients has them sent twice in each step, and is never told",
        (f"{HOOKS}test_a_loop_body_that_does_change_gradients_is_told_so_once",)),
    Fault("training.group.bucket:Bucket.detects_writes_exactly",
        "gradient.nbytes == gradient.untyped_storage().nbytes()", "True",
        "accumulation into stacked weights is blamed on the loop body",
        (f"{HOOKS}test_stacked_weights_whose_gradients_share_a_storage_are_not_blamed_on_the_loop_body",)),
    # --- torch.compile
    Fault("_internal.pytorch.gradient_hooks:GradientHook._call",
        "is_dynamo_compiling()", "False",
        "compiled autograd traces the reducer, and its graph breaks",
        (COMPILED,)),
    Fault("training.update.reducer:Reducer._is_stale",
        "hook.traced", "False",
        "a pass of compiled autograd after an ordinary one is blamed on the loop body",
        (COMPILED,)),
    Fault("training.requirements:LoopBodyGuard.release",
        "bool(hook.traced)", "False",
        "with compiled autograd, a loop with zero_grad() at its end trains nothing, and there is no error",
        (f"{HOOKS}test_a_loop_that_drops_the_gradients_of_compiled_autograd_is_refused",)),
)
# fmt: on
