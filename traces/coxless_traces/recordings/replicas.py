"""Reads the folder of a crew of hosts, such as a sharded job, in which each replica has recorded as a job of its own.

Those files count the ranks within their replica. A replica's first rank, its leader, also has a file in `hosts`, under
the replica's number. Process IDs tie them together.
"""

from collections.abc import Iterator
from pathlib import Path

from coxless_traces.recordings.files import Line, RecordedLines
from coxless_traces.recordings.runs import began, first, supervisor_of

HOSTS = "hosts"
"""The subfolder of a crew whose members are machines."""


def has_replicas(folder: Path) -> bool:
    """Whether a process has recorded both as rank 0 of a machine and as a member of a crew of hosts."""
    leaders = {path.name.split(".")[1] for path in folder.glob("rank0.*.*")}
    return any(path.name.split(".")[1] in leaders for path in folder.glob(f"{HOSTS}/rank*.*"))


def ranks_of_a_replica(files: list[RecordedLines]) -> int:
    """How many ranks each replica has."""
    sizes = (first(file, "world_size") for file in files if file.kind == "rank")
    return max((size for size in sizes if type(size) is int), default=1)


def replica_of(run: list[RecordedLines], hosts: list[RecordedLines]) -> int | None:
    """The replica whose ranks have written these files; None if it has never joined the `hosts`."""
    leaders = [file for file in run if (file.kind, file.rank) == ("rank", 0)]
    same = [(abs(began(host) - began(own)), host.rank) for host in hosts for own in leaders if host.pid == own.pid]
    return min(same)[1] if same else None  # in containers, two machines have the same process IDs


def by_replica(files: list[RecordedLines], hosts: list[RecordedLines]) -> Iterator[RecordedLines]:
    """The recording with a replica in the place of each rank: its leader's files, and what its supervisor saw."""
    size = ranks_of_a_replica(files)
    yield from hosts
    trainings = {(file.rank, file.pid) for file in files if file.kind == "training"}
    # The training file of a sharded model has the replica's number, and any other has the rank's.
    owners = {(host.rank * (1 if (host.rank, host.pid) in trainings else size), host.pid): host.rank for host in hosts}
    for file in files:
        if file.kind == "training" and (file.rank, file.pid) in owners:
            yield file._replace(rank=owners[file.rank, file.pid])
    supervisors = [file for file in files if file.kind == "supervisor"]
    watchers = ((supervisor_of(host._replace(rank=0), supervisors), host.rank) for host in hosts)
    for file, replica in {file.name: (file, replica) for file, replica in watchers if file}.values():
        yield file._replace(lines=list(_of_the_replica(file, replica, size)))


def _of_the_replica(file: RecordedLines, replica: int, size: int) -> Iterator[tuple[int, Line]]:
    """A supervisor's lines about the leader, a stop, and the failures of any rank. `within` names that in the job."""
    for number, line in file.lines:
        rank, what = line.get("rank"), line.get("what")
        if type(rank) is int and (rank == 0 or what in ("exited", "hung")):
            yield number, line | {"rank": replica, "within": replica * size + rank}
        elif what == "stopping":
            yield number, line
