"""The rank's side of savepoints (in-memory checkpoints): the engine behind `coxless.track` and the Trainers.

The `trainers` use the same engine, which asks `adapters` where a library keeps its state. By itself
the engine saves only what the script names. `inferred_state` subclasses its extension points to find the rest, and an
import contract keeps the engine free of that package.

track.py        `coxless.track`, for a script's own loops. Start here
marked.py       the same for the loop of a framework, or of a library with `coxless.savepoint`
session.py      the interface to the launcher for both
engine.py       counts the steps, and has each part of the state saved and restored in order
checks.py       warnings of datasets that differ between the ranks, and of NaN weights
signals.py      SIGTERM, and the script's own handlers
process.py      tells the launcher how the script ends
client/         the calls to the launcher, and the copies into its slots
parts/          what a savepoint holds, and in which phase each part is restored
state/          the tracked objects by kind
loops/          the tracked loops of a plain script
loading/        data loaders that resume in mid-epoch
resumes/        checks a resume, and helps the set-up that runs again
resizing/       resumes with another number of ranks
extensions/     where `inferred_state` plugs in, to carry the variables of the loops
"""
