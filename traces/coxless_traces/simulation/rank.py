"""What a simulated rank does: it joins, runs a loop, and leaves. Each of its calls has to keep its deadline."""

import contextlib
import gc
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import coxless
import coxless.hosts
from coxless import CrewEndedError, Iteration, IterationTimeoutError, StoreUnreachableError
from coxless.errors import PeerUnreachableError, UnfinishedJobError
from coxless.runtime.crew import LEAVE_PATIENCE, Crew
from coxless.stores.torch_stores import CONNECT_TIMEOUT, close_store
from coxless.training.restart import mount, saver
from coxless_traces.simulation.machine.scheduler import Process
from coxless_traces.simulation.world import RUN, Place, World

LEFT_ALONE = 3
"""The exit code of a rank that has left before the end. Its supervisor starts it again."""
NO_STORE = 4
"""The exit code of a rank that found no store. It is started again, too."""
CANNOT_CONNECT = 5
"""The exit code of a rank that has never reached the others. It is started again."""
LATE = 3.0
"""By how much (s) a call may miss its deadline: the operation in flight has to end."""
A_FEW_SECONDS = 5.0
"""The deadline of a question to the store."""
OF_THE_PROCESS = {"MainThread", "coxless-watchdog"}
"""The threads that stay when a rank has left."""


class WatchedCrew:
    """A crew whose answers the observer sees."""

    def __init__(self, world: World, place: Place, crew: Any) -> None:
        self._world, self._place, self._crew = world, place, crew

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """A trainer watches the health only of a `Crew`."""
        return Crew if isinstance(self._crew, Crew) else WatchedCrew

    def __getattr__(self, name: str) -> Any:
        return getattr(self._crew, name)

    def advance(self, ok: bool = True, *, holds: bool | None = None) -> Iteration:
        """Repeats a call whose time has run out, as the library allows."""
        world = self._world
        if self._crew.iteration is not None:
            world.observer.voted(self._crew.iteration, ok)
        while True:
            began, process = world.scheduler.now, world.scheduler.running()
            try:
                iteration: Iteration = self._crew.advance(ok, holds=holds)
            except IterationTimeoutError, StoreUnreachableError:
                continue
            finally:
                _check_time(world, process, "advance", began, world.pace.timeout)
            world.observer.entered(world.scheduler.now, process, iteration)
            self._place.iteration, self._place.entered = iteration, world.scheduler.now
            return iteration

    def _lane(self) -> Any:
        """The crew of a sharded model. It advances through this one."""
        return type(self._crew)._lane(self)

    def trouble(self) -> str | None:
        with _within(self._world, "trouble", A_FEW_SECONDS):
            trouble: str | None = self._crew.trouble()
        return trouble


Loop = Callable[[World, Place, WatchedCrew], bool]
"""Returns whether the run is over; else this rank leaves before the others."""


def main(loop: Loop, world: World, place: Place) -> None:
    """The main thread of a rank."""
    try:
        with _within(world, "join", CONNECT_TIMEOUT.total_seconds() + A_FEW_SECONDS):
            crew = _join(world, place)
    except StoreUnreachableError:  # the store was away for longer than a rank waits to join
        raise SystemExit(NO_STORE) from None
    process, finished, leaving = world.scheduler.running(), False, 0.0

    def leaves(error: BaseException | None) -> None:
        """Called after the callback of a trainer, which waits for the others. Faults may strike until here."""
        nonlocal leaving
        place.finished, leaving = finished and error is None, world.scheduler.now
        world.observer.ending |= place.finished

    with _writes_to_the_end(world), _may_not_connect(world, place), crew:
        crew.before_leave(leaves)
        try:
            finished = loop(world, place, WatchedCrew(world, place, crew))
        except CrewEndedError:
            if not any(other.finished for other in world.places):
                raise
            return
        except UnfinishedJobError:
            # Without checkpoints, only the supervisor of the first participant has the final state.
            if world.setup.loop == "job" or not world.job_has_ended:
                raise
            finished = True
        try:
            crew.leave()
        except UnfinishedJobError as error:
            # A crew of hosts does not wait for a first participant that has died after its last call.
            if not world.setup.hosts or world.job_has_ended:
                raise
            raise SystemExit(LEFT_ALONE) from error
        _check_time(world, process, "leave", leaving, LEAVE_PATIENCE)
    if not finished:
        raise SystemExit(LEFT_ALONE)
    close_store(crew.store)
    del crew
    gc.collect()  # what a trainer has opened ends with it, and so does a TCPStore
    _leaves_nothing(world)


def _join(world: World, place: Place) -> Any:
    times: Any = {name: timedelta(seconds=each) for name, each in world.pace._asdict().items() if name != "step"}
    environment = world.scheduler.running().environment
    if not world.setup.hosts:
        return coxless.join(world.address, **times)
    local, hosts = environment["COXLESS_STORE"], len(world.hosts)
    return coxless.hosts.join(world.address, host=place.host, hosts=hosts, run_id=RUN, local_store=local, **times)


@contextlib.contextmanager
def _writes_to_the_end(world: World) -> Iterator[None]:
    """A process does not end before the thread that writes its checkpoint, which is no daemon."""
    tasks = world.scheduler.running().tasks
    try:
        yield
    finally:
        while any(task.name == saver.THREAD and not task.done for task in tasks):
            world.scheduler.sleep(0.1)


@contextlib.contextmanager
def _may_not_connect(world: World, place: Place) -> Iterator[None]:
    """A cut link may end only a process that was started beside it, and has no state."""
    began = world.scheduler.now
    try:
        yield
    except PeerUnreachableError:
        if place.cut_until < began or (place.iteration is not None and place.iteration.holds):
            raise
        raise SystemExit(CANNOT_CONNECT) from None


@contextlib.contextmanager
def _within(world: World, call: str, seconds: float) -> Iterator[None]:
    began, process = world.scheduler.now, world.scheduler.running()
    try:
        yield
    finally:
        _check_time(world, process, call, began, seconds)


def _check_time(world: World, process: Process, call: str, began: float, seconds: float) -> None:
    now = world.scheduler.now
    took = now - max(began, process.thawed)
    if took > seconds + LATE * (2 if world.setup.hosts else 1):  # a leader has two crews
        world.observer.say(now, f"{call} of {process.name} took {took:.1f} s, and may take {seconds:g} s")


def _leaves_nothing(world: World) -> None:
    """No thread, connection or file of the crew stays, once all that was in flight has had its time."""
    scheduler, process = world.scheduler, world.scheduler.running()
    until, before = scheduler.now + 3 * world.collective_timeout, list[str]()
    while scheduler.now < until:
        scheduler.sleep(2.0)
        # Nothing can end torch's attempt to connect to a host that has vanished: see stores/blocking_calls.py.
        stuck = [link.reader for link in world.links_of(process) if link.silent]
        threads = (task for task in process.tasks if not (task in stuck and task.name == "coxless-connect"))
        stay = OF_THE_PROCESS | ({mount.THREAD} if world.disk.hang else set())  # nor a call of a folder that hangs
        left = [task.name for task in threads if not task.done and task.name not in stay]
        left += ["a connection" for link in world.links_of(process) if not link.silent]
        left += ["a file"] * len(process.files)
        if not left:
            return
        if left != before:
            gc.collect()  # a thread that has ended since, or a finalizer, may have held a cycle
        before = left
    world.observer.say(scheduler.now, f"{process.name} has left, and still has {', '.join(left)}")
