"""Which crew an elastic function joins."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from torch.distributed import HashStore

from coxless import hosts
from coxless.protocol.variables import set_within, variable
from coxless.runtime.crew import join, join_from_env
from coxless.runtime.crew.launchers import JOB_STORE
from coxless.training.elastic.driver.driver import ElasticDriver
from coxless.training.elastic.options import Options

_ALONE = {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500"}
"""What a script reads of its launcher. Nothing listens at that port."""


def is_launched() -> bool:
    """Whether a launcher has started this process as a rank."""
    return variable("RANK", os.environ) is not None


def make_driver(options: Options) -> ElasticDriver:
    """Join the crew of the launcher. The rank leaves it when the interpreter ends."""
    if variable(JOB_STORE, os.environ) is not None:
        from coxless.training.elastic.sharded.driver import ShardedDriver  # it imports DTensor, which takes a second

        return ShardedDriver(hosts.join_from_env(), options)
    crew = join_from_env()
    return ElasticDriver(crew, options, crew.world.world_size)


@contextmanager
def alone(options: Options) -> Iterator[ElasticDriver]:
    """A crew of one, for plain `python`. An error of the script is raised at once."""
    missing = {name: value for name, value in _ALONE.items() if variable(name, os.environ) is None}
    with join(HashStore(), rank=0, world_size=1) as crew, set_within(os.environ, missing):
        yield ElasticDriver(crew, replace(options, max_attempts=1), 1)
