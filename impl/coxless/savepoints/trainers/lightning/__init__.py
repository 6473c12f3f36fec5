"""The Trainer of `lightning` or `pytorch_lightning`, with savepoints. It needs the extra `lightning`.

trainer.py      the subclass
protection.py   the wrappers of the Trainer's methods, in the subclass and after `protect`. Start here
fit.py          takes savepoints during `fit`, and resumes from one
data.py         lets the data loaders resume in mid-epoch
layouts.py      how the old ranks would have divided a new loader
arguments.py    keeps a saved `state_dict` from overwriting an argument that the user has changed
owners.py       which objects have state
saved.py        reads the savepoint before the set-up
progress.py     the loops' counters
bars.py         the progress bar of a resumed epoch
logged.py       what `self.log` has accumulated
outputs.py      log folders and checkpoint files
csv_rows.py     the file of a CSVLogger
cluster.py      devices and strategy under the launcher, and what is refused
packages.py     finds the classes of a Trainer's own package

Patches:
    - Lightning: the Trainer's constructor, `_run` and `distributed_sampler_kwargs`, and during `fit` the methods of its
      loops and fetchers. They take savepoints, lead back to one, and give the Trainer the launcher's ranks. A copy or a
      pickle of the Trainer has the stock methods.
    - Lightning: each savepoint calls the `state_dict` of the callbacks and the DataModule, so that has to work from
      `on_train_start` on. A loader that is a one-shot iterator is refused, since no resume could read it again.
    - Lightning: the version of loggers, the names of checkpoints and the CSV writer, so that a repeated step writes the
      same files. The removal of an old checkpoint waits until no savepoint names it as the best.
    - Lightning: its handler of SIGTERM is left out, and with several ranks so are checkpoints on an exception. Both
      would make a collective that the other ranks do not join.
    - Lightning: a hook on the registration of parameters notices a model that a new start could not build.
"""

from importlib.util import find_spec

if find_spec("lightning") is None and find_spec("pytorch_lightning") is None:
    raise ModuleNotFoundError(
        "coxless.integrations.lightning needs Lightning, which is not installed: pip install 'coxless[lightning]'",
        name="lightning",
    )

from coxless.savepoints.trainers.lightning.protection import protect as protect
