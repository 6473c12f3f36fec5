"""Faults that show only on GPUs."""

from tests.project.faults.fault import Fault

GENERATORS = "impl/savepoints/rank/test_device_generators.py::"
OPERATORS = "impl/savepoints/rank/test_operator_limits.py::"
BRANCHES = "impl/savepoints/test_device_branches.py::"
STREAMS = "impl/savepoints/rank/tracked/test_streams.py::"
HEALTH = "impl/savepoints/launcher/health/test_decisions.py::"
BLAME = "impl/savepoints/launcher/lifecycle/test_faults.py::"
NUMA = "impl/launcher/standby/test_numa_binding.py::"

# fmt: off
FAULTS: tuple[Fault, ...] = (
    Fault("savepoints.faults:with_remedy",
        "in_set_up and is_of_a_gpu(fault.reason)", "False",
        "the user of a lost GPU is told to change the script",
        (f"{BRANCHES}test_a_set_up_that_has_lost_its_gpu_is_not_told_to_change_the_script",)),
    Fault("_internal.trees.generators:_by_role",
        "enumerate(further, 1)", "()",
        "a model that resumes on other GPUs repeats its dropout masks",
        (f"{GENERATORS}test_each_device_goes_on_with_the_draws_of_the_one_whose_place_it_takes",)),
    Fault("_internal.trees.generators:is_accelerator_gone",
        "bool(of_devices(states))", "False",
        "a job that has lost its GPU trains on the CPU, unnoticed",
        (f"{GENERATORS}test_a_process_without_devices_notices_that_the_saved_one_had_one",)),
    Fault("savepoints.rank.engine:SlotEngine._restoring",
        "self._objects.devices", "()",
        "another stream overwrites the restored weights",
        (f"{STREAMS}test_a_pending_write_of_the_set_up_does_not_overwrite_the_restored_weights",)),
    Fault("savepoints.decorator.results:kept",
        "generators.capture(by_index=True)", "generators.capture()",
        "a restarted rank restores its generator on GPU 0",
        (f"{GENERATORS}test_a_rank_that_skips_an_elastic_function_gets_the_generator_of_its_device",)),
    Fault("savepoints.rank.resumes.fingerprint:_sums",
        "_LONGEST", "own.nbytes",
        "no resume of a large model under ZeRO is checked",
        (f"{OPERATORS}test_a_tensor_beyond_the_limit_of_dot_has_its_norm_and_its_sum",)),
    Fault("savepoints.launcher.drivers.health.stragglers:observed",
        "each.waited == UNMEASURED", "False",
        "the only rank with a GPU is a straggler",
        (f"{HEALTH}test_waits_that_include_the_work_of_a_gpu_name_no_straggler",)),
    Fault("savepoints.launcher.lifecycle.hangs:_evidence",
        "_waits_in_a_stall(state, event, rank)", "False",
        "a rank that has only waited pays for a hang",
        (f"{BLAME}test_an_abort_without_words_is_charged_to_the_rank_that_the_samplers_have_named",)),
    Fault("launcher.standby.process:StandbyProcess.fork",
        "bind(int(pid), environment)", "pass",
        "all warm ranks share the CPUs of the first",
        (f"{NUMA}test_cold_and_warm_ranks_run_near_their_gpus_and_the_launcher_stays_free",)),
)
# fmt: on
