"""Monitors the ranks for `coxless run`: detects exits, hangs, and a rank that was started twice.

`exits` sees that a process is ending, `restarts` decides which failures count against the limit of restarts, and
`store_server` restarts the store.

The rest comes from the store, in the thread of `watcher`: `hangs` finds the processes that hang, `claims` keeps two
launchers from running one rank, and `process_groups` restarts a script on plain torch.distributed as a whole.
"""
