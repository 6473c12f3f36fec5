"""Monitors the ranks for the supervisor: exits, hangs and duplicates. `restarts` decides which failures count.

`exits` sees that a process is ending, and `store_server` restarts the store. With savepoints, `rank_group` drives
the ranks' processes for `launcher.lifecycle`.

The rest comes from the store, in the thread of `watcher`: `hangs` finds the processes that hang, `claims` keeps two
launchers from running one rank, and `process_groups` restarts a script on plain torch.distributed as a whole.
"""
