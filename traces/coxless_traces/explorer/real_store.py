"""A TCPStore on which every step of the explorer is taken as well."""

from contextlib import ExitStack

from torch.distributed import DistError

from coxless.errors import CoxlessError
from coxless.protocol import ConnectionBroken
from coxless.stores.server import StoreServer, start_server
from coxless_model.checker.results import Trace
from coxless_model.checker.system import Action, System
from coxless_model.explorer.other_side import Both, Comparison, NotThere
from coxless_model.spec.environment import Hardened
from coxless_model.spec.naive import Naive
from coxless_traces.conformance.targets import target
from coxless_traces.explorer.followers import ByTheLibrary, ByTheNaiveCode, Diverged, Follower
from coxless_traces.explorer.watched import Watched


class RealStore:
    """Starts a server when it is first asked. Undo and another branch replay the run from its beginning."""

    def __init__(self) -> None:
        self._open = ExitStack()
        self.server: StoreServer | None = None
        """The process of the store, once it was started."""
        self._store: Watched | None = None
        self._forget()

    def _forget(self) -> None:
        self._system: System | None = None
        self._follower: Follower | None = None
        self._taken: tuple[Action, ...] = ()
        self._step: tuple[Both, ...] = ()
        """The operation of the last step, and its reply."""
        self._diverged: Diverged | None = None

    def close(self) -> None:
        """End the server. The next question starts another one."""
        self._forget()
        self._store = None
        self._open.close()

    def follow(self, system: System, run: Trace) -> Comparison:
        """Take the steps of the run on the store, and compare. Raises NotThere."""
        if self.server is not None and not self.server.running:
            self.close()
        try:
            return self._follow(system, run)
        except (CoxlessError, ConnectionBroken, DistError, OSError) as error:
            self.close()
            raise NotThere(f"The real store cannot be used: {error}") from error

    def _follow(self, system: System, run: Trace) -> Comparison:
        store = self._started()
        if self._system is not system or run.actions[: len(self._taken)] != self._taken or self._follower is None:
            self._begin(system, store)
        assert self._follower is not None
        for before, action, after in run.steps[len(self._taken) :]:
            if self._diverged is not None:
                break
            try:
                self._step = self._follower.take(before, action, after)
            except Diverged as diverged:
                self._diverged = diverged
            self._taken = (*self._taken, action)
        where = f"a TCPStore at {self.server.address}" if self.server else store.name
        behind = len(run.actions) > len(self._taken)  # comparing what the store held earlier would mislead
        rows = () if behind else self._follower.contents(run.states[-1])
        if self._diverged is None:
            return Comparison(where, self._step, rows)
        return Comparison(where, (), rows, len(self._taken), self._diverged.differences, str(self._diverged))

    def _begin(self, system: System, store: Watched) -> None:
        if self._follower is not None:
            self._follower.close()
        self._forget()
        assert isinstance(system, Naive | Hardened), system.name
        self._follower = ByTheLibrary(system, store) if isinstance(system, Hardened) else ByTheNaiveCode(system, store)
        self._system = system

    def _started(self) -> Watched:
        if self._store is None:
            self.server = self._open.enter_context(start_server())
            self._store = Watched(self._open.enter_context(target("tcp", self.server.address)))
        return self._store
