"""Faults in parallel transfers, and in the resume of a stream of data."""

from tests.project.faults.fault import Fault

STORAGE = "impl/savepoints/checkpoints/test_transfers.py::"
MIRRORS = "impl/savepoints/launcher/machines/test_transfer.py::"
STREAMS = "impl/savepoints/rank/loading/test_streams.py::"
READ_AGAIN = f"{STREAMS}test_a_stream_with_more_state_than_its_position_says_so_once_and_is_read_again"

# fmt: off
FAULTS = (
    Fault("storage.transfers:Window.send",
        "self._wait(STREAMS - 1)", "pass",
        "an upload holds its whole file in memory, and goes on after an error",
        (f"{STORAGE}test_no_request_starts_after_a_full_window_has_failed",)),
    Fault("storage.objects:Url.pieces",
        "len(piece) != last - first", "False",
        "a short answer shifts the rest of a download",
        (f"{STORAGE}test_a_download_that_ends_early_is_an_outage_and_wrong_bytes_are_damage",)),
    Fault("storage.flushing:_write_back",
        "raise OSError(code, os.strerror(code))", "pass",
        "a checkpoint counts although the disk has refused a part of it",
        (f"{STORAGE}test_the_error_of_a_range_is_raised_although_the_last_flush_would_succeed",)),
    Fault("savepoints.launcher.drivers.cluster.striping:run",
        "thread.join()", "pass",
        "a stream of a cancelled mirror writes into the next savepoint",
        (f"{MIRRORS}test_no_stream_outlives_a_copy_that_is_given_up_while_the_peer_hangs",)),
    Fault("savepoints.adapters.datasets:_Shuffle._begin_round",
        "self._anchors[0]", "self._anchors[-1]",
        "the rows in a shuffle buffer are lost",
        (f"{STREAMS}test_any_pipeline_goes_on_from_its_position_with_the_rows_that_the_library_gives",)),
    Fault("savepoints.rank.loading.readers:Seeker._look_at_functions",
        "self._functions.changed()", "[]",
        "a map that counts its rows begins to count anew",
        (READ_AGAIN,)),
    Fault("savepoints.rank.loading.bookmarks:Bookmarks._pass",
        'proof == self._resumed["proof"]', "True",
        "a bookmark is trusted although other batches follow it",
        (f"{STREAMS}test_a_row_that_differs_after_the_bookmark_leads_to_the_whole_pass",)),
)
