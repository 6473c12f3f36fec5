"""From flags and variables to a `Placement`. This does no I/O.

A line with --ranks and without torchrun's flags says everything itself. Any other line is read as torchrun reads it,
PET_ variables included, and SLURM or an Indexed Job of Kubernetes fills in what it leaves out.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from datetime import timedelta
from typing import NamedTuple

from coxless.launcher.placement import Placement, Rendezvous, how_to_grow
from coxless.launcher.placement.line import Line, Said, check_flags_without_meaning, conflict
from coxless.launcher.placement.schedulers import note_unread_scheduler, refuse_several_tasks, scheduled_place
from coxless.protocol.values import MOST_RANKS
from coxless.protocol.variables import variable
from coxless.stores.address import TcpAddress, host_and_port

DEVICES = ("gpu", "xpu", "cpu", "auto")
_MASTER_PORT, _C10D_PORT = 29500, 29400  # torchrun's defaults
_LAST_CALL = 30
"""Seconds that MIN machines wait for more, as with torchrun."""


def place(flags: Mapping[str, str], environ: Mapping[str, str], count: Callable[[str], int]) -> Placement:
    """Translate a command line.

    Args:
        flags: those that the line has, by their long name without the dashes in front, such as "node-rank".
        environ: the environment of the launcher.
        count: how many devices of a kind in DEVICES this machine has.

    Raises:
        ValueError: a value is wrong or missing, two contradict each other, or a flag of torchrun cannot be honoured.
    """
    line = Line(flags, environ)
    check_flags_without_meaning(line)
    ranks = line.either("nproc-per-node", "ranks")
    name = line.either("rdzv-id", "run-id")
    restarts = line.torchruns("max-restarts", unless="restarts")
    grace = line.torchruns("shutdown-timeout", unless="grace")
    for theirs, ours in ((restarts, line.flag("restarts")), (grace, line.flag("grace"))):
        if theirs and ours and theirs.number() != float(ours.text):
            raise conflict(ours, theirs)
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
        numa_binding=flags.get("numa-binding"),
    )
    if line.is_torchruns:
        placement = _on_nodes(placement, line)
    else:
        note_unread_scheduler(placement, line)
    return replace(placement, notes=tuple(line.notes))


def _ranks(said: Said | None, count: Callable[[str], int]) -> int:
    if said is None:
        return 1
    if said.source == "--ranks":
        return int(said.text)
    if said.text not in DEVICES:
        return said.number(1, MOST_RANKS, f", or one of {', '.join(DEVICES)}")
    if (found := count(said.text)) < 1:
        raise ValueError(f"{said}: torch finds no such device on this machine; check its driver, or give a number")
    return found


# --- torchrun's lines


def _on_nodes(placement: Placement, line: Line) -> Placement:
    if standalone := line.torchruns("standalone"):
        return _standalone(placement, line, standalone.source)
    dynamic = _is_dynamic(line)
    endpoint, said_endpoint = _endpoint(line, dynamic)
    nnodes = line.torchruns("nnodes", unless="world-size")
    if "first-rank" in line.flags and not (nnodes or said_endpoint or "node-rank" in line.flags):
        return placement  # counted in ranks: the machines may differ in size
    scheduled = scheduled_place(line)
    said_nodes = nnodes or line.flag("world-size") or scheduled.nodes
    least, nodes = _node_range(said_nodes, line.flag("world-size"), placement.ranks)
    node = _node(line, placement.ranks, nodes, dynamic, only_one=nnodes is not None and nodes == 1)
    if said_nodes is None and scheduled.node and node is None and (placement.store is not None or said_endpoint):
        raise ValueError(
            f"{scheduled.node} does not tell how many machines there are: add --nnodes, or --standalone for a job "
            "of its own on each"
        )
    if node and node.number >= nodes and (nodes == 1 or node.said.source == "--first-rank"):  # else it is a spare
        how_many = f"{said_nodes} allows only" if said_nodes else "without --nnodes there is only"
        numbers = "machine 0" if nodes == 1 else f"the machines 0 to {nodes - 1}"
        grow = how_to_grow(placement.ranks, node.number * placement.ranks)
        raise ValueError(f"{node.said} makes this machine {node.number}, but {how_many} {numbers}. {grow}")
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
        raise conflict(line.flag("port"), f"the store at {endpoint} ({said_endpoint.source})")

    number, fixed = (node.number, node.fixed) if node else (None, False)
    # A scheduler's node 0 need not be the machine at --master-addr.
    names_master = said_endpoint is not None and "master" in said_endpoint.source.lower()
    by_number = node and fixed and node.said != scheduled.node and names_master
    serves = number == 0 if by_number else None
    if fixed and endpoint is None:
        serves = False
    rendezvous = Rendezvous(nodes, least, number, fixed, endpoint, serves, line.flags.get("host"), patience)
    defaults = {}
    if least < nodes:
        defaults = {"COXLESS_MIN_RANKS": str(least * placement.ranks), "COXLESS_JOIN_TIMEOUT": str(_LAST_CALL)}
    if last_call is not None:
        defaults["COXLESS_JOIN_TIMEOUT"] = str(last_call)
    return replace(
        placement,
        first_rank=number * placement.ranks if number and number < nodes else 0,
        world_size=nodes * placement.ranks,
        rendezvous=rendezvous,
        defaults=defaults,
    )


def _standalone(placement: Placement, line: Line, source: str) -> Placement:
    alone = {"nnodes": ("1", "1:1"), "node-rank": ("0",), "first-rank": ("0",), "world-size": (str(placement.ranks),)}
    for name, values in alone.items():
        if (said := line.flag(name)) and said.text not in values:
            raise conflict(source, said)
    if "store" in line.flags:
        raise conflict(source, "--store")
    for name in ("master-addr", "master-port", "rdzv-endpoint", "rdzv-backend", "rdzv-conf"):
        if name in line.flags:
            line.notes.append(f"--{name} is not used with {source}")
    return placement


def _on_one_machine(placement: Placement, line: Line, endpoint: TcpAddress | None, said: Said | None) -> Placement:
    """Its store listens on loopback, since no other machine needs it. A port is used only if the line names one."""
    names_port = line.torchruns("master-port") or (said and re.search(r":[0-9]+$", said.text))
    if endpoint is None or said is None or placement.store is not None or not names_port:
        return placement
    if "port" in line.flags and placement.port != endpoint.port:
        raise conflict(line.flag("port"), f"port {endpoint.port} ({said.source})")
    return replace(placement, port=endpoint.port)


def _is_dynamic(line: Line) -> bool:
    backend = line.torchruns("rdzv-backend")
    if backend and backend.text not in ("static", "c10d"):
        raise ValueError(
            f"{backend} is not supported: leave it out, and name the store by --store, such as etcd://HOST:2379/RUN"
        )
    return backend is not None and backend.text == "c10d"


def _is_port(said: Said) -> bool:
    return said.source.lower().endswith("port")


def _endpoint(line: Line, dynamic: bool) -> tuple[TcpAddress | None, Said | None]:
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


class _NodeRank(NamedTuple):
    number: int
    said: Said
    fixed: bool = True


def _node(line: Line, ranks: int, nodes: int, dynamic: bool, *, only_one: bool) -> _NodeRank | None:
    """The number of this machine: from the line, or else from the scheduler."""
    said, first_rank = line.torchruns("node-rank", unless="first-rank"), line.flag("first-rank")
    if first_rank:
        if said and said.number() * ranks != int(first_rank.text):
            raise conflict(first_rank, said)
        if int(first_rank.text) % ranks:
            raise _not_whole_machines(first_rank, ranks)
        return _NodeRank(int(first_rank.text) // ranks, first_rank)
    # torchrun ignores --node-rank with c10d, so many lines have the same one on all machines.
    node = _NodeRank(said.number(), said, fixed=not dynamic) if said else None
    if only_one or (node and node.fixed):
        return node
    scheduled = scheduled_place(line)
    refuse_several_tasks(line, scheduled)
    # A step with fewer nodes is one of several, which all count from 0.
    if scheduled.node and nodes > 1 and (scheduled.nodes is None or scheduled.nodes.number() >= nodes):
        return _NodeRank(scheduled.node.number(), scheduled.node)
    return node


def _not_whole_machines(said: Said, ranks: int) -> ValueError:
    return ValueError(
        f"{said} is no multiple of the {ranks} ranks of a machine: for machines of different sizes, give only "
        "--ranks, --first-rank, --world-size and --store"
    )


def _node_range(said: Said | None, world_size: Said | None, ranks: int) -> tuple[int, int]:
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
            raise conflict(world_size, f"{said} with {ranks} ranks on each")
    if most * ranks > MOST_RANKS:
        raise ValueError(f"{said} with {ranks} ranks on each is more than the {MOST_RANKS} ranks that a crew can have")
    return least, most


def _times(line: Line) -> tuple[timedelta | None, int | None]:
    """From --rdzv-conf: how long to wait for the store, and the seconds to wait for more machines."""
    if (said := line.torchruns("rdzv-conf")) is None:
        return None, None
    seconds = {}
    for pair in filter(str.strip, said.text.split(",")):
        key, equals, value = map(str.strip, pair.partition("="))
        if not equals or not re.fullmatch(r"\w{1,60}", key, re.ASCII):
            raise ValueError(f"{said} is not a list of KEY=VALUE, such as join_timeout=900")
        if key in ("join_timeout", "timeout", "last_call_timeout"):
            seconds[key] = Said(key, value).number(1)
        else:
            line.notes.append(f"{key} in {said.source} is ignored")
    patience = seconds.get("join_timeout", seconds.get("timeout"))
    return None if patience is None else timedelta(seconds=patience), seconds.get("last_call_timeout")
