"""Detects a rank that hangs, is slow, or whose DDP replica has diverged. Only a diverged replica ends the job.

stalls.py       which rank the others wait for when the job stands still
stragglers.py   which rank they wait for in each step
replicas.py     which replica of a DDP differs from the others
sensors.py      reads what each rank's sampler writes
monitor.py      the first launcher examines all ranks every few seconds
comparison.py   the launchers compare the replicas at each savepoint
network.py      the calls between the launchers for these two
board.py        the present findings, for the log, the metrics and `coxless status`

The first three do no I/O, and read no clock.

A hang is reported within a minute, or within ten usual steps if that is longer. `--stall-timeout` blames the reported
rank, since the others get twice the time. If it runs out earlier, a hang within backward may be blamed on the wrong
rank.

A rank is a straggler if the others wait for it for over a fifth of the time, in three windows in a row of at least 10 s
and two steps. If most ranks are slow, none is reported. A host runs ahead of its GPU, so there this needs NCCL's start
events and its flight recorder (`TORCH_NCCL_ENABLE_TIMING=1`, and a `TORCH_NCCL_TRACE_BUFFER_SIZE` above 0).

Drift is found by checksums of each DDP's trainable parameters. Replicas may differ on purpose, so a DDP is exempt if
its last forward pass before an update ran under `no_sync()` or `no_grad()`, if it is never called, under `join()` or
Lightning's manual optimization, and with a communication hook other than torch's all-reduce, compression and PowerSGD.
The savepoint that differs is dropped, so one rank waits at each savepoint until all machines have copied. With
`--allow-inexact` none waits, and drift is only reported.
"""
