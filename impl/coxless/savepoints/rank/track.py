"""`coxless.track` and `coxless.savepoint`."""

from importlib import import_module
from typing import Any

from coxless.errors import NoProgressError
from coxless.runtime.config import Settings
from coxless.savepoints.rank.loops.hooks import Hooks
from coxless.savepoints.rank.loops.iterators import Link
from coxless.savepoints.rank.loops.loops import Loops
from coxless.savepoints.rank.loops.state import State, sorted_out
from coxless.savepoints.rank.marked import Marks
from coxless.savepoints.rank.session import attach, current_session
from coxless.savepoints.rank.state.things import Things


def track(*things: Any, **named: Any) -> State:
    """Register the objects that a script needs to resume after a fault, and return a `State` with resumable loops.

    Call it once for each training, on all ranks, before the loops. The resumable loops are those over the result's
    `range`, as in `for epoch in state.range(10)`, and those over a data loader that is passed here.

    Under `coxless run`, each rank now and then copies these objects, the random generators and the variables of its
    loops into memory of the launcher. After a fault all ranks start again, and resume from that savepoint. Plain values
    in `named` are restored by this call, and everything else by the time the first resumable loop begins. Under another
    launcher, or none, the loops are plain ones, and a warning says so.

    A savepoint can be taken before each iteration of `State.range`, and after each update in a loop over a tracked
    loader, unless gradients are being accumulated. A loop nested in a loop over a loader takes none. Loaders are
    patched in place. Without a fault, they yield the same batches as without coxless.

    Pass a prefetcher in place of the `DataLoader` within it. If the prefetcher is made anew in each epoch, pass the
    `DataLoader`; with a prefetching thread, savepoints are then taken only between epochs.

    Loaders have these silent limits:

    - When a stream resumes in mid-epoch, 100 batches or more are read again as a check. Lost state that changes none of
      them goes unnoticed, so put all of it into the stream's `state_dict`.
    - A sampler that shuffles in place can resume with another order, if its array is above 1 MiB or with `--state
      explicit`. Derive the order from a seed and the epoch.
    - A prefetcher's thread must not draw from the training's random generators. Give it its own.

    If the script ends by `break`, `return` or `sys.exit(0)`, its last checkpoint still has the final weights. That
    takes memory for one more copy of them. coxless cannot tell whether the script has finished or has only run out of
    time. So a later launch repeats the steps since the last savepoint, and the script decides again whether to stop.

    Every savepoint contains the results of all earlier trainings of the script. In a long sweep, give each training a
    job of its own.

    Frozen weights are held and written only once, if they are at least 32 MiB and a quarter of a rank's weights. Named
    values are copied several times, so track large state, such as averaged weights, as a module. If savepoints would
    leave less than a tenth of the memory free, they become files in `TMPDIR` or `/var/tmp`, with a warning. `/dev/shm`
    is not used.

    Args:
        things: Modules, optimizers, schedulers, a GradScaler, loaders, random generators, torchmetrics, anything with
            `state_dict` and `load_state_dict`, or lists and dictionaries of these. A None is ignored.
        named: More such objects, or the initial values of plain variables. All become attributes of the result.

    Raises:
        RuntimeError: The loops of an earlier call have not run yet, or are still running.
        TypeError: Something cannot be tracked.
        ValueError: A name is taken.
        StateMismatchError: The state to resume does not fit these objects.
    """
    session, tracked = attach("coxless.track()"), Things()  # first, so the launcher hears of an error
    objects, values = sorted_out(things, named, tracked)
    if session is None:
        return State(None, objects, values)
    if session.released is not None:
        import_module("coxless.savepoints.released.tracked").resume_tracked(session, tracked)
    engine = session.engine(tracked, values)
    untracked = None
    if Settings().explicit_state() and not Settings().drill():  # a drill lists all that would be lost
        untracked = import_module("coxless.savepoints.rank.loops.untracked").Untracked(tracked, values)
    loops = Loops(engine, tracked.given, untracked, session.warn)
    link = Link(loops)
    state = State(link, objects, values)
    loops.left_alone.append(state)
    hooks = Hooks(tracked, loops, link)

    def check_progress() -> None:
        if engine.resized and loops.resumed_training and not engine.gradients.steps and engine.gradients.idle > 1:
            raise NoProgressError(
                "the loops have made no update since the number of ranks changed. A script that skips batches which "
                "do not fit into memory has skipped them all: forbid fewer ranks with --min-ranks"
            )

    def save_last_weights() -> None:
        if loops.stack:  # on this rank the script still holds their iterators
            loops.end(loops.stack[0], exhausted=False)
        engine.save_last_weights()

    session.save_last_weights = save_last_weights
    session.before_return += [link.cut, loops.check_return, check_progress]
    for close in (loops.close, hooks.close, link.cut):
        session.at_end.callback(close)
    session.is_running = lambda: bool(loops.stack) or not (loops.has_begun or loops.is_marked)
    session.mark = Marks(engine, loops, link).reached
    return state


def savepoint() -> None:
    """Mark a point in a library's training loop where a savepoint (an in-memory checkpoint) may be taken.

    Register this function as a callback of that loop, so that all ranks call it at the start of each iteration, before
    the batch is fetched. Also pass the object that runs the loop to `coxless.track`, which registers what is saved.
    That object's `load_state_dict` has to make the loop continue from the saved iteration. After a restart, the rest of
    the state is restored by the first call of this function.

    A call costs next to nothing unless a savepoint is due. It does nothing without `coxless run`, or inside a loop that
    takes savepoints already, such as one over a tracked data loader.

    In ignite, also turn off guards against old files, as with `require_empty=False`:

        coxless.track(model, optimizer, scheduler, loader, trainer)
        trainer.add_event_handler(Events.GET_BATCH_STARTED, coxless.savepoint)
        trainer.run(loader, max_epochs=10)

    In torchtitan 0.3.0, use a subclass. Its own checkpoints can stay on. This is tested with a Llama in FSDP2, with
    SDPA in place of flex attention. After a resume, it may silently keep its first timeouts in place of
    `comm.train_timeout_seconds`.

        class Trainer(torchtitan.trainer.Trainer):
            def should_continue_training(self):
                coxless.savepoint()
                return super().should_continue_training()

        trainer = Trainer(config)  # in place of config.build()
        coxless.track(trainer)
        trainer.train()

    Raises:
        RuntimeError: The first call comes after a batch or an update.
        StateMismatchError: The state to resume does not fit the tracked objects.
    """
    if (session := current_session()) is not None and session.mark is not None:
        session.mark()
