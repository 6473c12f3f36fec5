"""Faults in what keeps a launcher alive when its storage or its ranks' memory fails, and a script's lookups its own."""

from tests.project.faults.fault import Fault

READS = "impl/savepoints/checkpoints/test_reads.py::"
DRIVERS = "impl/savepoints/launcher/drivers/"
SAVES = "impl/savepoints/rank/resumes/test_atomic_saves.py::"
SMALL_PARTS = "impl/runtime/test_small_parts.py::"

# fmt: off
FAULTS: tuple[Fault, ...] = (
    Fault("savepoints.images:Image.read",
        "read_at(file.descriptor, rest[:size], start)", "rest[:size] = file.mapped[start:start + size]",
        "a launcher maps its slots",
        (f"{READS}test_a_write_and_a_resume_map_no_file_and_hold_only_pieces",)),
    Fault("savepoints.images:File.mapped",
        "mmap.ACCESS_READ", "mmap.ACCESS_COPY",
        "a slot beyond the host's memory cannot be resumed",
        (f"{READS}test_a_rank_reads_a_slot_beyond_its_memory_through_a_read_only_mapping",)),
    Fault("savepoints._internal.pytorch.streamed_save:save",
        "zlib.crc32(piece, crc)", "0",
        "model.pt is no valid zip file",
        (f"{READS}test_a_streamed_file_is_that_of_torch_save_but_for_its_id",)),
    Fault("savepoints.launcher.drivers.driver:Driver.open_written",
        "(OSError, CorruptStateError)", "CorruptStateError",
        "a slot on a failing disk ends the launcher",
        (f"{DRIVERS}test_one_machine.py::test_a_slot_that_cannot_be_read_fails_its_savepoint_and_the_last_one_stays",)),
    Fault("launcher.rank_process:with_parent_death_signal",
        "_SET_PARENT_DEATH_SIGNAL", "_SET_PARENT_DEATH_SIGNAL.replace('+ 500', '')",
        "the OOM killer may take the launcher",
        ("impl/launcher/test_launching.py::test_the_oom_killer_prefers_a_rank_and_its_children_to_their_launcher",)),
    Fault("stores.resolver:without_dns",
        "(state.retry, 0)", "(state.retry, state.retry)",
        "a silent name server holds up each connection to the store",
        ("impl/stores/test_resolver.py::"
         "test_the_store_asks_for_no_names_of_peers_and_a_rank_waits_for_a_slow_answer",)),
    Fault("launcher.torch_environment:malloc_thresholds",
        "any((variable(name, environment) for name in _MALLOC_SETTINGS))", "False",
        "our thresholds undo the user's tuning of the allocator",
        (f"{SMALL_PARTS}test_an_allocator_that_the_user_has_tuned_is_left_alone",)),
    Fault("launcher.auth_token:read_token",
        "len(key := given.pop()) < _SHORT", "not (key := given.pop())",
        "a token of one character passes without a word",
        ("impl/savepoints/launcher/machines/test_auth_token.py::test_a_short_token_works_with_a_warning_that_does_not_show_it",)),
    # --- Scripts that run under torchrun
    Fault("savepoints.launcher.lifecycle.hangs:_evidence",
        "code = tracked", "pass",
        "a training that is killed behind tee counts as finished",
        ("impl/savepoints/launcher/lifecycle/rules/test_hangs.py::"
         "test_the_end_of_a_tracked_process_counts_whatever_its_wrapper_returns",)),
    Fault("savepoints.launcher.drivers.out_of_memory:OutOfMemory.check",
        "self._has_to_move = True", "pass",
        "the savepoints take the memory of a peak again in each restart",
        (f"{DRIVERS}test_out_of_memory.py::test_an_oom_kill_is_named_and_moves_this_and_later_savepoints_to_files",)),
    Fault("savepoints.rank.resumes.files:_Saves._takes_a_draft",
        "_is_open(target)", "False",
        "a script reads old contents from a temporary file that it has just saved to",
        (f"{SAVES}test_a_file_that_the_script_holds_open_gets_the_new_contents",)),
    Fault("savepoints.rank.resumes.files:_Saves.open",
        "self._write_in_place(original, file, draft, fills)", "pass",
        "torch.save near a quota leaves the old file without a word",
        (f"{SAVES}test_a_draft_that_the_disk_refuses_is_written_in_place_with_one_warning",)),
)
