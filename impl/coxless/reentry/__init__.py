"""Implements `@coxless.elastic`: after a fault, surviving ranks keep their process and call the function again.

decorator.py     the decorator, and options.py its arguments. Start here
calls.py         calls the function until it has returned on all ranks
entry.py         one such call, with its process groups
client.py        the rank's side of the savepoints, which ends an entry when the launcher says so
results.py       what a restarted rank learns of an earlier function of the script
devices.py       whether the rank's GPU still works
own_launcher.py  keeps the savepoints in the rank's process, where `coxless run` does not
guard/           torch's process groups, made abortable, and unwinding.py the exception with which they end a call
"""
