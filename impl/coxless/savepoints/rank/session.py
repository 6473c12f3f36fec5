"""What `track` and the Trainers need of the launcher."""

import logging
import os
from collections.abc import Callable
from contextlib import ExitStack
from functools import cached_property, partial
from typing import Any

from coxless._internal.state.values import Values
from coxless.errors import StateMismatchError
from coxless.launcher.source_snapshot.inputs import Stage
from coxless.launcher.source_snapshot.process import source_snapshot
from coxless.protocol.variables import variable
from coxless.runtime.launchers import be_represented, refuse_member
from coxless.savepoints.messages import IN_LOOP, IN_TRAINING, PAST_SET_UP
from coxless.savepoints.rank.client.client import Client, NotProtectedError
from coxless.savepoints.rank.engine import SlotEngine
from coxless.savepoints.rank.extensions import extended
from coxless.savepoints.rank.extensions.layer import Files
from coxless.savepoints.rank.extensions.sites import Site
from coxless.savepoints.rank.extensions.variables import Findings
from coxless.savepoints.rank.inexact import Inexact
from coxless.savepoints.rank.process import Process
from coxless.savepoints.rank.resumes.decorated import DecoratedJob
from coxless.savepoints.rank.resumes.files import atomic_saves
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
    """The savepoints of a script. It serves one training after the other."""

    def __init__(self, client: Client) -> None:
        self.client, self.warn = client, warn_once
        self.owner: str | None = None
        """Who has attached."""
        self.is_running: Callable[[], bool] = lambda: False
        """Whether the owner's training is not over, so that no other can begin."""
        self.before_return: list[Callable[[], object]] = []
        """Called when the training has run to its end. A CoxlessError from one is a failure."""
        self.at_end = ExitStack()
        """Is closed when a later training begins."""
        self.mark: Callable[[], None] | None = None
        """What `coxless.savepoint` does."""
        self.save_last_weights: Callable[[], None] = lambda: None
        """Called when the script has ended without an error."""
        self.trainings: list[str] = []
        """The addresses of those that have begun."""
        self._resumed: list[str] = []
        """The savepoint's trainings that the script has come to."""
        self._has_begun = self._has_engine = False
        source_snapshot().stage = partial(_stage_of, client)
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
                self.client.forget_training(self.trainings.pop())
                self._resumed = self._resumed[: len(self.trainings)]
            self._end_training()
        if not self._has_begun:  # an owner may have let go of a training that it had only set up
            self._begin(extended(Site).here(len(self.trainings)))
        self.owner = owner

    @cached_property
    def _decorated(self) -> DecoratedJob | None:
        return DecoratedJob.of(self.client)

    def _begin(self, site: Site) -> None:
        client = self.client
        if client.resumes and client.record.is_explicit != client.is_explicit:
            raise StateMismatchError(_OTHER_STATE.format("inferred" if client.is_explicit else "explicit"))
        if client.is_explicit and self.trainings and not client.rank:
            self.warn(_BY_ORDER)
        left = [each for each in client.saved_trainings if each not in self._resumed]
        decorated = self._decorated if left or client.of_release else None
        if decorated and decorated.has_finished(site):
            if not client.rank:
                self.warn("%s", decorated.warning())
            client.begin_training(site.address, None, repeats=True)
        else:
            is_at = partial(decorated.is_at, site) if decorated else site.is_at
            if (saved := next(filter(is_at, left), None)) is not None:
                self._resumed.append(saved)
            elif left and (text := _go_on_without(client, left[-1], site)) and not client.rank:
                self.warn("%s", text)
            client.begin_training(site.address, saved)
        self.trainings.append(site.address)
        self._has_begun, self._has_engine = True, False
        if not client.rank and sum(each.nbytes for each in client.earlier.tensors.values()) > _HEAVY:
            self.warn(
                "Each savepoint also holds the last one of each earlier training, which is more than 1 GiB by now. "
                "To avoid that, give each training a job of its own."
            )

    def leave_unprotected(self, reason: str) -> None:
        """Warn that the present training gets no savepoints. It still counts, so that later ones find theirs."""
        self._has_engine = True
        if not self.client.rank:
            self.warn(_NOT_PROTECTED, reason)

    def check_training(self) -> None:
        """Raise CoxlessError if the present training, which has run to its end, counts as a failure."""
        for check in self.before_return:
            check()

    def _end_training(self) -> None:
        self.before_return.clear()
        self.mark, self.is_running, self.save_last_weights = None, lambda: False, lambda: None
        self._has_begun = False
        self.at_end.close()

    def check_end(self) -> None:
        """Raise CoxlessError if the script, which has run to its end, counts as a failure."""
        self.check_training()
        if self.client.replays and not self.client.record.is_over:
            saved = Site.at(self.client.saved_trainings[-1]) if self.client.saved_trainings else "the training"
            raise StateMismatchError(
                f"the script has ended without coming to {saved}, which the "
                "savepoint is of. Run the same trainings, or begin with an empty checkpoint folder"
            )

    def close(self) -> None:
        """End the present training, and remove all patches."""
        with self._installed:
            self._end_training()

    @property
    def released(self) -> Any:
        """The `coxless.savepoints.released.Released` to resume; None unless the job has only such a checkpoint."""
        return None if self.client.replays else self.client.of_release

    def engine(self, things: Things, values: Values) -> SlotEngine:
        """The engine for these objects. After a resume it is a collective. Raises as `SlotEngine`."""
        for adapter in things.adapters.values():
            adapter.check(things.given)
        self.client.row[IN_TRAINING], self._has_engine = 1, True
        engine = SlotEngine(self.client, things, values, warn_once, self.at_end, self._files)
        self.before_return.append(engine.check_end)
        return engine


def _stage_of(client: Client) -> Stage:
    if client.is_running:
        return Stage(replays=False, in_loop=bool(client.row[IN_LOOP]))
    return Stage(replays=client.restarted, in_loop=bool(client.row[PAST_SET_UP]))


_current: list[Session] = []
"""That of the process, once it has one."""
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
    _current[0].claim(owner)
    return _current[0]


def current_session() -> Session | None:
    """Return the script's session, once it has a training."""
    return _current[0] if _current else None


def loops_around_training() -> str:
    """Return the variables of the `for` statements around the present training, or else around the caller."""
    if _current and _current[0].is_running():
        return Site.at(_current[0].trainings[-1]).label
    return extended(Site).here(0).label


def is_attached() -> bool:
    """Whether this process has a training with savepoints."""
    return bool(_current)


def _go_on_without(client: Client, saved: str, site: Site) -> str:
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


def warn_once(message: str, *arguments: object) -> None:
    """Log a warning, the first time in this process. An `Inexact` one ends the job instead, unless that is allowed.

    Of `Findings` it names those that no other loop has named, and that the script has not declared as local.
    """
    client, new = _current[0].client if _current else None, Findings()
    if arguments and isinstance(losses := arguments[-1], Findings):
        undeclared = losses.without(client.local_names if client else ())
        if not (new := type(losses)(each for each in undeclared if each not in _said)):
            return
        arguments = *arguments[:-1], new
    if (text := message % arguments if arguments else message) not in _said:
        if client and isinstance(message, Inexact):
            client.differs(text)
        _said.update([text, *new])
        logger.warning("%s", text)
