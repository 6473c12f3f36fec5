"""A crew when something goes wrong: crashes, frozen ranks, a store in trouble, foreign or damaged values, clocks.

Each basic fault has a test with real processes, signals or stores. The paths start at tests/.

- SIGKILL at any point: the others continue.
    impl/runtime/failures/test_crashes.py
    test_a_kill_at_any_point_of_the_barrier_leaves_nobody_waiting
- SIGKILL at the start: no other rank is affected.
    impl/runtime/failures/test_crashes.py
    test_a_process_that_is_killed_as_it_starts_costs_its_rank_an_incarnation_and_nobody_else_anything
- A rank never joins: nobody waits once its launcher gives up.
    traces/validate/test_supervisor_log.py
    test_the_others_do_not_wait_out_the_join_timeout_for_a_rank_that_ended_for_good
- Frozen process: it is fenced, and rejoins.
    impl/runtime/failures/test_frozen.py
    test_a_rank_that_is_frozen_after_any_step_changes_nothing_when_it_wakes
- Hung loop: it is fenced after `stall_timeout`, and rejoins.
    impl/runtime/failures/test_stall.py
    test_a_rank_whose_loop_hangs_is_left_behind_learns_it_and_rejoins
- Network partition: the rank rejoins afterwards.
    traces/validate/test_cut_off.py
    test_a_rank_that_is_cut_off_is_left_behind_and_comes_back_with_the_network
- Cut connections: operations count at most once.
    impl/runtime/failures/connections/test_random_cuts.py
    test_a_long_run_with_random_cuts_loses_and_repeats_nothing
- SIGTERM to the launcher: each rank can save.
    impl/launcher/test_supervisor_signals.py
    test_sigterm_reaches_a_rank_and_not_its_workers
- Duplicate rank: the older process ends.
    impl/runtime/failures/test_crashes.py
    test_of_two_processes_of_a_rank_the_older_stops_and_names_the_newer
- Store pauses: nobody is suspected.
    impl/runtime/failures/test_crashes.py
    test_a_store_that_hangs_and_comes_back_is_told_of_once_and_makes_nobody_suspect
- Store restarts empty: no update is lost.
    impl/training/group/test_sealed_store.py
    test_a_store_that_comes_back_empty_costs_no_update
- Store stays away: an error; the state is intact.
    impl/runtime/failures/test_store_away.py
    test_a_store_that_stays_away_costs_no_state
- Store never answers: calls keep their deadlines.
    impl/runtime/failures/test_deadlines.py
    test_each_call_ends_by_its_own_deadline
- etcd member dies: a quorum suffices.
    impl/stores/etcd/test_etcd_faults.py
    test_kill_9_of_the_leader
- Ctrl-C in an advance: the call can be repeated.
    impl/runtime/test_interruption.py
    test_at_every_line_of_an_advance
- Clock skew: no effect.
    impl/runtime/failures/test_clocks.py
    test_clocks_that_are_hours_apart_and_jump_change_nothing
- Foreign values: `CorruptStoreError`
    impl/runtime/failures/test_corrupt_values.py
    test_a_foreign_value_is_one_error_at_once
- Noise on the port: no iteration is lost.
    impl/runtime/failures/test_strangers.py
    test_ten_thousand_hostile_messages_do_no_harm
- Full disk: only the recording ends.
    traces/validate/test_recorded_trouble.py
    test_a_full_disk_ends_the_recording_and_not_the_training
"""
