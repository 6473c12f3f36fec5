"""Faults in the restoring of named values."""

from tests.project.faults.fault import Fault

ALIASES = "impl/savepoints/rank/tracked/test_aliases.py::"
EACH_NAME = f"{ALIASES}test_each_name_ends_with_the_value_of_the_unmodified_script"
SKIPPED = (f"{ALIASES}test_what_a_skipped_loop_has_added_is_not_taken_for_a_list_of_the_code_behind_it",)

FAULTS = (
    Fault("savepoints.rank.state.aliases:Aliases.restore",
        "overwrite(own, copy)", "pass",
        "a resume leaves a named tensor of the script with its initial value",
        (EACH_NAME,)),
    Fault("savepoints.rank.state.aliases:_new_in",
        "isinstance(value, list)", "False",
        "a list that the set-up appends to a named list loses its alias when that has grown",
        (EACH_NAME,)),
    Fault("savepoints.rank.state.aliases:_new_in",
        "len(below)", "1",
        "a set-up that adds fewer lists after a fault writes into another of them",
        (f"{ALIASES}test_a_set_up_that_adds_fewer_lists_writes_into_no_other_and_says_so",)),
    Fault("savepoints.rank.state.aliases:Aliases._register",
        "{serials[id(each)]: each for each in objects}",
        "self._by_serial | {serials[id(each)]: each for each in objects}",
        "each tensor that was ever named stays in memory",
        (f"{ALIASES}test_a_replaced_tensor_is_released_at_the_next_savepoint",)),
    Fault("savepoints.rank.state.views:_move",
        "tensor.data = view", "pass",
        "a named view that the loop has made comes back as a copy",
        ("impl/savepoints/rank/tracked/test_generated_aliases.py::test_named_views_of_each_other_end_as_they_do_undisturbed",)),
    Fault("savepoints.rank.engine:SlotEngine.loop_ended",
        "self._objects.aliases.end_loop()", "pass",
        "a list of a completed loop is restored into one that the code behind it has made",
        SKIPPED),
    Fault("savepoints.rank.engine:SlotEngine.loop_skipped",
        "self._objects.aliases.end_loop()", "pass",
        "a list that a skipped loop has restored counts as one of the code behind it",
        SKIPPED),
    Fault("savepoints.rank.engine:SlotEngine.moment",
        "self._signals.undone()", "self._signals.uninterrupted()",
        "a stop flag in a named dictionary stops the next launch too",
        (f"{ALIASES}test_a_stop_flag_that_a_signal_handler_sets_in_a_named_value_does_not_stop_the_next_launch",)),
)  # fmt: skip
