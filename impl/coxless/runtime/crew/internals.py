"""What `DataParallel` and the launcher need of a `Crew` beyond its public methods."""

from collections.abc import Iterator
from contextlib import contextmanager

from coxless.protocol.values import published_text
from coxless.runtime.crew.crew import Crew
from coxless.runtime.driver import Driver
from coxless.runtime.peers.deaths import DeathWatch


@contextmanager
def in_call(crew: Crew) -> Iterator[None]:
    """Suspend this rank's hang detection (`stall_timeout`) during the `with` block, a wait with its own deadline."""
    crew._housekeeper.in_call()
    try:
        yield
    finally:
        crew._housekeeper.alive()


def limit_loop(crew: Crew, seconds: float) -> None:
    """Publish after how many `seconds` without progress this rank's training loop counts as hung, for `coxless run`.

    0 withdraws the limit.
    """
    crew._housekeeper.loop_timeout = seconds


def watch_deaths(crew: Crew) -> DeathWatch:
    """Turn on the detection of dead ranks by their closed TCP connections, and return the object that does it."""
    deaths = crew._deaths
    if not deaths.enabled and not crew._left:
        deaths.enabled = crew._driver.peers.reads_reports = True
        if (iteration := crew.iteration) is not None:
            deaths.update(iteration.me, iteration.participants)
    return deaths


def driver_of(crew: Crew) -> Driver:
    """Return the crew's private driver: the object that runs the protocol on the store and detects failed ranks."""
    return crew._driver


def withdraw(crew: Crew, *names: str) -> None:
    """Stop restoring the texts that this rank has published under `names` when the store loses its data.

    The present values stay in the store. Another rank can then publish under these names without being overwritten.
    """
    for name in names:
        crew._housekeeper.withdraw(published_text(name, "")[0])
