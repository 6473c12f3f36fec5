"""What stands before the methods of a Trainer. Each function gets the method that it stands before."""

import functools
import weakref
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from importlib import import_module
from typing import Any

from coxless._internal.patching import replaced, skipped, wrapped
from coxless.savepoints.rank.session import Session, attach, current_session, warn_once
from coxless.savepoints.trainers.lightning import cluster
from coxless.savepoints.trainers.lightning.fit import Fit, roll_back_if_asked
from coxless.savepoints.trainers.lightning.outputs import Outputs
from coxless.savepoints.trainers.lightning.packages import PACKAGES, check_version, package_of, stock
from coxless.savepoints.trainers.lightning.requeue import requeue_signal, requeueing
from coxless.savepoints.trainers.lightning.saved import Saved

_OWNER = "Trainer.fit()"
_NUMBER = "_coxless_number"
_NESTED = (
    "This fit() has no savepoints, since it runs within another training. After a fault it begins anew, if that "
    "training comes to it again."
)


@dataclass
class _Made:
    """What is known of a Trainer from its constructor."""

    asked_ranks: int | None
    requeue_signal: int | None
    session: Session | None = None
    ordinal: int = -1
    """How many Trainers the script has made before it. Those within a training do not count: a resume may skip them."""
    outputs: Outputs | None = None
    training: str | None = None
    """The one whose savepoint these have seen."""
    fits: int = 0
    """Those that it has begun to train in."""
    stock_attributes: frozenset[str] = frozenset()
    is_running: bool = False


_made: weakref.WeakKeyDictionary[Any, _Made] = weakref.WeakKeyDictionary()
_trainers = Counter[Session]()
"""How many have an ordinal."""
_originals: dict[int, _Made] = {}
"""By the number in the attribute `_NUMBER`, which the copies of a Trainer have too."""
_protected: set[str] = set()


def protect(package: str) -> None:
    """Give the stock Trainer of "lightning.pytorch" or "pytorch_lightning", and its subclasses, savepoints.

    It holds for this process, and a second call changes nothing.

    Raises:
        ValueError: The package is another one.
        ImportError: Its version is not supported.
    """
    if package not in PACKAGES:
        raise ValueError(f"the package is {package!r}, and has to be {PACKAGES[0]!r} or {PACKAGES[1]!r}")
    if package in _protected:
        return
    check_version(package)
    kind = import_module(package).Trainer
    construct, run, arguments = kind.__init__, kind._run, kind.distributed_sampler_kwargs.fget

    @functools.wraps(construct)
    @taking_arguments_as(package)
    def __init__(trainer: Any, **given: Any) -> None:
        set_up(trainer, functools.partial(construct, trainer), given)

    @functools.wraps(run)
    def _run(trainer: Any, *given: Any, **named: Any) -> Any:
        return protected_run(trainer, functools.partial(run, trainer), *given, **named)

    kind.__init__, kind._run = __init__, _run
    kind.distributed_sampler_kwargs = property(lambda trainer: cluster.sampler_arguments(trainer, arguments(trainer)))
    _protected.add(package)


def taking_arguments_as(package: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return Lightning's decorator that turns a constructor's positional arguments and `PL_TRAINER_*` into keywords."""
    return import_module(f"{package}.utilities.argparse")._defaults_from_env_vars  # type: ignore[no-any-return]


def set_up(trainer: Any, construct: Callable[..., None], given: dict[str, Any]) -> None:
    """Stands before `Trainer.__init__`."""
    if trainer in _made or not cluster.is_launched():  # the subclass has come here already, or all is stock
        construct(**given)
        return
    made = _made[trainer] = _Made(cluster.asked_ranks(given), requeue_signal(trainer, given))
    construct(**cluster.arguments_for_launcher(str(package_of(trainer)), given))
    cluster.check_start_method(trainer)
    number = vars(trainer)[_NUMBER] = len(_originals)
    made.stock_attributes = frozenset(vars(trainer))
    _originals[number] = replace(made)
    if (session := _session()) is not None:
        _enlist(trainer, made, session)


def _adopt_copy(trainer: Any) -> None:
    """Treat the copy of a Trainer as a new one. A script may make one for each fold."""
    if trainer in _made or (session := current_session()) is None:
        return
    if (original := _originals.get(vars(trainer).get(_NUMBER, -1))) is not None:
        _enlist(trainer, _made.setdefault(trainer, replace(original)), session)


def _enlist(trainer: Any, made: _Made, session: Session) -> None:
    made.session = session
    if not session.is_running():
        made.ordinal = _trainers[session]
        _trainers[session] += 1
        _outputs(trainer, made, session, is_next=session.owner is None)  # the script may ask for the log folder now


def forget(trainer: Any) -> None:
    """The Trainer has not run, and is going to be constructed again."""
    if (made := _made.pop(trainer, None)) is not None and made.session is not None and made.ordinal >= 0:
        _trainers[made.session] -= 1


def _session() -> Session | None:
    """It ends no earlier training, since this Trainer may be for an evaluation."""
    if ((session := current_session()) is None or not session.trainings) and (session := attach(_OWNER)) is not None:
        session.owner = None
    return session


def _outputs(trainer: Any, made: _Made, session: Session, *, is_next: bool) -> Outputs:
    """is_next: the session has turned to a training that has not begun, so its savepoint can be read."""
    training = session.trainings[-1] if is_next else None
    if made.outputs is None or made.training != training:
        saved, proxy = Saved(session).part(0, "outputs") if is_next else None, weakref.proxy(trainer)  # no cycle
        made.outputs = Outputs(proxy, session, made.ordinal, saved, fits=made.fits, cuts=is_next)
        made.training = training
    return made.outputs


def protected_run(
    trainer: Any, run: Callable[..., Any], model: Any, ckpt_path: Any = None, *more: Any, **named: Any
) -> Any:
    """Stands before `Trainer._run`, which `fit`, `validate`, `test` and `predict` call."""
    _adopt_copy(trainer)
    made, fits = _made.get(trainer), trainer.state.fn == "fit"
    if made is None or made.is_running:
        if made is None and fits and (trainer.is_global_zero or cluster.is_launched()):
            _claim(None)
        return run(model, ckpt_path, *more, **named)
    with ExitStack() as stack:
        stack.enter_context(replaced(made, "is_running", value=True))
        if (session := _claim(made) if fits else None) is not None:
            cluster.check_fit(trainer)
            outputs = _outputs(trainer, made, session, is_next=True)
            roll_back_if_asked(session, outputs, ckpt_path)
            fit = Fit(trainer, session, outputs, made.stock_attributes)
            cluster.check_ranks(trainer, made.asked_ranks, session, resumes=fit.resumes)
            ckpt_path = fit.first_ckpt_path(ckpt_path)
            session.is_running = lambda: True
            stack.push(functools.partial(_release, session, made, fit))
            stack.enter_context(fit.installed())
        elif fits:
            cluster.warn_if_alone(trainer, made.asked_ranks)
        if (session := made.session) is None:
            return run(model, ckpt_path, *more, **named)
        # SIGTERM is the launcher's: Lightning's handler would make a collective in the middle of a step.
        stack.enter_context(skipped(trainer._signal_connector, "register_signal_handlers"))
        stack.enter_context(requeueing(trainer, made.requeue_signal))
        try:
            return run(model, ckpt_path, *more, **named)
        except BaseException:
            if trainer.world_size > 1:
                _skip_savers(trainer, session)
            raise


def _claim(made: _Made | None) -> Session | None:
    """Returns None, after a warning, if this training gets no savepoints."""
    try:
        session = attach(_OWNER)
    except RuntimeError:
        warn_once(_NESTED)
        return None
    if session is not None and (made is None or made.session is None):
        session.owner = None
        raise RuntimeError(
            "this Trainer was constructed without coxless, or in another process: construct it in this script, after "
            "protect()"
        )
    return session


def _release(session: Session, made: _Made, fit: Fit, error: type[BaseException] | None, *_: object) -> None:
    """A sweep may catch an exception. A Tuner raises one within the set-up, and the training is the next `fit`."""
    session.is_running = lambda: False
    if error is not None and not fit.has_begun:
        session.owner = None
    else:
        made.fits += 1


def _skip_savers(trainer: Any, session: Session) -> None:
    """Lightning now calls the hooks `on_exception`, and then `_teardown`. A checkpoint there would be a collective."""
    kinds, callbacks, stack = stock(trainer, "callbacks"), trainer.callbacks, ExitStack()
    savers = [c for c in callbacks if isinstance(c, kinds.Checkpoint)]
    stack.enter_context(replaced(trainer, "callbacks", [c for c in callbacks if c not in savers]))
    if any(isinstance(c, kinds.OnExceptionCheckpoint) or getattr(c, "save_on_exception", False) for c in savers):
        session.warn(
            "No checkpoint is saved on this exception, since the other ranks would not take part. The job goes on "
            "from its last savepoint, or saves that when it ends."
        )

    def tear_down(own: Callable[[], None]) -> None:
        with stack:
            own()

    stack.enter_context(wrapped(trainer, "_teardown", tear_down))
