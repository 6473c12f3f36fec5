"""Which ranks run on this machine, and where their store is: from flags, and from the variables of a scheduler.

This does no I/O. What only the store can tell is left to `rendezvous`.

A line with --ranks and without torchrun's flags says everything itself. Any other line is read as torchrun reads it,
PET_ variables included, and SLURM or an Indexed Job of Kubernetes fills in what it leaves out.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import NamedTuple

from coxless.launcher import torchrun_flags
from coxless.protocol.values import MOST_RANKS
from coxless.protocol.variables import variable
from coxless.stores.address import TcpAddress, host_and_port, redacted

DEVICES = ("gpu", "xpu", "cpu", "auto")
_MASTER_PORT, _C10D_PORT = 29500, 29400  # torchrun's defaults
_LAST_CALL = 30
"""Seconds that MIN machines wait for more, as with torchrun."""
_SPECIAL_STEPS = 0xFFFFFFF0
"""SLURM numbers the batch script and the shell of salloc from here on."""


@dataclass(frozen=True)
class Rendezvous:
    """How the launchers of several machines meet."""

    nodes: int
    least: int
    """So many are sure to come."""
    node: int | None
    """The number of this machine, if anything says it."""
    fixed: bool
    """Whether it has to be that number. Otherwise it is one that is free."""
    endpoint: TcpAddress | None = None
    """Where one of the launchers runs the store; None: there is a store already."""
    serves: bool | None = None
    """Whether that is this launcher; None: if the endpoint is an address of this machine."""
    listen: str | None = None
    """The address to listen on; None: that of the endpoint."""
    patience: timedelta | None = None
    """How long to wait for the store; None: the default."""


@dataclass(frozen=True)
class Placement:
    """What a command line asks for. The first seven fields are arguments of `Supervisor`."""

    ranks: int
    first_rank: int = 0
    world_size: int | None = None
    store: str | None = None
    host: str = "127.0.0.1"
    port: int = 0
    run_id: str | None = None
    rendezvous: Rendezvous | None = None
    """If there is one, it settles `store` and `first_rank`."""
    ranks_given: bool = True
    restarts: int | None = None
    grace: timedelta | None = None
    defaults: Mapping[str, str] = field(default_factory=dict)
    """Variables for the ranks, unless they are set."""
    notes: tuple[str, ...] = ()
    """What the user should be told."""

    @property
    def all_ranks(self) -> int:
        """The world size, also where the line does not name it."""
        return self.world_size or self.first_rank + self.ranks

    @property
    def alone(self) -> bool:
        """Whether all ranks run here."""
        return self.all_ranks == self.ranks


class _Said(NamedTuple):
    """A value, and the flag or variable that it is from."""

    source: str
    text: str

    def __str__(self) -> str:
        text = redacted(self.text)  # it may be the address of a store, at the wrong flag
        shown = text if re.fullmatch(r"[\w.:,=/\[\]-]{1,60}", text, re.ASCII) else repr(text[:60])
        return f"{self.source}{' ' if self.is_flag else '='}{shown}"

    @property
    def is_flag(self) -> bool:
        return self.source.startswith("--")

    def number(self, least: int = 0, most: int = 10**9, also: str = "") -> int:
        if not re.fullmatch("[0-9]{1,10}", self.text) or not least <= int(self.text) <= most:
            limits = f"at least {least}" if most == 10**9 else f"from {least} to {most}"
            raise ValueError(f"{self} is not allowed: give a whole number, {limits}{also}")
        return int(self.text)


class _Line:
    """The flags of a command line, and the variables that stand in for them."""

    def __init__(self, flags: Mapping[str, str], environ: Mapping[str, str]) -> None:
        self.flags = flags
        self.environ = environ
        self.is_torchruns = "ranks" not in flags or any(name in flags for name in torchrun_flags.PLACING)
        self.notes: list[str] = []

    def flag(self, name: str) -> _Said | None:
        return _Said(f"--{name}", self.flags[name].strip()) if name in self.flags else None

    def variable(self, name: str) -> _Said | None:
        return _Said(name, text) if (text := variable(name, self.environ)) else None

    def torchruns(self, name: str, *, unless: str = "") -> _Said | None:
        """A flag of torchrun, or else its variable. The flag `unless` wins over the variable."""
        if name in self.flags or not self.is_torchruns or unless in self.flags:
            return self.flag(name)
        if name in torchrun_flags.WITHOUT_VARIABLE:
            return None
        said = self.variable(f"PET_{name.upper().replace('-', '_')}")
        return None if said and name in torchrun_flags.SWITCHES and not said.number() else said

    def either(self, name: str, ours: str) -> _Said | None:
        """A flag of torchrun, or ours of the same meaning."""
        theirs, own = self.torchruns(name, unless=ours), self.flag(ours)
        if theirs and own and theirs.text != own.text:
            raise _conflict(own, theirs)
        return own or theirs


def _conflict(one: object, other: object) -> ValueError:
    return ValueError(f"{one} and {other} contradict each other: leave out one of them")


def place(flags: Mapping[str, str], environ: Mapping[str, str], count: Callable[[str], int]) -> Placement:
    """Translate a command line.

    Args:
        flags: those that the line has, by their long name without the dashes in front, such as "node-rank".
        environ: the environment of the launcher.
        count: how many devices of a kind in DEVICES this machine has.

    Raises:
        ValueError: a value is wrong or missing, two contradict each other, or a flag of torchrun cannot be honoured.
    """
    line = _Line(flags, environ)
    _check_flags_without_meaning(line)
    ranks = line.either("nproc-per-node", "ranks")
    name = line.either("rdzv-id", "run-id")
    restarts, grace = (
        line.torchruns("max-restarts", unless="restarts"),
        line.torchruns("shutdown-timeout", unless="grace"),
    )
    for theirs, ours in ((restarts, line.flag("restarts")), (grace, line.flag("grace"))):
        if theirs and ours and theirs.number() != float(ours.text):
            raise _conflict(ours, theirs)
    named = name is not None and (name.source == "--run-id" or name.text not in ("", "none"))  # torchrun's default
    placement = Placement(
        ranks=_ranks(ranks, count),
        first_rank=int(flags.get("first-rank", 0)),
        world_size=int(flags["world-size"]) if "world-size" in flags else None,
        store=flags.get("store", variable("COXLESS_STORE", environ)),
        host=flags.get("host", Placement.host),
        port=int(flags.get("port", 0)),
        run_id=flags.get("run-id", name.text) if name and named else variable("COXLESS_RUN_ID", environ),
        ranks_given=ranks is not None,
        restarts=restarts.number() if restarts else None,
        grace=timedelta(seconds=grace.number()) if grace else None,
    )
    if line.is_torchruns:
        placement = _on_nodes(placement, line)
    else:
        _note_unread_scheduler(placement, line)
    return replace(placement, notes=tuple(line.notes))


def _check_flags_without_meaning(line: _Line) -> None:
    for name, why in torchrun_flags.REFUSED.items():
        if (said := line.torchruns(name)) and (name, said.text) != ("redirects", "0"):
            raise ValueError(f"torchrun's {said.source} cannot be used with coxless, since {why}")
    for name in ("module", "no-python"):
        if (said := line.torchruns(name)) and not said.is_flag:
            raise ValueError(f"coxless does not read {said.source}: give --{name}")
    for name, why in torchrun_flags.IGNORED.items():
        if said := line.torchruns(name):
            line.notes.append(f"torchrun's {said.source} is ignored: {why}")


def _ranks(said: _Said | None, count: Callable[[str], int]) -> int:
    if said is None:
        return 1
    if said.source == "--ranks":
        return int(said.text)
    if said.text not in DEVICES:
        return said.number(1, MOST_RANKS, f", or one of {', '.join(DEVICES)}")
    if (found := count(said.text)) < 1:
        raise ValueError(f"{said}: torch finds no such device on this machine; check its driver, or give a number")
    return found


# --- Schedulers


class _Scheduled(NamedTuple):
    """The place of this machine, as its scheduler tells."""

    node: _Said | None = None
    nodes: _Said | None = None


def _scheduled(line: _Line) -> _Scheduled:
    step = variable("SLURM_STEP_ID", line.environ)
    # A batch script has the variables of the whole allocation, too, although it runs on one node.
    if step is None:
        by_srun = variable("ENVIRONMENT", line.environ) != "BATCH"
    else:
        by_srun = bool(re.fullmatch("[0-9]{1,10}", step)) and int(step) < _SPECIAL_STEPS
    if by_srun and (node := line.variable("SLURM_NODEID")):
        counts = map(line.variable, ("SLURM_STEP_NUM_NODES", "SLURM_NNODES", "SLURM_JOB_NUM_NODES"))
        return _Scheduled(node, next(filter(None, counts), None))
    return _Scheduled(line.variable("JOB_COMPLETION_INDEX"))


def _note_unread_scheduler(placement: Placement, line: _Line) -> None:
    node = _scheduled(line).node
    if node and node.text != "0" and placement.store is not None and "first-rank" not in line.flags:
        line.notes.append(
            f"{node} is not read with --ranks, so the ranks here begin at 0: "
            "for one job on several machines, give --nproc-per-node instead"
        )


def _refuse_several_tasks(line: _Line, scheduled: _Scheduled) -> None:
    tasks = line.variable("SLURM_STEP_NUM_TASKS")
    if tasks and scheduled.nodes and tasks.number() > scheduled.nodes.number():
        raise ValueError(
            f"srun starts several launchers on a node ({tasks}, {scheduled.nodes}), and each would run the same "
            "ranks: add --ntasks-per-node 1 to srun, or --standalone for jobs of their own"
        )


# --- torchrun's lines


def _on_nodes(placement: Placement, line: _Line) -> Placement:
    if standalone := line.torchruns("standalone"):
        return _standalone(placement, line, standalone.source)
    dynamic = _is_dynamic(line)
    endpoint, said_endpoint = _endpoint(line, dynamic)
    node = _node_in_ranks(line.torchruns("node-rank", unless="first-rank"), line.flag("first-rank"), placement.ranks)
    nnodes = line.torchruns("nnodes", unless="world-size")
    if "first-rank" in line.flags and not (nnodes or said_endpoint or "node-rank" in line.flags):
        return placement
    if node is None and "first-rank" in line.flags:
        raise _not_whole_machines(line.flag("first-rank"), placement.ranks)

    scheduled = _scheduled(line)
    said_nodes = nnodes or line.flag("world-size") or scheduled.nodes
    if said_nodes is None and scheduled.node and node is None and (placement.store is not None or said_endpoint):
        raise ValueError(
            f"{scheduled.node} does not tell how many machines there are: add --nnodes, or --standalone for a job "
            "of its own on each"
        )
    least, nodes = _node_range(said_nodes, line.flag("world-size"), placement.ranks)
    fixed = node is not None and not (dynamic and "first-rank" not in line.flags)
    told = node is not None
    if not fixed and not (nnodes and nodes == 1):
        _refuse_several_tasks(line, scheduled)
        # A step with fewer nodes is one of several, which all count from 0.
        if scheduled.node and nodes > 1 and (scheduled.nodes is None or scheduled.nodes.number() >= nodes):
            node, fixed, told = (scheduled.node.number(), scheduled.node), True, False
    if node is not None and node[0] >= nodes:
        how_many = f"{said_nodes} allows only" if said_nodes else "without --nnodes there is only"
        numbers = "machine 0" if nodes == 1 else f"the machines 0 to {nodes - 1}"
        raise ValueError(f"{node[1]} makes this machine {node[0]}, but {how_many} {numbers}")

    patience, last_call = _times(line)
    if nodes == 1:
        return _on_one_machine(placement, line, endpoint, said_endpoint)
    if placement.store is not None:
        if said_endpoint:
            line.notes.append(f"{said_endpoint.source} is not used, since a store is given")
        endpoint = None
    elif endpoint is None or said_endpoint is None or (_is_port(said_endpoint) and said_nodes is scheduled.nodes):
        raise ValueError(
            f"{said_nodes} makes this a job of several machines, which need one store: give --store, or --master-addr "
            "with the name of one of them; or --standalone for a job on this machine alone"
        )
    elif endpoint.port == 0:
        raise ValueError(f"{said_endpoint}: the other machines cannot know which port is free, so give another than 0")
    elif "port" in line.flags and placement.port != endpoint.port:
        raise _conflict(line.flag("port"), f"the store at {endpoint} ({said_endpoint.source})")

    number = None if node is None else node[0]
    by_number = told and fixed and said_endpoint is not None and "master" in said_endpoint.source.lower()
    serves = number == 0 if by_number else None
    rendezvous = Rendezvous(nodes, least, number, fixed, endpoint, serves, line.flags.get("host"), patience)
    defaults = {}
    if least < nodes:
        defaults = {"COXLESS_MIN_RANKS": str(least * placement.ranks), "COXLESS_JOIN_TIMEOUT": str(_LAST_CALL)}
    if last_call is not None:
        defaults["COXLESS_JOIN_TIMEOUT"] = str(last_call)
    return replace(
        placement,
        first_rank=(number or 0) * placement.ranks,
        world_size=nodes * placement.ranks,
        rendezvous=None if fixed and endpoint is None else rendezvous,
        defaults=defaults,
    )


def _standalone(placement: Placement, line: _Line, source: str) -> Placement:
    alone = {"nnodes": ("1", "1:1"), "node-rank": ("0",), "first-rank": ("0",), "world-size": (str(placement.ranks),)}
    for name, values in alone.items():
        if (said := line.flag(name)) and said.text not in values:
            raise _conflict(source, said)
    if "store" in line.flags:
        raise _conflict(source, "--store")
    for name in ("master-addr", "master-port", "rdzv-endpoint", "rdzv-backend", "rdzv-conf"):
        if name in line.flags:
            line.notes.append(f"--{name} is not used with {source}")
    return placement


def _on_one_machine(placement: Placement, line: _Line, endpoint: TcpAddress | None, said: _Said | None) -> Placement:
    """Its store listens on loopback, since no other machine needs it. A port is used only if the line names one."""
    names_port = line.torchruns("master-port") or (said and re.search(r":[0-9]+$", said.text))
    if endpoint is None or said is None or placement.store is not None or not names_port:
        return placement
    if "port" in line.flags and placement.port != endpoint.port:
        raise _conflict(line.flag("port"), f"port {endpoint.port} ({said.source})")
    return replace(placement, port=endpoint.port)


def _is_dynamic(line: _Line) -> bool:
    backend = line.torchruns("rdzv-backend")
    if backend and backend.text not in ("static", "c10d"):
        raise ValueError(
            f"{backend} is not supported: leave it out, and name the store by --store, such as etcd://HOST:2379/RUN"
        )
    return backend is not None and backend.text == "c10d"


def _is_port(said: _Said) -> bool:
    return said.source.lower().endswith("port")


def _endpoint(line: _Line, dynamic: bool) -> tuple[TcpAddress | None, _Said | None]:
    """Where torchrun would run its store, and what says so."""
    host, port = line.torchruns("master-addr"), line.torchruns("master-port")
    number = port.number(0, 65535) if port else _MASTER_PORT
    endpoint = line.torchruns("rdzv-endpoint", unless="master-addr")
    if endpoint and endpoint.text:
        any_port = endpoint.text.endswith(":0")
        default = _C10D_PORT if dynamic and not port else number
        address = host_and_port(endpoint.text.removesuffix(":0"), default or 1)
        if address is None:
            raise ValueError(f"{endpoint} is not HOST or HOST:PORT, such as node1:29400; other stores go in --store")
        return (replace(address, port=0) if any_port else address), endpoint
    if host is None:
        return (TcpAddress("127.0.0.1", number), port) if port else (None, None)
    bare_v6 = host.text.count(":") > 1 and not host.text.startswith("[")
    address = host_and_port(f"[{host.text}]:1" if bare_v6 else f"{host.text}:1")
    if address is None:
        raise ValueError(f"{host} is not the name or the IP address of a machine; a port goes in --master-port")
    return replace(address, port=number), host


def _node_in_ranks(node: _Said | None, first_rank: _Said | None, ranks: int) -> tuple[int, _Said] | None:
    """The number of this machine, and what says so."""
    if node and first_rank and node.number() * ranks != int(first_rank.text):
        raise _conflict(first_rank, node)
    if node:
        return node.number(), node
    return (int(first_rank.text) // ranks, first_rank) if first_rank and int(first_rank.text) % ranks == 0 else None


def _not_whole_machines(said: _Said | None, ranks: int) -> ValueError:
    return ValueError(
        f"{said} is no multiple of the {ranks} ranks of a machine: for machines of different sizes, give only "
        "--ranks, --first-rank, --world-size and --store"
    )


def _node_range(said: _Said | None, world_size: _Said | None, ranks: int) -> tuple[int, int]:
    if said is None:
        return 1, 1
    if said == world_size:
        if int(said.text) % ranks:
            raise _not_whole_machines(said, ranks)
        least = most = int(said.text) // ranks
    else:
        found = re.fullmatch("(?:([0-9]{1,9}):)?([0-9]{1,9})", said.text)
        least, most = (int(found[1] or found[2]), int(found[2])) if found else (0, 0)
        if not 1 <= least <= most:
            raise ValueError(f"{said} is not allowed: give a number of machines, at least 1, or MIN:MAX such as 2:4")
        if world_size and int(world_size.text) != most * ranks:
            raise _conflict(world_size, f"{said} with {ranks} ranks on each")
    if most * ranks > MOST_RANKS:
        raise ValueError(f"{said} with {ranks} ranks on each is more than the {MOST_RANKS} ranks that a crew can have")
    return least, most


def _times(line: _Line) -> tuple[timedelta | None, int | None]:
    """From --rdzv-conf: how long to wait for the store, and the seconds to wait for more machines."""
    said = line.torchruns("rdzv-conf")
    seconds = {}
    for pair in filter(str.strip, said.text.split(",")) if said else ():
        assert said is not None
        key, equals, value = map(str.strip, pair.partition("="))
        if not equals or not re.fullmatch(r"\w{1,60}", key, re.ASCII):
            raise ValueError(f"{said} is not a list of KEY=VALUE, such as join_timeout=900")
        if key in ("join_timeout", "timeout", "last_call_timeout"):
            seconds[key] = _Said(key, value).number(1)
        else:
            line.notes.append(f"{key} in {said.source} is ignored")
    patience = seconds.get("join_timeout", seconds.get("timeout"))
    return None if patience is None else timedelta(seconds=patience), seconds.get("last_call_timeout")
