"""`join` and its variants, which connect to the store and build a `Crew` from arguments and environment variables."""

import functools
import logging
import multiprocessing
import os
import time
from dataclasses import fields
from datetime import timedelta
from typing import TypedDict, Unpack

from torch.distributed import HashStore, Store

from coxless.errors import NotAdmittedError, StoreUnreachableError
from coxless.protocol.variables import variable
from coxless.runtime.config import Settings, Timing, World, world_from
from coxless.runtime.crew.crew import Crew
from coxless.runtime.crew.internals import watch_deaths
from coxless.runtime.launchers import JOB_STORE, Ending, cause_of, launched_ranks, meet_launcher, tell_ending
from coxless.runtime.moving import follow, present_address
from coxless.runtime.peers.links import loopback_variables, own_host
from coxless.runtime.run_identity import Wanted, wanted_run
from coxless.stores.address import is_local
from coxless.stores.connect import address_from_env, connect, refuse_unfit, store_from_env
from coxless.stores.torch_stores import CONNECT_TIMEOUT, address, base_of, close_store, runs_server

logger = logging.getLogger(__name__)

_chosen: dict[str, str] = {}
"""The variables that `choose_interfaces` has set."""


def join(
    store: Store | str | None = None,
    *,
    rank: int | None = None,
    world_size: int | None = None,
    min_ranks: int = 1,
    run_id: str | None = None,
    heartbeat_interval: timedelta = timedelta(seconds=5),
    heartbeat_timeout: timedelta = timedelta(seconds=30),
    patience: timedelta = timedelta(milliseconds=250),
    join_timeout: timedelta = timedelta(minutes=5),
    timeout: timedelta = timedelta(minutes=10),
    stall_timeout: timedelta | None = None,
    watch_peers: bool = False,
) -> Crew:
    """Connect to the store and return this rank's `Crew`, its handle on the job's live ranks.

    This call does not wait for the other ranks: the first iteration does. Every call has a deadline, also if the store
    does not answer: `join` ends within 10 s, a query within 3.5 s, `leave` within 12.5 s, and a call that waits within
    its `timeout` and 4.5 s more. Only in a store that another run has used, `join` may take a heartbeat timeout longer.

    With a store on a loopback address, it sets GLOO_SOCKET_IFNAME and NCCL_SOCKET_IFNAME to `lo`, so that no port is on
    the network. Set the first one yourself if ranks of other machines use that store.

    These variables, which `coxless run` sets for its flags, win over the arguments: COXLESS_MIN_RANKS, and in seconds
    COXLESS_HEARTBEAT_INTERVAL, COXLESS_HEARTBEAT_TIMEOUT, COXLESS_JOIN_TIMEOUT, COXLESS_ADVANCE_TIMEOUT (for `timeout`)
    and COXLESS_STALL_TIMEOUT.

    Args:
        store: Any torch.distributed.Store that can carry the protocol (TCPStore with libuv, EtcdStore, HashStore
            between threads, FileStore), or an address: "10.0.0.1:29400", "etcd://10.0.0.1:2379/job-17",
            "file:///shared/job-17". None means COXLESS_STORE, or else MASTER_ADDR and MASTER_PORT. There rank 0 starts
            a server, unless torchrun already runs one.
        rank: Which rank this process is. From RANK when None.
        world_size: How many ranks the first iteration waits for. More may join later. From WORLD_SIZE when None.
        min_ranks: No iteration is decided with fewer participants. Must be the same on all ranks.
        run_id: The name of the run: the same on all its ranks, and different from that of every other job. None means
            COXLESS_RUN_ID, TORCHELASTIC_RUN_ID or the number of the SLURM job, or else a name that the ranks on this
            store agree on. A store is free for another run once the last one has finished, or has been silent for a
            heartbeat timeout.
        heartbeat_interval: How often this rank sends a heartbeat. See `Timing` for all durations.
        heartbeat_timeout: A member without a new heartbeat for so long is taken for dead.
        patience: The longest time that a rank waits at a barrier before it checks who is missing.
        join_timeout: How long the first iteration waits for ranks that have not joined yet.
        timeout: How long `Crew.advance` may take. On a rank that joins late, it waits until the others end their step.
        stall_timeout: The heartbeats end after so long without a sign of life from the training loop. None means never.
        watch_peers: Notice a dead rank by its closed connections, and a vanished machine after about one
            `heartbeat_interval`, instead of after `heartbeat_timeout`. This opens a port on Gloo's interface. Give it
            on all ranks. `DataParallel` always turns it on.

    Raises:
        ValueError: For a bad argument or variable; TypeError for an argument of a wrong type.
        RuntimeError: A child of `multiprocessing` calls it while importing a script that lacks the `__main__` guard.
        NotAdmittedError: The job has another secret: another token, or without one, the key of another user or home.
        OtherRunError: Another run uses the store. This is found out within a heartbeat timeout.
        PeerUnreachableError: With `watch_peers`, GLOO_SOCKET_IFNAME names an interface that this host lacks.
        ReleaseMismatchError: Other ranks of this run have a release of coxless that cannot work with this one.
        StoreUnreachableError: No store answered within ten seconds, or within `timeout` if that is shorter.
        UnfitStoreError: The store cannot carry the protocol.
    """
    if store is None and variable(JOB_STORE, os.environ):
        raise ValueError(
            "under 'coxless run --sharded' the ranks of this machine would be a crew of their own: leave out "
            "--sharded, or use coxless.hosts.join_from_env()"
        )
    settings = Settings()
    settings.check()
    world = world_from(rank, world_size, 1)
    world = World(world.rank, world.world_size, settings.min_ranks(min_ranks, world.world_size))
    run = wanted_run(run_id)
    timing = settings.timing(
        heartbeat_interval=heartbeat_interval,
        heartbeat_timeout=heartbeat_timeout,
        patience=patience,
        join_timeout=join_timeout,
        timeout=timeout,
        stall_timeout=stall_timeout,
    )
    if watch_peers:
        own_host()  # refuses a wrong interface before anything is opened
    crew = _join(store, world, timing, run)
    if watch_peers:
        watch_deaths(crew)
    return crew


def _join(store: Store | str | None, world: World, timing: Timing, run: Wanted, *, as_host: bool = False) -> Crew:
    if getattr(multiprocessing.current_process(), "_inheriting", False):  # it would replace its own rank
        raise RuntimeError(
            "a new process, such as a worker of a DataLoader, imports the script and calls coxless.join again: put the "
            "training under `if __name__ == '__main__':`"
        )
    meet_launcher(as_host=as_host)
    try:
        return _open(store, world, timing, run, as_host=as_host)
    except (NotAdmittedError, StoreUnreachableError) as error:
        tell_ending(Ending(*cause_of(error), left=True, timeout=timing.timeout.total_seconds()))
        raise


def _open(store: Store | str | None, world: World, timing: Timing, run: Wanted, *, as_host: bool) -> Crew:
    limit = min(CONNECT_TIMEOUT, timing.timeout)
    deadline = time.monotonic() + limit.total_seconds()
    if store is None and variable("COXLESS_STORE", os.environ):
        store = address_from_env()
    if store is None:
        opened = store_from_env(timeout=limit)
        if world.world_size > 1 and runs_server(opened):
            _warn_of_the_embedded_store()
    elif isinstance(store, str):
        opened = connect(present_address(store), timeout=limit)
    else:
        refuse_unfit(store, timeout=limit)
        opened = store
    try:
        follow(opened)
        if not as_host:  # a host's own store says nothing about the job
            choose_interfaces(opened)
        return Crew(opened, world, timing, limit=timedelta(seconds=max(0.5, deadline - time.monotonic())), run=run)
    except BaseException:
        if opened is not store:
            close_store(opened)
        raise


def choose_interfaces(store: Store) -> None:
    """Keep this process's ports on loopback if the job's store is there. For any other store, undo that."""
    if isinstance(base_of(store), HashStore) or is_local(address(store)):
        os.environ.update(added := loopback_variables(os.environ))
        _chosen.update(added)
        return
    while _chosen:
        name, value = _chosen.popitem()
        if variable(name, os.environ) == value:
            del os.environ[name]


@functools.cache
def _warn_of_the_embedded_store() -> None:
    logger.warning(
        "rank 0 runs the store in its own process, so this job ends with rank 0. To survive the loss of any rank, "
        "start the job with 'coxless run', or name a store of its own in COXLESS_STORE: 'coxless serve', or etcd"
    )


class Durations(TypedDict, total=False):
    """The intervals and timeouts that `join` takes as keyword arguments."""

    heartbeat_interval: timedelta
    heartbeat_timeout: timedelta
    patience: timedelta
    join_timeout: timedelta
    timeout: timedelta


class JoinOptions(Durations, total=False):
    """The keyword arguments of `join`, apart from the store."""

    rank: int | None
    world_size: int | None
    min_ranks: int
    run_id: str | None
    stall_timeout: timedelta | None
    watch_peers: bool


def join_within_host(
    store: Store | str | None, rank: int | None, world_size: int | None, **durations: Unpack[Durations]
) -> Crew:
    """Join a crew of only this host's ranks, and return it: `coxless.hosts` has one such crew on each host.

    COXLESS_MIN_RANKS is ignored. If it applied, the ranks would block when one of them dies, instead of noticing it.
    """
    settings = Settings()
    settings.check()
    defaults = {field.name: (join.__kwdefaults__ or {})[field.name] for field in fields(Timing)}
    world, timing = world_from(rank, world_size, 1), settings.timing(**defaults | durations)
    crew = _join(store, world, timing, wanted_run(None), as_host=True)
    crew._is_the_job, crew._absences.is_quiet = False, bool(launched_ranks(world.rank))
    return crew


def join_from_env(**options: Unpack[JoinOptions]) -> Crew:
    """Join the job like `coxless.join`, on the store that COXLESS_STORE, or MASTER_ADDR and MASTER_PORT, name."""
    return join(None, **options)
