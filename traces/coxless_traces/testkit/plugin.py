"""The pytest plug-in, for tests of training loops under faults.

Every run of pytest loads this file where coxless is installed. So it imports nothing more until a test asks for it.

Fixtures:
    - `crew`, `torchrun` and `differential` are `run_crew`, `run_plain` and `run_differential` without their first
      argument. Use those functions only through these fixtures.
    - `coxless_store` is an empty store. Pass its `address` to `coxless.join`, and call `kill()` and `start()` to lose
      its data.
"""

from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from coxless_traces.testkit import RunCrew, RunDifferential, RunTorchrun
    from coxless_traces.testkit.fork_server import ForkServer
    from coxless_traces.testkit.store_process import StoreProcess


@pytest.fixture(scope="session")
def coxless_processes() -> Iterator[ForkServer]:
    """Starts the processes of the fixtures below."""
    from coxless_traces.testkit.fork_server import ForkServer

    processes = ForkServer()
    yield processes
    processes.close()


@pytest.fixture
def crew(coxless_processes: ForkServer) -> RunCrew:
    """A function that runs a crew of real processes, such as `crew(3, train, kill_at("arrive@40"))`."""
    from coxless_traces.testkit.crew import run_crew

    return partial(run_crew, coxless_processes)


@pytest.fixture
def torchrun(coxless_processes: ForkServer) -> RunTorchrun:
    """A function that runs ranks as torchrun does, without coxless: the reference for `crew`."""
    from coxless_traces.testkit.crew import run_plain

    return partial(run_plain, coxless_processes)


@pytest.fixture
def differential(coxless_processes: ForkServer) -> RunDifferential:
    """A function that tests that no fault changes what a job leaves, such as `differential(2, "train.py")`."""
    from coxless_traces.testkit.differential.runs import run_differential

    return partial(run_differential, coxless_processes)


@pytest.fixture
def coxless_store(coxless_processes: ForkServer) -> Iterator[StoreProcess]:
    """An empty store in a process of its own. It has an `address`, and can `kill()` and `start()`."""
    from coxless_traces.testkit.store_process import StoreProcess

    with StoreProcess(coxless_processes) as store:
        yield store
