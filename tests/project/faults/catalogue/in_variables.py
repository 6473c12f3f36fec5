"""Faults in the search for changes in large data."""

from tests.project.faults.fault import Fault

IN = "savepoints.inferred_state.variables."
BULK = "impl/savepoints/inferred_state/variables/test_bulk.py::"
FOUND = (f"{BULK}test_a_change_is_found_in_its_item_and_in_no_other",)
RESUMED = (f"{BULK}test_any_change_in_large_data_survives_two_resumes",)

FAULTS = (
    Fault(f"{IN}bulk.batches:_leaves_among",
        "memory.kept_alive(memory.distinct(entries.addresses[entries.leaves]))", "None",
        "a new number at the address of the old one is no change",
        FOUND),
    Fault(f"{IN}bulk.batches:_are_filled",
        "memory.lengths_at(addresses) > 0", "memory.lengths_at(addresses) < 0",
        "what a loop appends to an empty list in large data is lost",
        RESUMED),
    Fault(f"{IN}bulk.tensors:TensorChecksums.__call__",
        "ranges.metadata == _metadata(tensors)[0]", "True",
        "a tensor in large data that gets another shape counts as unchanged",
        FOUND),
    Fault(f"{IN}bulk.graph:Graph._compare",
        "other._compare(moment)", "None",
        "an index misses the changes of rows whose list is gone",
        (f"{BULK}test_immutable_items_are_not_kept_and_shared_ones_once",)),
    Fault(f"{IN}decoding:Decoder._take",
        "tree[1] not in self._counterparts", "False",
        "a resume overwrites an object that many rows share",
        RESUMED),
    Fault(f"{IN}decoding:Decoder.value",
        "self._baseline.item(present)", "False",
        "a resume writes a new row into the old one that had its index",
        (f"{BULK}test_rows_in_another_order_survive_two_resumes_and_are_not_written_one_by_one",)),
    Fault("savepoints.rank.state.tensors:Tensors.load_parameters",
        "state.get(_NEW_LAYOUT)", "False",
        "a resume loses the memory format that the loop has set, and rounds otherwise",
        ("impl/savepoints/rank/resumes/test_edits.py::"
         "test_a_memory_format_of_the_loop_is_restored_and_one_of_the_set_up_is_an_edit",)),
)  # fmt: skip
