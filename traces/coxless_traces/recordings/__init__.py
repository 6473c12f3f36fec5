"""Reads the files that a job records when it runs with COXLESS_TRACE=FOLDER.

`files.py` reads the lines, `runs.py` tells the runs in a folder apart, and `clocks.py` puts several machines on one
time axis. `ranks.py` understands the lines of the ranks, `supervisors.py` those of their supervisors. Both report every
line that is flawed. `compression.py` opens compressed files, and `missing.py` finds the processes without a file.
`replicas.py` ties the files of a sharded job together. The lines about savepoints are read by `savepoints/recordings`.

This folder may import the library, the model, and the translation between the two.

Format:
    With `COXLESS_TRACE=FOLDER`, each process writes JSON Lines there, for `coxless validate` and `coxless report`.

    - `rankRANK.PID.TIME.jsonl`: store operations, votes and decisions. A kill loses at most the operation in flight.
      If the launchers can move the store, a line names each store that the rank comes to.
    - `trainingRANK.PID.TIME.jsonl`: the events of `DataParallel`'s state machine. A kill loses those since the last
      update. A crew of hosts records none.
    - `supervisor.PID.TIME.jsonl`: what `coxless run` saw of its processes. Lines of the kind `job` are its journal.
      Those of the kind `savepoints` are its events, and also `rank_named` (a `finding` at a `position`, with its
      `reason`), `launcher_began`, `launcher_ended`, `training_began`, `training_paused`, `training_stopped`,
      `store_away` and `store_back`.
    - `hosts/rankRANK.PID.TIME.jsonl`: with savepoints, the store operations of each launcher, under its first rank. The
      launchers make one iteration for each savepoint, and some between two starts. The ranks record nothing. In a
      crew of hosts, those of each replica, under its number. The files above then count the ranks within a replica.

    Other files are ignored. Each file may be compressed with gzip, bzip2 or xz, but an archive has to be unpacked. Of a
    file and its compressed copy the longer one is read, and any other difference between them is an error.
"""
