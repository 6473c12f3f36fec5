"""Silent actions: what happened without a line, because nobody can have recorded it.

- the store loses its data, and no supervisor watches it (`lose_store`);
- a process dies, and a new one of its rank begins (`begin_process`);
- the others notice that a process is dead (`notice_death`);
- the last operation of a killed process takes effect (`perform_in_flight`);
- a process takes an incarnation, and is killed before its first line (`take_earlier_incarnations`);
- a process notices that its connection is broken (`notice_broken_connection`);
- a process runs out of patience before its reply arrives (`run_out_of_patience`).

Each function yields the nodes after the action, or none where it cannot have happened.
"""

from collections.abc import Iterator

from coxless_model.checker.system import ENVIRONMENT, Action, State
from coxless_model.spec.environment import with_another, with_process, with_pulse
from coxless_model.spec.ghost import Ghost, GroundTruth
from coxless_model.spec.hardened import slow
from coxless_model.spec.process import RUN_OVER, start
from coxless_model.spec.store import lost
from coxless_model.spec.values import Member
from coxless_traces.recordings.ranks import Item
from coxless_traces.validate.search_node import Node, Run, Slot, model_steps


def lose_store(run: Run, node: Node) -> Iterator[Node]:
    """The store loses its data. Nobody can tell if it was empty, or if nobody was connected to it."""
    shared = node.state.shared
    instance = shared.store.instance
    if not shared.store.entries or not any(p.conn == instance for rank in node.state.ranks for p in rank.processes):
        return
    for action, after in run.system.shared_steps(shared._replace(pulse=())):
        if action.name == "lose_store":
            yield node.with_shared(after._replace(pulse=shared.pulse)).with_actions(action)


def move_store(node: Node, *, beyond: bool) -> Node:
    """The ranks go on in a new store, which has a history of its own. `beyond`: the move clause does not hold.

    A restarted rank may take part in the old store's last iteration again, since that may be overruled.
    """
    shared, ranks = node.state
    ghost = Ghost(wrong=shared.ghost.wrong, void=shared.ghost.void or beyond)
    ranks = tuple(each._replace(highest=min(each.highest, max(shared.ghost.decided - 1, 0))) for each in ranks)
    node = node._replace(state=State(shared._replace(store=lost(shared.store), ghost=ghost, leaked=()), ranks))
    return node.with_actions(Action(ENVIRONMENT, "lose_store", None, None))


def losses_seen(run: Run, node: Node) -> tuple[Item, ...]:
    """The store losses that a supervisor saw, as far as the search has come."""
    losses = run.threads[run.environment]
    return losses[: node.cursor(run.environment)]


def begin_process(run: Run, node: Node, recording: int) -> Iterator[Node]:
    """A new process of the rank begins: after the death of the one before, or beside it."""
    rank = run.recordings[recording].rank
    local = node.state.ranks[rank]
    if not node.alive[rank] and local.processes and local.processes[0].at == "take_incarnation":
        # The model begins with a process for each rank. Unless the store was lost since then, that is the one.
        if local.processes[0].conn == node.state.shared.store.instance:
            yield node.with_alive(rank, (recording,))
            return
        node = node.with_rank(rank, with_process(local, 0, None, GroundTruth()))
        node = node.with_actions(Action(rank, "crash", None, None))
    for place in range(len(node.alive[rank]) - 1, -1, -1):
        slot = Slot(rank, place)
        if _is_over(node, node.alive[rank][place]) or node.process(slot).at in RUN_OVER:
            node = _crash(node, slot)
    if len(node.alive[rank]) > 1:
        return
    name = "second_process" if node.alive[rank] else "restart"
    node = node.with_rank(rank, with_another(node.state.ranks[rank], start(node.state.shared.store.instance)))
    yield node.with_alive(rank, (*node.alive[rank], recording)).with_actions(Action(rank, name, None, None))


def _is_over(node: Node, recording: int) -> bool:
    """Whether the process has left, or has no further line."""
    return recording in node.ended or _has_no_line_left(node, recording)


def _has_no_line_left(node: Node, recording: int) -> bool:
    """Whether its training thread has no further line, and it has not left: it may have been killed."""
    begun = recording < node.upcoming and recording not in node.ended
    return begun and node.cursor(2 * recording) is None


def _crash(node: Node, slot: Slot) -> Node:
    """The node without this process. It is a crash, unless the process had come to its end."""
    process, recording = node.process(slot), node.alive[slot.rank][slot.place]
    shared = node.state.shared
    if (process.me, "alive") in shared.pulse:
        node = node.with_shared(with_pulse(shared, process.me, "fading"))
    if process.at not in RUN_OVER and recording not in node.ended:
        node = node.with_actions(Action(slot.rank, "crash", None, None, slot.note))
    node = node.with_rank(slot.rank, with_process(node.state.ranks[slot.rank], slot.place, None, GroundTruth()))
    node = node.with_alive(slot.rank, tuple(other for other in node.alive[slot.rank] if other != recording))
    return node._replace(ended=node.ended | {recording})


def notice_death(node: Node, member: Member) -> Iterator[Node]:
    """The member's process is dead, and its heartbeat has been silent for the timeout. None if the process goes on."""
    for place, recording in enumerate(node.alive[member.rank]):
        slot = Slot(member.rank, place)
        if node.process(slot).me == member and _has_no_line_left(node, recording):
            node = _crash(node, slot)
            break
    if (member, "fading") in node.state.shared.pulse:
        node = node.with_shared(with_pulse(node.state.shared, member, "silent"))
        yield node.with_actions(Action(member.rank, "go_stale", None, member))


def perform_in_flight(run: Run, node: Node, *, owed: bool) -> Iterator[Node]:
    """The last operation of a killed process takes effect. `owed`: of those that owe a write, or of the others.

    It has no line, as a line is written when the reply is there; and the fast path has one line at its end.
    It comes before any change of the register that began after the process was seen dead.
    """
    for recording in () if owed else _killed_before_first_line(run, node):
        if node.latest <= run.seen_dead[recording]:
            for begun in begin_process(run, node, recording):
                yield from _unrecorded_operation(run, begun, recording)
    for own in node.alive:
        for recording in own:
            owes = owes_a_write(run, node, recording)
            if owes if owed else not owes and recording not in node.ended and _may_act(run, node, recording):
                yield from _unrecorded_operation(run, node, recording)


def _may_act(run: Run, node: Node, recording: int) -> bool:
    seen_dead = node.latest > run.seen_dead[recording]
    return not seen_dead and recording not in node.finished and node.cursor(2 * recording) is None


def owes_a_write(run: Run, node: Node, recording: int) -> bool:
    """Whether the process ended in an iteration in which some reply shows a write that has no line.

    It was killed, or a signal interrupted its operation and it left.
    """
    slot = node.slot(run, recording)
    if slot is None or not _may_act(run, node, recording):
        return False
    record = node.process(slot).record
    return (0 if record is None else record.iteration) in run.readers.orphaned


def _killed_before_first_line(run: Run, node: Node) -> list[int]:
    """The recordings that do not tell what their process did."""
    return [
        recording
        for recording in run.mute
        if recording < node.upcoming
        and recording not in node.ended
        and recording not in node.alive[run.recordings[recording].rank]
    ]


def _unrecorded_operation(run: Run, node: Node, recording: int) -> Iterator[Node]:
    """The next operation of a process, if it changes the store or ends a wait at a barrier."""
    slot = node.slot(run, recording)
    assert slot is not None
    arriving = node.process(slot).at == "arrive"
    if arriving and recording in node.decided:
        return  # the line of its decision was not written, so it was killed before it trained
    votes = [flag for other, flag in node.voted if other == recording] or ["o"]
    for action, after in model_steps(run, node, slot):
        if action.note and "failed" not in action.note:
            continue
        if arriving and (action.op is None or (action.op[2].flag if action.name == "sign" else "o") not in votes):
            continue
        at_barrier = action.name in ("arrive", "await_barrier")
        if after.state.shared.store == node.state.shared.store and not (at_barrier and action.result == "there"):
            continue
        after = after._replace(voted=frozenset(vote for vote in node.voted if vote[0] != recording))
        still = after.slot(run, recording)
        # The operations of the fast path have one line, at its end: after this one there may be another one in flight.
        goes_on = still is not None and (
            at_barrier or (action.name == "propose_same_epoch" and after.process(still).at == "wake")
        )
        yield after if goes_on else after._replace(finished=after.finished | {recording})


def take_earlier_incarnations(run: Run, node: Node, newer: int) -> Iterator[Node]:
    """Processes of the rank were killed before their first line, and had taken an incarnation.

    Yields the node as it is, then the node after one of them took a number, then after two, and so on.

    They took it before they were seen dead. But no other rank reads the number, and none of this rank until
    its next process (`newer`) takes one. So nothing tells the moment, and the number is inferred where it
    shows. A search for the moment itself would try all orders of what the others did until then.
    """
    yield node
    if not run.watched and node.state.shared.store.instance:
        return  # a number that was taken before the store was lost is lost with it, and nobody saw when that was
    rank = run.recordings[newer].rank
    last_loss = max((loss.end for loss in losses_seen(run, node)), default=0)
    for recording in _killed_before_first_line(run, node):
        one = run.recordings[recording]
        if one.rank != rank or recording == newer or one.begin < last_loss:
            continue
        if not all(_is_over(node, other) for other in node.alive[rank]):
            continue  # a process that is still there might have read the number
        taken = (
            after
            for begun in begin_process(run, node, recording)
            for after in _unrecorded_operation(run, begun, recording)
        )
        after = next(taken, None)
        if after is None:
            return
        node = after
        yield node


def notice_broken_connection(run: Run, node: Node, recording: int) -> Iterator[Node]:
    """An operation without a reply broke.

    The model notices that at the next operation with a reply, which the process did not issue.
    """
    slot = node.slot(run, recording)
    if slot is None:
        return
    for action, after in model_steps(run, node, slot, may_break=True):
        if "lost" in action.note or "not applied" in action.note:
            yield after


def run_out_of_patience(run: Run, node: Node, slot: Slot) -> Node:
    """The last process to arrive at a barrier runs out of patience before its reply arrives.

    This goes beyond the model, which lets the last one through at once. The process is counted, and knows no
    more than any other whose patience ran out. (Seen where a proxy delays replies.)
    """
    return node.with_process(slot, slow(run.system.setting, node.process(slot)._replace(full=False)))
