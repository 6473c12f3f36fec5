"""Runs each rank of a lockstep replay in an OS process of its own.

The replay itself is the scheduler. It lets a rank's process perform one store operation at a time, over a pipe. A
crash is a SIGKILL between two operations.

No process outlives the scheduler, however the scheduler ends: its end closes the pipes, and a rank's process ends when
its pipe is closed.
"""

import multiprocessing
import signal
from multiprocessing import forkserver, resource_tracker
from multiprocessing.connection import Connection as Pipe
from typing import Any

from coxless.errors import CoxlessError
from coxless.protocol import Operation, RankState
from coxless.protocol.values import Flag
from coxless.stores.connect import connect
from coxless.stores.connection import Connection
from coxless_traces.conformance.protocol.lockstep import NewReplica, Replica
from coxless_traces.conformance.targets import Line, Target, Wire

_context = multiprocessing.get_context("forkserver")
# Importing torch takes seconds, so the fork server does it once. It has no store client yet when it forks.
_context.set_forkserver_preload(["coxless_traces.conformance.protocol.processes"])
ANSWER_LIMIT = 60.0
"""How long (s) the process of a rank may take to answer."""


class RankProcessError(CoxlessError):
    """Raised when the process of a rank does not answer the replay: it has ended by itself, or it hangs.

    The replay then has no result.
    """


def _start_fork_server() -> None:
    """Start the fork server with SIGINT blocked.

    Ctrl-C sends SIGINT to all processes of a terminal, but only the parent may react to it. The fork server and its
    children start with the signal blocked, so it cannot reach them before they have a handler.
    """
    resource_tracker.ensure_running()  # its start unblocks the signal, so it has to start first
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        forkserver.ensure_running()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


class _Here:
    """Opens connections to the replay's store from a rank's child process, which may not list or clear that store."""

    name = "tcp"

    def __init__(self, address: str) -> None:
        self._store = connect(address)

    def open(self) -> Line:
        return Wire(Connection(self._store))

    def contents(self) -> dict[str, str]:
        raise AssertionError("only the scheduler looks at the whole store")

    def clear(self) -> None:
        raise AssertionError("only the scheduler clears the store")


def serve(pipe: Pipe, address: str, rank: int, world_size: int, min_ranks: int) -> None:
    """Run a rank's process: carry out each command that the replay sends over `pipe`, and answer, until it closes."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    state = RankState(rank, world_size, min_ranks, nonce="", generation="")
    failed: CoxlessError | None = None
    try:
        here = _Here(address)
        replica = Replica(state, here.open())
    except CoxlessError as error:
        # The answer to the first message. An interrupted replay may never send one.
        failed = error
    while True:
        try:
            what, argument, drawn = pipe.recv()
        except EOFError, ConnectionError:
            return
        answer: object = failed
        if failed is None:
            if drawn is not None:
                state.nonce, state.generation, state.deletions, replica.join_timeout = drawn
            try:
                reply = _obey(replica, here, what, argument)
                answer = (reply, state, replica.operation, replica.generator is not None, replica.stopped)
            except CoxlessError as error:
                answer = error
        try:
            pipe.send(answer)
        except ConnectionError:
            return


def _obey(replica: Replica, here: _Here, what: str, argument: Any) -> object:
    """Carry out the parent's command `what` on `replica`, the protocol code of the rank in this child process.

    Returns the store's reply if the command is a store operation, else None. `here` opens new store connections.
    """
    match what:
        case "perform":
            return replica.line.perform(argument)
        case "enter":
            replica.enter()
        case "advance":
            replica.advance(argument)
        case "resume":
            replica.resume(argument)
        case "break":
            replica.break_connection(here)
    return None


class RemoteReplica(Replica):
    """The replay's proxy for a rank that runs in another OS process. `state` is a copy, from its last answer."""

    __slots__ = ("_pipe", "process")

    def __init__(self, state: RankState, address: str) -> None:
        super().__init__(state, _RemoteLine(self))
        _start_fork_server()
        self._pipe, theirs = _context.Pipe()
        self.process = _context.Process(
            target=serve, args=(theirs, address, state.rank, state.world_size, state.min_ranks), daemon=True
        )
        self.process.start()
        theirs.close()

    def tell(self, what: str, argument: object = None) -> object:
        state = self.state
        rank = state.rank
        try:
            self._pipe.send((what, argument, (state.nonce, state.generation, state.deletions, self.join_timeout)))
            if not self._pipe.poll(ANSWER_LIMIT):
                raise RankProcessError(
                    f"the process of rank {rank} has not answered {what!r} within {ANSWER_LIMIT:.0f} s"
                )
            answer: Any = self._pipe.recv()
        except EOFError, ConnectionError:
            self.process.join()
            code = self.process.exitcode
            raise RankProcessError(
                f"the process of rank {rank} ended by itself, before {what!r} (exit code {code})"
            ) from None
        if isinstance(answer, CoxlessError):
            raise answer
        reply, self.state, self.operation, runs, self.stopped = answer
        self.generator = RUNNING if runs else None
        return reply

    def enter(self) -> None:
        self.tell("enter")

    def advance(self, flag: Flag) -> None:
        self.tell("advance", flag)

    def resume(self, reply: object) -> None:
        self.tell("resume", reply)

    def break_connection(self, target: Target) -> None:
        self.tell("break")

    def kill(self) -> None:
        self.process.kill()
        self.process.join()
        self._pipe.close()


def _running() -> Any:
    yield


RUNNING = _running()
"""A placeholder for `Replica.generator` while the real generator runs in another process or thread."""


class _RemoteLine:
    def __init__(self, replica: RemoteReplica) -> None:
        self._replica = replica

    def perform(self, operation: Operation) -> object:
        return self._replica.tell("perform", operation)

    def close(self) -> None:
        pass


def in_processes(address: str) -> NewReplica:
    """Return a factory that starts each rank of a replay as an OS process, connected to the store at `address`."""
    return lambda state, target: RemoteReplica(state, address)


__all__ = ["RankProcessError", "RemoteReplica", "in_processes", "serve"]
