"""Implements `@coxless.elastic`: after a fault, surviving ranks keep their process and call the function again.

Libraries assume that rank and world size never change, so the function begins anew, on new process groups. To the
launcher that is only a quicker restart:

1. The launcher does not kill the survivors, but sets a flag on their shared page. Their process groups watch that flag,
   so each wait for a collective ends with an exception, which unwinds the function.
2. A survivor rolls back what its loops have changed outside the function, and is *parked*: it waits for the next start.
   It tells the launcher how recent a savepoint it needs to be exact again.
3. The launcher kills each rank that is not parked in time, or whose savepoint is too old, and restarts those that have
   no process. The parked ranks call their function again.
4. All ranks load the savepoint from the launcher's slots, as after any restart.

An aborted NCCL collective completes with stale numbers. `guard/stream_ordered.py` says why no savepoint holds them.

elastic.py       the decorator, and options.py its arguments. Start here
calls.py         calls the function until it has returned on all ranks
entry.py         one such call, with its process groups
client.py        the rank's side of the savepoints, which ends an entry when the launcher says so
results.py       what a restarted rank learns of an earlier function of the script
devices.py       whether the rank's GPU still works
own_launcher.py  keeps the savepoints in the rank's process, where `coxless run` does not
guard/           torch's process groups, made abortable, and unwinding.py the exception with which they end a call
"""
