"""Where a search stands: how far each thread of the recording has been read, and the state that the model has come to.

`Run` is what was recorded; it never changes. `Node` is one point of the search. A step makes a new node and
leaves the old one as it is, so the search can go back to it. `model_steps` says where the model can go from a
node.
"""

from bisect import bisect_left
from collections.abc import Iterator
from typing import Any, NamedTuple

from coxless_model.checker.system import Action, State
from coxless_model.spec.environment import GRAY, STALE, Budgets, Hardened, Rank, Shared, outcomes, with_pulse
from coxless_model.spec.ghost import GroundTruth, voted
from coxless_model.spec.process import Move, Process, Setting
from coxless_model.spec.step_table import STEPS
from coxless_model.spec.store import REGISTER
from coxless_model.spec.values import Member
from coxless_traces.recordings.ranks import FOREVER, Item, Recording
from coxless_traces.validate.moves import MOVE, untangled
from coxless_traces.validate.readers import Place, Readers

NAMING = ("take_incarnation", "renew_incarnation", "create_register")
"""The steps that draw a nonce or a generation. The model draws small numbers, the library random ones."""
PLENTY = 1 << 40
"""How many iterations and faults the model allows: more than any run has."""
SMALLEST_RECORDED = 1 << 32
"""Every nonce in a recording is at least this (`Words.number`), every nonce that the model draws is less."""


class Run(NamedTuple):
    """What was recorded, and the model that has to explain it."""

    recordings: list[Recording]
    threads: list[tuple[Item, ...]]
    """The lines of each thread. Recording i has two: 2 * i is its training thread, 2 * i + 1 is its clean-up.
    The last thread of the list holds the store losses that a supervisor saw."""
    seen_dead: list[int]
    """For each recording: when the supervisor saw that its process was dead."""
    watched: bool
    """Whether a supervisor would have seen a store loss."""
    system: Hardened
    until: int
    """When the first file was full: after this moment somebody did what nobody recorded."""
    readers: Readers
    timed: bool
    """Whether all times are of one clock. If not, they are estimates."""
    mute: tuple[int, ...]
    """The recordings of the processes that were killed before their first operation had a line."""
    slack: int = 0
    """How far (ns) the times of two processes are taken to be off."""
    split: tuple[str, ...] = ()
    """The violations of G1, which need no search."""

    @property
    def has_moved(self) -> bool:
        return any(item.kind == MOVE for item in self.threads[-1])

    @property
    def environment(self) -> int:
        """The thread of the store losses."""
        return len(self.threads) - 1


def run_of(recordings: list[Recording], seen_dead: list[int], losses: tuple[Item, ...] | None, *, timed: bool) -> Run:
    """Join what the ranks recorded and what their supervisor saw.

    Args:
        recordings: At least one, in the order in which they began.
        seen_dead: For each recording the moment at which a supervisor saw its process dead, or FOREVER.
        losses: The store losses that a supervisor saw; None if no supervisor would have seen one.
        timed: Whether all times are of one clock. If not, the times that supervisors tell are of no use.
    """
    if not timed:
        seen_dead, losses = [FOREVER] * len(recordings), None
    split: tuple[str, ...] = ()
    if (moved := untangled(recordings, seen_dead)) is not None:
        recordings, seen_dead, losses, split = moved
    setting = Setting(max(one.world_size for one in recordings), recordings[0].min_ranks, PLENTY, PLENTY)
    budgets = Budgets(*(PLENTY for _ in Budgets._fields))._replace(lost_replies=0, **dict.fromkeys((*STALE, *GRAY), 0))
    threads = [thread for one in recordings for thread in (one.main, one.clean_up)]
    system = Hardened(setting, budgets, beyond=True)
    until = min(one.until for one in recordings)
    readers, mute = Readers(threads), tuple(number for number, one in enumerate(recordings) if not one.main)
    threads.append(losses or ())
    return Run(recordings, threads, seen_dead, losses is not None, system, until, readers, timed, mute, split=split)


class Slot(NamedTuple):
    """Where the model's state has a process.

    A rank has two processes while an old one and its replacement both run.
    """

    rank: int
    place: int

    @property
    def note(self) -> str:
        """What the model notes of an action of this process."""
        return "second process" if self.place else ""


class Node(NamedTuple):
    """One point of the search. Processes are known by the number of their recording."""

    cursors: tuple[tuple[int, int], ...]
    """Each thread that has begun and is not at its end, with the position of its next line."""
    state: State
    """The model's state."""
    alive: tuple[tuple[int, ...], ...]
    """For each rank: the recordings of the processes that the model's state has, in the model's order."""
    upcoming: int = 0
    """The first recording that has not begun."""
    explained: int = 0
    """How many lines are explained."""
    moved: int = 0
    """The thread that has just begun or had a line read: only its next line can be one that touches no store."""
    latest: int = 0
    """The latest begin of an explained operation that has changed the register."""
    decided: frozenset[int] = frozenset()
    """Processes that have decided in the model; the line that tells the decision is still to be read."""
    voted: frozenset[tuple[int, str]] = frozenset()
    """Processes whose vote was read, with the vote, until they arrive at the barrier."""
    ended: frozenset[int] = frozenset()
    """Processes that have died, left, or were superseded, ..."""
    superseded: frozenset[int] = frozenset()
    """... and those of them that were superseded."""
    finished: frozenset[int] = frozenset()
    """Processes without further lines whose operation in flight has been inferred: they do nothing more."""
    broken: tuple[Any, ...] | None = None
    """The properties that were broken by the time that the store-loss clause ceased to hold; None while it holds."""
    actions: tuple[Action, ...] = ()
    """What the model did since the node before. It does not say where the search is."""

    def position(self) -> tuple[Any, ...]:
        """All that matters, besides the cursors, for how the search can go on."""
        processes = tuple(rank.processes for rank in self.state.ranks)
        marks = (self.decided, self.voted, self.ended, self.superseded, self.finished)
        return (self.upcoming, self.alive, marks, self.state.shared.store, processes)

    def cursor(self, thread: int) -> int | None:
        """The position of a thread's next line; None before it has begun and at its end."""
        index = bisect_left(self.cursors, (thread, 0))
        return self.cursors[index][1] if index < len(self.cursors) and self.cursors[index][0] == thread else None

    def is_ahead(self, place: Place) -> bool:
        """Whether a line of a rank is still to be explained."""
        at = self.cursor(place.thread)
        return place.thread // 2 >= self.upcoming if at is None else at <= place.at

    def after_line(self, run: Run, thread: int) -> Node:
        """The node with the thread's next line read."""
        index = bisect_left(self.cursors, (thread, 0))
        at = self.cursors[index][1] + 1
        moved = ((thread, at),) if at < len(run.threads[thread]) else ()
        cursors = self.cursors[:index] + moved + self.cursors[index + 1 :]
        return self._replace(cursors=cursors, explained=self.explained + 1, moved=thread)

    def slot(self, run: Run, recording: int) -> Slot | None:
        """Where the model has the process of this recording; None before it has begun and after it has ended."""
        rank = run.recordings[recording].rank
        alive = self.alive[rank]
        return Slot(rank, alive.index(recording)) if recording in alive else None

    def process(self, slot: Slot) -> Process:
        process: Process = self.state.ranks[slot.rank].processes[slot.place]
        return process

    def with_shared(self, shared: Shared) -> Node:
        return self._replace(state=State(shared, self.state.ranks))

    def with_rank(self, rank: int, local: Rank) -> Node:
        ranks = self.state.ranks
        return self._replace(state=State(self.state.shared, (*ranks[:rank], local, *ranks[rank + 1 :])))

    def with_process(self, slot: Slot, process: Process) -> Node:
        rank, place = slot
        local: Rank = self.state.ranks[rank]
        processes = (*local.processes[:place], process, *local.processes[place + 1 :])
        return self.with_rank(rank, local._replace(processes=processes))

    def with_truth(self, slot: Slot, truth: GroundTruth) -> Node:
        rank, place = slot
        local: Rank = self.state.ranks[rank]
        return self.with_rank(rank, local._replace(truths=(*local.truths[:place], truth, *local.truths[place + 1 :])))

    def with_alive(self, rank: int, recordings: tuple[int, ...]) -> Node:
        return self._replace(alive=(*self.alive[:rank], recordings, *self.alive[rank + 1 :]))

    def with_actions(self, *actions: Action) -> Node:
        return self._replace(actions=(*self.actions, *actions))


def model_steps(
    run: Run, node: Node, slot: Slot, name: str = "", op: tuple[Any, ...] | None = None, may_break: bool = False
) -> Iterator[tuple[Action, Node]]:
    """The steps that the model lets a process take next, and where each leads.

    Args:
        run: What was recorded.
        node: Where the search stands.
        slot: The process.
        name: The name that the step must have; empty if any will do.
        op: The store operation that the step must issue; None if any will do.
        may_break: Whether the connection may break in this step, so that the operation or its reply is lost.
    """
    rank, place = slot
    local: Rank = node.state.ranks[rank]
    before = local.processes[place]
    if before.at not in STEPS or before.at == "done":
        return
    setting = run.system.setting
    shared = _with_lost_replies(node.state.shared, 1) if may_break else node.state.shared
    ranks = node.state.ranks
    naming = before.at in NAMING
    for move in STEPS[before.at](setting, rank, before):
        if (name and move.name != name) or not (op is None or _issues(move, op)):
            continue
        if naming and move.note == "a lower nonce":
            continue  # it differs from "a higher nonce" only in the nonce, which is replaced by the recorded one
        truth = voted(local.truths[place], before, move)
        for action, shared_after, process in outcomes(setting, rank, shared, before, move, truth):
            if place:
                action = action._replace(note=", ".join(filter(None, (action.note, slot.note))))
            if may_break:
                shared_after = _with_lost_replies(shared_after, 0)
            followed, truth_after = run.system.followed(shared_after, local, place, process, action, truth)
            after = node._replace(state=State(followed, (*ranks[:rank], truth_after, *ranks[rank + 1 :])))
            recording = node.alive[rank][place]
            if naming:
                after, action = _with_recorded_names(run, node, after, recording, move, action, op)
            if len(truth_after.processes) < len(local.processes):  # it was superseded by the other process of its rank
                after = after.with_alive(rank, tuple(other for other in node.alive[rank] if other != recording))
                after = after._replace(ended=node.ended | {recording}, superseded=node.superseded | {recording})
            yield action, after.with_actions(action)
        if op is not None and move.name == "read_heartbeat":
            return  # there is a move for each missing member


def _with_lost_replies(shared: Shared, budget: int) -> Shared:
    return shared._replace(budgets=shared.budgets._replace(lost_replies=budget))


def _issues(move: Move, op: tuple[Any, ...]) -> bool:
    """Whether the model's step issues this operation.

    The generation of a new register is drawn, so it may be another one.
    """
    if move.name != "create_register":
        return bool(move.op == op)
    return bool(op[:3] == move.op[:3] and op[3]._replace(generation=move.op[3].generation) == move.op[3])


def _with_recorded_names(
    run: Run, before: Node, after: Node, recording: int, move: Move, action: Action, op: tuple[Any, ...] | None
) -> tuple[Node, Action]:
    """The same step with the nonce, or the generation, that the library drew. `op`: as recorded, if it was."""
    one = run.recordings[recording]
    if move.name != "create_register":
        return _with_nonce(after, one.rank, one.nonce), action._replace(op=op or action.op)
    drawn = move.op[3].generation
    generation = one.nonce if op is None else op[3].generation
    if op is not None:
        action = action._replace(op=op, result=op[3] if action.result == move.op[3] else action.result)
    shared, ranks = after.state
    register = shared.store.get(REGISTER)
    if register is not None and register.generation == drawn and before.state.shared.store.get(REGISTER) is None:
        register = register._replace(generation=generation)
        after = after.with_shared(shared._replace(store=shared.store.put(REGISTER, register)))
    for place, process in enumerate(ranks[one.rank].processes):
        if process.record is not None and process.record.generation == drawn:
            record = process.record._replace(generation=generation)
            after = after.with_process(Slot(one.rank, place), process._replace(record=record))
    return after, action


def _with_nonce(node: Node, rank: int, nonce: int) -> Node:
    """The node in which the member that the model has just named has the recorded nonce."""
    for place, process in enumerate(node.state.ranks[rank].processes):
        drawn = process.me
        if drawn is None or drawn.nonce >= SMALLEST_RECORDED:
            continue
        named = Member(rank, drawn.number, nonce)
        shared = node.state.shared
        status = dict(shared.pulse).get(drawn)
        if status is not None:
            node = node.with_shared(with_pulse(with_pulse(shared, drawn, "silent"), named, status))
        return node.with_process(Slot(rank, place), process._replace(me=named))
    return node
