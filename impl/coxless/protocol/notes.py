"""Status notes that ranks write to the store, for people and `coxless.training`. No protocol step reads them."""

import json
from typing import Any, NamedTuple

from coxless.protocol.values import LONGEST_PUBLISHED, parse_member

FINISHED = "training_finished"
"""The name under which `coxless.training` publishes the position at which a crew ended its training."""
LOOP_ENDED = "training_loop_ended"
"""The name for the final position together with the ranks that reached it."""
ENDED = "training_ended"
"""The name under which those ranks publish that their scripts have ended, too."""
ENDED_IN = "training_ended_in"
"""The iteration in which `ENDED` was published."""
FOUNDERS = "training_founders"
"""How many members the crew began with."""
OUTCOME = "training_outcome"
"""Where the job has ended, and its `FOUNDERS`."""
EARLIER_OUTCOME = "training_earlier_outcome"
"""In a run without a name: the `OUTCOME` of the last one that has trained on this store."""
RESUMED = "training_resumed"
"""The last iteration in which a rank found no state holder and no ending. It voids an earlier `ENDED`."""
REACHED = "training_position"
"""The name under which a training crew publishes its position now and then."""
SLOW = "training_slow"
"""The last rank whose loop body took longer than the timeout of a collective."""
TRANSFER = "training_transfer"
"""While a transfer of the state lasts: its iteration, and a number that grows."""
OPTIMIZER_SIZES = "training_optimizer_sizes"
"""The large tensors of the optimizer's state, as `BYTESxCOUNT` with spaces between them."""
OUTPUT = "training_output"
"""The iteration of a Trainer's last commit with logs or files, and how many of these the first rank has written."""
RAISED = "training_error"
"""The last error in a loop body, by `encode_text`."""
REFUSED = "training_refused"
"""The iteration in which a rank ended the job by LoopRuleError, a space, and the message by `encode_text`."""
REFUSAL_OVER = "training_refusal_over"
"""The iteration of the last `REFUSED` after which the job was launched again."""
BROKE = "training_break"
"""The last `break`: iteration, rank, call, position, reach and line, with spaces between them. Empty if withdrawn."""
FIRST_BROKE = "training_break_of_first"
"""As `BROKE`, by the rank that had `step.first` in a loop body that asked for it."""


class Members(NamedTuple):
    """What a launcher knows of the members that one of its ranks has been. A name may have the prefix of its run."""

    alive: tuple[str, ...] = ()
    ended: tuple[str, ...] = ()
    joins: bool = False
    """Whether it has tried to join a crew in a store that can move."""


class ProcessNote(NamedTuple):
    """A status report that a process writes to the store: its host, its settings, and what its training loop is doing.

    Later versions may add fields. A reader ignores unknown fields, and uses the defaults for missing ones.
    """

    member: str = ""
    """The rank and its incarnation, as `str(member)`."""
    host: str = ""
    pid: int = 0
    world_size: int = 0
    """How many ranks the first iteration waits for; 0: not known."""
    min_ranks: int = 1
    heartbeat_interval: float = 5.0
    """In seconds, like the other durations."""
    heartbeat_timeout: float = 30.0
    join_timeout: float = 300.0
    first: int = 0
    """The iteration from which on this process takes part without a gap; 0: it waits for its first one."""
    failed: int = 0
    """How many updates have failed since iteration `first`."""
    waits: bool = False
    """Whether its training loop is in a call of the crew, and so waits for the others."""
    quiet: int = 0
    """For how long (s) its training loop has made no new call of the crew."""
    step: float = 0.0
    """How long (s) an iteration takes this rank, as a mean over the last seconds; 0: not known."""
    waited: float = 0.0
    """How much of `step` (s) the rank spends waiting for the others."""
    place: str = ""
    """The source line of the training loop, unless it waits for the others: "train.py:42 in load"."""
    timeout: float = 600.0
    """How long (s) one advance may take."""
    loop_timeout: float = 0.0
    """After how long (s) the other ranks treat its training loop as hung; 0: never."""
    stalled: bool = False
    """Its heartbeats have ended because of the `stall_timeout`."""
    scope: str = ""
    """With `pid` and `started`, it lets a later process on that host tell whether this one still runs."""
    started: str = ""
    parent: int = 0
    """The pid of its launcher."""


HUNG, CUT_OFF, FAILING = "hung", "cut_off", "failing"
"""The causes of an eviction: its loop hangs; it cannot reach other ranks; attempts fail because of it."""


class Eviction(NamedTuple):
    """A record in the store that says why the crew has dropped a process that is still alive.

    If the process hangs, a rank that holds the training state writes the record. If it cannot reach its peers or makes
    steps fail, the process writes the record itself, and stays out for a while. The record no longer applies once the
    process has taken part in a later iteration. Later versions may add fields, which older readers ignore.
    """

    member: str = ""
    """The rank and its incarnation, as `str(member)`."""
    iteration: int = 0
    """The iteration at whose barrier the others do not wait for the member."""
    cause: str = ""
    reason: str = ""
    """An explanation for people. It comes from another host: show it with `printable`."""
    position: int = -1
    """The training position, if the member has written this note itself."""


class HealthReport(NamedTuple):
    """A rank's report in the store on why training steps keep failing: unreachable peers, and its own errors."""

    member: str = ""
    host: str = ""
    address: str = ""
    """The IP address at which it answers probes; "": it does not."""
    port: int = 0
    iteration: int = 0
    """The iteration that the following fields are about."""
    unreachable: str = ""
    """The ranks that fail its probe, with commas between them."""
    cut_for: float = 0.0
    """For how long (s) its probes have failed."""
    own_errors: int = 0
    """How many attempts in a row have failed by an error that arose on this rank."""
    reason: str = ""
    """The last of these errors, or why a probe failed. For people: show it with `printable`."""
    stake: int = 0
    """How much is lost without this rank: the training position of its state, plus 1 if the end of the job needs it."""


def health_of(rank: int) -> str:
    """Return the name under which a rank publishes, in the store, its report on unreachable peers and failed steps."""
    return f"health_of_rank_{rank}"


def encode_note(note: ProcessNote | Eviction | HealthReport) -> str:
    """Serialize a status, eviction or health report as ASCII JSON, for the store."""
    return json.dumps(note._asdict(), separators=(",", ":"))


def parse_note(text: str) -> ProcessNote | None:
    """Parse the JSON status report that a process has written to the store, or return None if it is invalid.

    It does not raise, so that one bad report does not hide those of the other processes.
    """
    return parse_as(ProcessNote, text)


def parse_as[Note: (ProcessNote, Eviction, HealthReport)](kind: type[Note], text: str | None) -> Note | None:
    """Parse JSON from the store into the named tuple `kind`. Returns None if `text` is None or invalid."""
    try:
        found = json.loads(text) if text is not None and len(text) <= LONGEST_PUBLISHED else None
    except ValueError, RecursionError:
        return None
    if not isinstance(found, dict):
        return None
    known: dict[str, Any] = {}
    for name, default in kind._field_defaults.items():
        value = found.get(name, default)
        if type(value) is not type(default) and not (isinstance(default, float) and type(value) is int):
            return None
        known[name] = value
    try:
        parse_member(known["member"])
    except ValueError:
        return None
    return kind(**known)
