"""A training script with its faults as data, and the Hypothesis strategy that draws one."""

from collections.abc import Iterable
from typing import Any, NamedTuple

from hypothesis import strategies as st

from coxless_traces.simulation.faults import kinds_in
from coxless_traces.simulation.generated import vocabulary as words
from coxless_traces.simulation.world import Setup

NEVER = 10_000.0
"""The seconds after which a rank is restarted that does not come back."""
ERROR = "error"
"""The fault that raises an exception in the script."""
_KINDS = (
    *("kill", "kill", "kill", "die", "die", ERROR, ERROR, "terminate", "interrupt", "lose machine", "kill supervisor"),
    *("freeze", "hang", "cut pair", "refuse peers", "cut", "lose store", "forget connections"),
)
_OF_CHECKPOINTS = ("kill all", "kill all", "kill all", "preempt", "preempt", "slow disk", "full disk", "hang disk")
_OF_REPLICAS = ("hang", "cut host")
"""Faults for which a host is evicted only if it holds a sharded model."""
_USUAL = (False, False, True)
_CHANCES = {"checkpoints": (False, True), "buckets": (False, True), "nccl": (False, False, False, False, True)}
"""Of the features: each script has a feature if one of these, drawn at random, is true."""
_LONGEST = {"tcp": 90.0, "etcd": 25.0}
"""The seconds of a long fault. In etcd a run without ranks expires, and the observer follows only one run."""
_ENDINGS = ("kill", "die", ERROR, "terminate", "interrupt", "lose machine")


class Statement(NamedTuple):
    """A name of the vocabulary, and the condition under which it runs."""

    name: str
    condition: str = ""


class Injection(NamedTuple):
    """A call of `job.fault`, and its place in a loop. Each number wraps around where it is too large."""

    kind: str
    rank: int
    step: int
    line: int
    at: str
    after: int
    lasts: float


class Loop(NamedTuple):
    """A training loop, and the code up to the next one."""

    steps: int
    passes: str = "plain"
    before: tuple[Statement, ...] = ()
    averages: bool = False
    """It calls `step.average()`, as it also does for any statement `after` that."""
    after: tuple[Statement, ...] = ()
    with_step: bool = False
    stop: str = ""
    """What its `break` rests on: "position", "report" or "sum". "": it has none."""
    then: tuple[str, ...] = ()
    faults: tuple[Injection, ...] = ()


class Cluster(NamedTuple):
    """Where a script runs."""

    ranks: int = 2
    hosts: int = 0
    """So many hosts are a crew of hosts. 0: the ranks are the crew."""
    store: str = "tcp"
    launcher: bool = True
    """The ranks know of their launcher: it promises to restart them, and keeps their last state."""
    large: bool = False
    """The library takes the tiny state for a large one."""
    seed: int = 0
    """Decides the order of the threads and messages."""
    sharded: bool = False
    """Each host is a replica, over whose ranks FSDP2 shards the model."""

    @property
    def shards(self) -> int:
        """How many ranks share one copy of the model."""
        return self.ranks // self.hosts if self.sharded else 1

    @property
    def kinds(self) -> tuple[str, ...]:
        """The kinds of faults that a script can have here."""
        return (ERROR, *kinds_in(self.setup), *_OF_REPLICAS * self.sharded)

    @property
    def setup(self) -> Setup:
        return Setup(self.ranks, self.store, "job", self.hosts)


class Program(NamedTuple):
    """All that decides a run."""

    cluster: Cluster
    loops: tuple[Loop, ...]
    features: frozenset[str] = frozenset()
    optimizer: str = "sgd"
    scheduler: str = "none"
    loader: str = "batch_at"
    batch_size: int = 5
    mistake: str = ""


def _allowed(names: Iterable[str], cluster: Cluster) -> list[str]:
    return [name for name in names if not (cluster.sharded and name in words.NOT_SHARDED)]


def _statements(names: Iterable[str]) -> st.SearchStrategy[tuple[Statement, ...]]:
    one = st.builds(Statement, st.sampled_from(list(names)), st.sampled_from(words.CONDITIONS))
    return st.lists(one, max_size=3, unique_by=lambda each: each.name).map(tuple)


@st.composite
def _injections(draw: Any, kinds: list[str], cluster: Cluster) -> tuple[Injection, ...]:
    ranks, longest = cluster.ranks, _LONGEST[cluster.store]
    kind, rank = draw(st.sampled_from(kinds)), draw(st.sampled_from(range(ranks)))
    step, line = draw(st.sampled_from(range(6))), draw(st.sampled_from(range(24)))
    at = draw(st.sampled_from(("line", "line", "collective", "collective", "transfer", "store", "save")))
    after = draw(st.sampled_from(range(6)))
    lasts = draw(st.sampled_from((0.1, 0.1, 0.7, 2.0, NEVER) if kind in _ENDINGS else (0.1, 2.0, 8.0, 8.0, longest)))
    fault = Injection(kind, rank, step, line, "line" if kind == ERROR else at, after, lasts)
    if fault.at != "transfer" or not draw(st.sampled_from((False, True, True, True))):
        return (fault,)
    return fault, Injection("kill", draw(st.sampled_from(range(ranks))), step, line, "line", 0, 0.1)  # to cause one


@st.composite
def _loops(draw: Any, cluster: Cluster, features: frozenset[str]) -> Loop:
    kinds = [*_KINDS, *_OF_CHECKPOINTS * ("checkpoints" in features), *_OF_REPLICAS * cluster.sharded]
    kinds = [kind for kind in kinds if kind in cluster.kinds]
    # With different seeds, the ranks would add different noise.
    after = [name for name in _allowed(words.AFTER, cluster) if name != "add noise" or "own seeds" not in features]
    loop = Loop(
        steps=draw(st.sampled_from(range(1, 7))),
        passes=draw(st.sampled_from(["plain", "plain", *_allowed(words.PASSES, cluster)])),
        before=draw(_statements(_allowed(words.BEFORE, cluster))),
        averages=draw(st.booleans()),
        with_step=draw(st.booleans()),
        stop=draw(st.sampled_from(("", "", "", "position", "report", "sum"))),
        then=tuple(draw(st.lists(st.sampled_from(_allowed(words.BETWEEN, cluster)), max_size=2))),
        faults=sum(draw(st.lists(_injections(kinds, cluster), max_size=4)), ()),
    )
    loop = loop._replace(after=draw(_statements(after)) if loop.averages else ())
    waits = loop.stop == "sum" or any(each.name in words.WAITING for each in loop.after)
    # A crew of hosts waits for nobody, so its sums need `with step:`.
    if loop.passes == "gather" or (cluster.hosts and waits):
        loop = loop._replace(with_step=True)
    return loop._replace(then=tuple(name for name in loop.then if name != "mean" or not cluster.hosts))


@st.composite
def programs(draw: Any, store: str, *, sharded: bool = False) -> Program:
    """Draw a script for this kind of store. It shrinks to one step of a linear model on two ranks."""
    ranks, hosts = (4, 2) if sharded else draw(st.sampled_from(((2, 0), (3, 0), (3, 0), (3, 0), (4, 0), (4, 2))))
    launcher = bool(hosts) or draw(st.sampled_from((True, True, False)))
    cluster = Cluster(ranks, hosts, store, launcher, draw(st.booleans()), draw(st.sampled_from(range(100))), sharded)
    optional = _allowed(words.OPTIONAL, cluster)
    features = frozenset(name for name in optional if draw(st.sampled_from(_CHANCES.get(name, _USUAL))))
    if mistake := draw(st.sampled_from([""] * 12 * len(words.MISTAKES) + _allowed(words.MISTAKES, cluster))):
        loops = [Loop(3, with_step=words.MISTAKES[mistake].with_step)]
    else:
        loops = draw(st.lists(_loops(cluster, features), min_size=1, max_size=2))
    return Program(
        cluster,
        tuple(loops),
        features,
        optimizer=draw(st.sampled_from(_allowed(words.OPTIMIZERS, cluster))),
        scheduler=draw(st.sampled_from(list(words.SCHEDULERS))),
        loader=draw(st.sampled_from(list(words.LOADERS))),
        batch_size=draw(st.sampled_from((5, 7, 2))),
        mistake=mistake,
    )
