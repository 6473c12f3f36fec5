"""Savepoints: in-memory checkpoints that survive a rank's crash, because the launcher owns their host memory.

An ordinary script has process groups that cannot lose a rank, so its state has to outlive its processes. The launcher
makes two buffers for each rank with `memfd_create`, called *slots*. All ranks have to save at the same *boundary*, the
place between two steps of a tracked loop. A *tick* names a boundary: it counts the loops that have ended, and the
boundaries since then. So ranks with uneven inputs have equal ticks again in the next loop.

1. At each boundary a rank writes its tick to a shared page, and reads from which tick on a savepoint is due.
2. When the interval is over, the launcher picks the tick after the highest one of any rank. There each rank asks for a
   slot, copies its state, and trains on. It waits for the others only once, to learn which tensors they have in common.
3. When all have written and the checksums of those tensors agree, the launcher votes yes in one iteration of the
   protocol, which the job's launchers run. If a rank has passed the tick or has died, the launcher votes no.
4. Only after the commit is the other slot free for the next savepoint.
5. After a fault the launcher kills all ranks, names the first cause, and starts them with a new store for their
   rendezvous. `track` gets the committed slots, and leads the script back into its loops.

A restart costs seconds, but this design needs no abortable process group and no vote at each step.

All of this way to train lies here, and the rest of the library works without it. A module whose code was released
elsewhere keeps the name of its logger.

rank/            the rank's side: `coxless.track`, and the engine that saves and resumes. Start here
launcher/        the launcher's side: when to save, and when to restart
checkpoints/     committed savepoints on disk, and released/ the checkpoints of earlier releases
inferred_state/  finds the state that a script has not passed to `track`
trainers/        the Trainers of transformers and Lightning
adapters/        where other libraries keep their state
_internal/       private names of torch, and the inspection of the script's values

The modules beside them are what ranks and launchers share:

machine.py      the ledger: which slot is written, when a savepoint is committed, and which one is resumed
entropy.py      the job's random seed, equal at each restart; seeding.py and trackers.py apply it in a rank
interval.py     how often savepoints are taken
progress.py     bytes and time left of long transfers
slots.py        the format of a slot, and images.py a slot in several files or on another machine
trees.py        a tree of values and tensors, as the index and the tensors of a slot
shards.py       where the shards of a DTensor lie in the whole tensor
messages.py     the socket and the shared page between a rank and its launcher
calls.py        what a rank asks there
frozen.py       chooses the frozen weights, which are copied only once
records.py      the reports and plans that go through the store
faults.py       whose fault ended a run of the ranks, and whether a restart can help
vitals.py       what is measured of a rank's health, and what is found
"""
