"""What the facts of all hosts mean, and what to fix. Pure functions; each returns the lines of one check."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from itertools import combinations, groupby
from typing import NamedTuple

from coxless.runtime.peers.links import INTERFACE, Address

_NAMED = 8
"""So many hosts or links are named in a sentence."""


class Level(StrEnum):
    """How a check has ended. Only FAILED makes the exit code 1."""

    OK = "ok"
    WARNING = "warn"
    FAILED = "FAIL"
    SKIPPED = "skip"


class Finding(NamedTuple):
    """One line of the report. The text may come from another host: show it with `printable`."""

    level: Level
    text: str


class Host(NamedTuple):
    """One `coxless doctor`, as it introduces itself."""

    first_rank: int
    ranks: int
    nonce: str
    name: str
    world_size: int
    backend: str
    versions: str

    def __str__(self) -> str:
        return self.name

    @property
    def own_ranks(self) -> range:
        """The ranks that run there."""
        return range(self.first_rank, self.first_rank + self.ranks)


class Interface(NamedTuple):
    """Where the ranks of a host would listen."""

    variable: str
    """GLOO_SOCKET_IFNAME; "": not set."""
    known: Sequence[str]
    """The interfaces of the host."""
    address: str = ""
    """Empty if it is not known."""
    port: int = 0
    """At which the doctor answers probes."""
    error: str = ""


class Outcome(NamedTuple):
    """What has become of a rank in one part of the drill."""

    error: str = ""
    done: bool = False
    """False without an error: it was ended, since another rank had failed."""
    digest: str = ""
    """Of its final weights."""
    seconds: float = 0.0
    """How long the collectives took, or the longest pause between two updates."""


def failed(findings: Iterable[Finding]) -> bool:
    """Whether something has to be fixed."""
    return any(finding.level == Level.FAILED for finding in findings)


def merged(by_host: Mapping[Host, Sequence[Finding]]) -> list[Finding]:
    """The warnings and failures of all hosts, each once, with the hosts that have it unless all do."""
    hosts_of: dict[Finding, list[Host]] = {}
    for host, findings in by_host.items():
        for finding in findings:
            if finding.level in (Level.WARNING, Level.FAILED):
                hosts_of.setdefault(finding, []).append(host)
    return [
        Finding(level, text if len(hosts) == len(by_host) else f"on {listed(hosts)}: {text}")
        for (level, text), hosts in hosts_of.items()
    ]


def all_here(hosts: Sequence[Host]) -> bool:
    """Whether nobody else can be expected, though these may not fit together."""
    return sum(host.ranks for host in hosts) >= max(host.world_size for host in hosts)


def judge_hosts(hosts: Sequence[Host], waited: float) -> list[Finding]:
    """Whether these hosts make up the job. waited: for how long (s) others could have come."""
    findings = []
    for one, other in combinations(hosts, 2):
        if both := range(max(one.first_rank, other.first_rank), min(one.own_ranks.stop, other.own_ranks.stop)):
            text = f"{one} and {other} both run {ranks_text(both)}: give each host its own --first-rank or --node-rank"
            findings.append(Finding(Level.FAILED, text))
    findings = findings[:_NAMED]
    for level, what, values, fix in (
        (Level.FAILED, "world size", [host.world_size for host in hosts], "give the same flags on all"),
        (Level.FAILED, "backend", [host.backend for host in hosts], "give the same --backend on all"),
        (Level.WARNING, "versions", [host.versions for host in hosts], "install the same on all"),
    ):
        groups = _grouped(zip(hosts, map(str, values), strict=True))
        if len(groups) > 1:
            told = "; ".join(f"{value} on {listed(having)}" for value, having in groups.items())
            findings.append(Finding(level, f"the hosts differ in the {what} ({told}): {fix}"))
    size = max(host.world_size for host in hosts)
    if missing := set(range(size)).difference(*(host.own_ranks for host in hosts)):
        how = "no host runs" if all_here(hosts) else f"within {waited:g} s no host came for"
        text = (
            f"{how} {ranks_text(missing)}: start coxless doctor on every host at about the same time, with the same "
            "store and run name, and see what it prints there"
        )
        findings.append(Finding(Level.FAILED, text))
    good = f"{size} rank{'s' * (size != 1)} on {listed(hosts)}, with {hosts[0].versions}"
    return findings or [Finding(Level.OK, good)]


def judge_interfaces(interfaces: Mapping[Host, Interface]) -> list[Finding]:
    """Whether each host has an address that others can reach."""
    findings = []
    for host, own in interfaces.items():
        choice = " or ".join(name for name in own.known if name != "lo") or "a network interface"
        if own.error:
            findings.append(Finding(Level.FAILED, own.error))
        elif not own.address:
            text = f"{own.variable} on {host} has no IPv4 address, so its links are not probed: is it the right one?"
            findings.append(Finding(Level.WARNING, text))
        elif is_hidden(host, interfaces):
            why = f"{INTERFACE} is {own.variable!r}" if own.variable else f"{INTERFACE} is not set"
            text = (
                f"the ranks on {host} would listen at {own.address}, which no other host reaches ({why}): set "
                f"{INTERFACE} there to {choice}"
            )
            findings.append(Finding(Level.FAILED, text))
    told = listed(f"{host} at {own.address}" for host, own in interfaces.items())
    return findings or [Finding(Level.OK, told)]


def is_hidden(host: Host, interfaces: Mapping[Host, Interface]) -> bool:
    """Whether the host listens on its loopback, although there are other machines."""
    address = interfaces[host].address
    return bool(address) and Address(address, 0).is_loopback and any(other.name != host.name for other in interfaces)


def judge_links(broken: Mapping[Host, Mapping[Host, str]]) -> list[Finding]:
    """Whether all hosts reach each other. broken: for each host that was probed, whom it fails to reach and why."""
    links = [(host, peer, why) for host, peers in broken.items() for peer, why in peers.items()]
    if not links:
        return [Finding(Level.OK, f"{len(broken)} hosts reach each other" if len(broken) > 1 else "there is one host")]
    pairs = {frozenset((host, peer)) for host, peer, _ in links}
    (worst, count), *_ = Counter(host for pair in pairs for host in sorted(pair)).most_common(1)
    who = f"{worst} is cut off. " if count == len(pairs) > 1 else ""
    fix = "Allow TCP on all ports between the hosts, and check their routes and " + INTERFACE
    if any("large packets" in why for _, _, why in links):
        fix = "Give the interfaces and the switches between them the same MTU"
    told = listed(f"{host} does not reach {peer} ({why})" for host, peer, why in links)
    return [Finding(Level.FAILED, f"{who}{told}. {fix}")]


def judge_sharing(folder: str, unseen: Mapping[Host, Sequence[Host]]) -> list[Finding]:
    """Whether all hosts have the same folder. unseen: for each host, those whose file it does not find."""
    if apart := [f"{host} does not see what {listed(others)} wrote" for host, others in unseen.items() if others]:
        text = (
            f"{folder} is not the same folder on all hosts ({listed(apart, '; ')}), so a checkpoint is lost with the "
            "host that wrote it: give a folder on a shared file system, or the URL of a bucket"
        )
        return [Finding(Level.FAILED, text)]
    shared = f", and all {len(unseen)} hosts see the same" if len(unseen) > 1 else ""
    return [Finding(Level.OK, f"{folder} can be written and listed, files can be replaced and deleted there{shared}")]


def judge_backend(backend: str, outcomes: Mapping[int, Outcome], size: int) -> list[Finding]:
    """Whether the collectives of all ranks gave the right numbers."""
    fix = "Check the device of each rank, and " + (
        "NCCL_SOCKET_IFNAME; NCCL_DEBUG=INFO tells more" if backend == "nccl" else INTERFACE
    )
    seconds = max((outcome.seconds for outcome in outcomes.values()), default=0.0)
    good = f"{backend} connects {size} ranks; sums and a broadcast from each rank are right ({seconds:.2f} s)"
    return _troubles(outcomes, size, fix) or [Finding(Level.OK, good)]


def judge_recovery(outcomes: Mapping[int, Outcome], size: int) -> list[Finding]:
    """Whether all ranks have the same weights after the last one was killed and has come back."""
    victim = size - 1
    if troubles := _troubles(outcomes, size, f"A job on this backend would not survive the death of rank {victim}"):
        return troubles
    groups = _grouped((rank, outcome.digest) for rank, outcome in outcomes.items())
    if len(groups) > 1:
        told = " / ".join(ranks_text(ranks) for ranks in groups.values())
        text = f"after the kill of rank {victim} the weights differ ({told}): do not train on this backend"
        return [Finding(Level.FAILED, text)]
    pause = max(outcome.seconds for rank, outcome in outcomes.items() if rank != victim)
    text = (
        f"rank {victim} was killed and came back; the others paused for {pause:.2f} s at most, and all have the "
        "weights of a run without a fault"
    )
    return [Finding(Level.OK, text)]


def _troubles(outcomes: Mapping[int, Outcome], size: int, fix: str) -> list[Finding]:
    errors = _grouped((rank, outcome.error) for rank, outcome in sorted(outcomes.items()) if outcome.error)
    if errors:
        told = listed((f"{ranks_text(ranks)}: {error.rstrip('.')}" for error, ranks in errors.items()), "; ")
        return [Finding(Level.FAILED, f"{told}. {fix}")]
    unknown = [rank for rank in range(size) if not outcomes.get(rank, Outcome()).done]
    return [Finding(Level.FAILED, f"there is no result of {ranks_text(unknown)}")] if unknown else []


def _grouped[K](pairs: Iterable[tuple[K, str]]) -> dict[str, list[K]]:
    groups: dict[str, list[K]] = {}
    for each, value in pairs:
        groups.setdefault(value, []).append(each)
    return groups


def ranks_text(ranks: Iterable[int]) -> str:
    """Such as "rank 3" or "ranks 0-7, 9"."""
    ordered = sorted(ranks)
    runs = [[rank for _, rank in run] for _, run in groupby(enumerate(ordered), key=lambda each: each[1] - each[0])]
    told = listed(f"{run[0]}-{run[-1]}" if len(run) > 1 else run[0] for run in runs)
    return f"rank{'s' * (len(ordered) > 1)} {told}"


def listed(things: Iterable[object], between: str = ", ") -> str:
    """The first few, and how many more there are."""
    names = list(map(str, things))
    return between.join(names[:_NAMED]) + (f" and {len(names) - _NAMED} more" if len(names) > _NAMED else "")
