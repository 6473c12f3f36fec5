"""What `track` and the Trainers need of the launcher. It is the same with and without `@coxless.elastic`."""

import logging
import os
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from coxless._internal.state.values import Values
from coxless.errors import StateMismatchError
from coxless.launcher.source_snapshot.inputs import Stage
from coxless.launcher.source_snapshot.process import source_snapshot
from coxless.protocol.variables import variable
from coxless.runtime.launchers import be_represented, refuse_member
from coxless.savepoints._internal.pytorch.state_dicts import read_state
from coxless.savepoints._internal.pytorch.switches import switches
from coxless.savepoints.messages import IN_LOOP, IN_TRAINING, PAST_SET_UP
from coxless.savepoints.rank.client.client import Client, NotProtectedError
from coxless.savepoints.rank.engine import SlotEngine
from coxless.savepoints.rank.extensions import extended
from coxless.savepoints.rank.extensions.layer import Files
from coxless.savepoints.rank.extensions.sites import Site
from coxless.savepoints.rank.extensions.variables import Findings
from coxless.savepoints.rank.process import Process
from coxless.savepoints.rank.resumes.files import atomic_saves
from coxless.savepoints.rank.state.ddp import Wrappers
from coxless.savepoints.rank.state.objects import LARGE, size_of
from coxless.savepoints.rank.state.things import Things

logger = logging.getLogger(__name__)

_OTHER_STATE = (
    "the state to resume was saved with --state {0}, and the other mode would lose a part of it. Launch all machines "
    "with --state {0}, or begin with an empty checkpoint folder"
)
_BY_ORDER = (
    "With --state explicit, the trainings of a script are known only by their order. Let a restart skip none of them: "
    "a finished one is restored and makes no step."
)
_NOT_PROTECTED = "This training is not protected, and a fault loses all of it: %s."
_HEAVY = 1 << 30
"""Bytes of earlier trainings on a rank, from which the user is told what they cost."""


class Session:
    """The savepoints of a script, or of one call of an elastic function. It serves one training after the other."""

    def __init__(self, client: Client, *, function: int | None = None) -> None:
        """function: its number, if it is an elastic one."""
        self.client, self.warn = client, warn_once
        self.reenters = function is not None
        """Whether it is that of an elastic function, which a BaseException ends at a fault."""
        self.owner: str | None = None
        """Who has attached."""
        self.is_running: Callable[[], bool] = lambda: False
        """Whether the owner's training is not over, so that no other can begin."""
        self.before_return: list[Callable[[], object]] = []
        """Called when the training has run to its end. A CoxlessError from one is a failure."""
        self.at_exit: list[Callable[[bool], object]] = []
        """Called when a later training begins, or the call is over; the last first, with whether it has completed."""
        self.stale: list[Callable[[], object]] = []
        """After these: weak references to what has changed and was not put back. No new call may find one of them."""
        self.trained: weakref.WeakSet[Any] = weakref.WeakSet()
        """What only a savepoint restores. Before `engine`, those that have outlived an earlier call."""
        self.at_attach: Callable[[], object] = lambda: None
        self.mark: Callable[[], None] | None = None
        """What `coxless.savepoint` does."""
        self.save_last_weights: Callable[[], None] = lambda: None
        """Called when the script or the elastic function has ended without an error."""
        self.trainings: list[str] = []
        """The addresses of those that have begun."""
        self._function = function or 0  # so the decorator can be added before a resume
        self._resumed: list[str] = []
        """The savepoint's trainings that the script has come to."""
        self._has_begun = self._has_engine = False
        self._switches = {each: each.value for each in switches().values()}
        source_snapshot().stage = partial(_stage_of, weakref.ref(client))
        self._installed = ExitStack()
        self._files = extended(Files)(client)
        self._installed.enter_context(atomic_saves(self._files.wrote))
        self._installed.enter_context(self._files.installed())

    def claim(self, owner: str) -> None:
        """Begin a training, and end the one before. Raises as `attach`."""
        if self.owner is not None:
            if self.is_running():
                raise RuntimeError(
                    f"{owner} is called before the training of {self.owner} is over: name all state in one call, "
                    "and loop over folds or trials with a plain for statement"
                )
            self.check_training()
            if not self._has_engine:  # it has failed in its set-up, and this may be another attempt
                self.client.forget_trainings([self.trainings.pop()])
                self._resumed = self._resumed[: len(self.trainings)]
            self._end_training(completed=True)
            self.stale += map(weakref.ref, self.trained)  # no loop of a new call would put these back
        if not self._has_begun:
            self._begin(extended(Site).here(self._function, len(self.trainings)))
        self.owner = owner
        self.at_attach()

    def _begin(self, site: Site) -> None:
        client = self.client
        if client.resumes and client.record.is_explicit != client.is_explicit:
            raise StateMismatchError(_OTHER_STATE.format("inferred" if client.is_explicit else "explicit"))
        if client.is_explicit and self.trainings and not client.rank:
            self.warn(_BY_ORDER)
        left = [each for each in client.saved_trainings if each not in self._resumed]
        if (saved := next(filter(site.is_at, left), None)) is not None:
            self._resumed.append(saved)
        elif left and (text := go_on_without(client, left[-1], site)) and not client.rank:
            self.warn("%s", text)
        client.begin_training(site.address, saved)
        self.trainings.append(site.address)
        self._has_begun, self._has_engine = True, False
        if not client.rank and sum(each.nbytes for each in client.earlier.tensors.values()) > _HEAVY:
            self.warn(
                "Each savepoint also holds the last one of each earlier training, which is more than 1 GiB by now. "
                "To keep only their results, put each training into a function with @coxless.elastic."
            )

    def leave_unprotected(self, reason: str) -> None:
        """Warn that the present training gets no savepoints. It still counts, so that later ones find theirs."""
        self._has_engine = True
        if not self.client.rank:
            self.warn(_NOT_PROTECTED, reason)

    def check_training(self) -> None:
        """The present training has run to its end. Raises CoxlessError if that is a failure."""
        for check in self.before_return:
            check()

    def _end_training(self, *, completed: bool) -> None:
        self.before_return.clear()
        self.mark, self.is_running, self._has_begun = None, lambda: False, False
        self.save_last_weights = lambda: None
        while self.at_exit:
            self.at_exit.pop()(completed)

    def check_end(self) -> None:
        """The script has run to its end. Raises CoxlessError if that is a failure."""
        self.check_training()
        if self.client.replays and not self.client.record.is_over:
            raise StateMismatchError(
                f"the script has ended without coming to {Site.at(self.client.saved_trainings[-1])}, which the "
                "savepoint is of. Run the same trainings, or begin with an empty checkpoint folder"
            )

    def close(self, *, completed: bool) -> None:
        """The call of an elastic function is over."""
        with self._installed:
            self._end_training(completed=completed)
        # Last: a loop rewinds them to what it began with, even if a `with` block around it has ended.
        for switch, value in () if completed else self._switches.items():
            switch.value = value

    @property
    def released(self) -> Any:
        """The `coxless.savepoints.released.Released` to resume; None unless the job has only such a checkpoint."""
        return self.client.of_release

    def engine(self, things: Things, values: Values) -> SlotEngine:
        """The engine for these objects. After a resume it is a collective. Raises as `SlotEngine`."""
        for adapter in things.adapters.values():
            adapter.check(things.given)
        self.client.row[IN_TRAINING], self._has_engine = 1, True
        self.stale += map(weakref.ref, things.adapters.tensors().values())
        self.trained.update([*(module for _, module in things.named_modules()), *things.optimizers.values()])
        for each in things.others.values():  # `close` puts back only the small ones
            if size_of(read_state(each)) > LARGE:
                try:
                    self.trained.add(each)
                except TypeError:  # it has no hash, or no weak reference
                    self.stale.append(weakref.ref(each) if hasattr(each, "__weakref__") else [each].copy)
        wrappers = Wrappers(things, warn_once, strict=self.reenters)
        installed = ExitStack()
        installed.callback(wrappers.stop)
        self.at_exit.append(lambda _: installed.close())
        self._installed.callback(wrappers.close)
        engine = SlotEngine(
            self.client, things, values, wrappers, warn_once, installed, [self._files], reenters=self.reenters
        )

        def close(completed: bool) -> None:
            engine.close(completed=completed)
            self.stale += engine.stale()

        self.before_return.append(engine.check_end)
        self.at_exit.append(close)
        return engine


def _stage_of(reference: weakref.ref[Client]) -> Stage:
    """The reference is weak, or the models of an elastic function would outlive its call."""
    if (client := reference()) is None:
        return Stage(replays=False)
    if client.is_running:
        return Stage(replays=False, in_loop=bool(client.row[IN_LOOP]))
    return Stage(replays=client.restarted, in_loop=bool(client.row[PAST_SET_UP]))


_current: list[Session | None] = []
"""That of the process, or of the elastic function that runs. None: it runs without savepoints."""
_said: set[object] = set()


def attach(owner: str) -> Session | None:
    """Claim the session for a training. Returns None, after a warning, if no launcher keeps savepoints.

    Args:
        owner: Who trains, for an error message, as in "coxless.track()".

    Raises:
        RuntimeError: An earlier training is not over.
        StateMismatchError: The savepoint is of other trainings.
    """
    if not _current:
        refuse_member()
        try:
            client = Client()
        except NotProtectedError as why:
            if variable("RANK", os.environ) in (None, "0"):
                warn_once(_NOT_PROTECTED, str(why))
            return None
        be_represented()
        _current.append(new := Session(client))
        Process(client, new.check_end, lambda: new.save_last_weights())
    if (session := _current[0]) is None:
        return None
    session.claim(owner)
    return session


def current_session() -> Session | None:
    """That of the script, once it has a training; or that of the elastic function that runs."""
    return _current[0] if _current else None


def is_attached() -> bool:
    """Whether this process has a training with savepoints, or is within an elastic function."""
    return bool(_current)


def go_on_without(client: Client, saved: str, site: Site) -> str:
    """The script has come to a training that the savepoint does not know. Returns a warning.

    Raises:
        StateMismatchError: The savepoint's progress would be lost, and the user may have changed the script.
    """
    facts = f"savepoint is of {Site.at(saved)}, and the script has come to another one ({site.label or 'a later call'})"
    if client.is_new_launch and not client.record.is_over:
        raise StateMismatchError(
            f"the {facts}. Run the same trainings in the same order, or begin with an empty checkpoint folder"
        )
    client.discard()
    return f"The {facts}, which begins anew. That is right if the script skips the trainings that it has finished."


@contextmanager
def current(session: Session | None) -> Iterator[None]:
    """Within the block, `attach` returns this one."""
    _current.append(session)
    try:
        yield
    finally:
        _current.clear()


def warn_once(message: str, *arguments: object) -> None:
    """Log a warning, the first time in this process. Of `Findings` it names those that no other loop has named."""
    if arguments and isinstance(losses := arguments[-1], Findings):
        if not (new := type(losses)(each for each in losses if each not in _said)):
            return
        _said.update(new)
        arguments = *arguments[:-1], new
    if (text := message % arguments if arguments else message) not in _said:
        _said.add(text)
        logger.warning("%s", text)
