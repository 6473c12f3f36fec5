"""Explains one recorded line: every way in which the model can do what the line tells.

`explain` is where to start; the kinds of lines follow it in this order: lines that touch no store (a vote, a
decision, the end), store operations, reads of a heartbeat, deletions. Before or after some lines the model
has to do something that nobody can have recorded, a crash for example: silent_actions.py has those.

Each function takes a node in which the line is read already, and yields the nodes after the model has done
it. It yields none if the model cannot do it.
"""

from collections.abc import Iterator
from typing import Any

from coxless_model.checker.system import Action
from coxless_model.spec.environment import pulse, with_pulse
from coxless_model.spec.process import Process
from coxless_model.spec.store import REGISTER
from coxless_model.spec.values import Member, Signature
from coxless_traces.recordings.ranks import EVENTS, Item
from coxless_traces.validate.moves import MOVE
from coxless_traces.validate.search_node import Node, Run, Slot, model_steps
from coxless_traces.validate.silent_actions import (
    begin_process,
    lose_store,
    losses_seen,
    move_store,
    notice_broken_connection,
    notice_death,
    run_out_of_patience,
    take_earlier_incarnations,
)

CLEAN_UP = ("delete", "forgot")
"""The kinds of lines that a clean-up writes."""
SUPERSEDED = "SupersededError"
LOST = ("lost", "not applied", "not delivered")
"""What the model notes of an operation that was lost, or whose reply was."""


def explain(run: Run, node: Node, thread: int, item: Item) -> Iterator[Node]:
    """Read the next line of a thread, and yield each node to which the model gets by doing what the line tells."""
    node = node.after_line(run, thread)
    recording = thread // 2
    if item.kind == MOVE:
        yield move_store(node, beyond=item.result)
    elif thread == run.environment:
        yield from lose_store(run, node)
        if not node.state.shared.store.entries:
            yield node  # there was nothing to lose
    elif item.kind in EVENTS:
        yield from _event(run, node, recording, item)
    elif item.kind in CLEAN_UP:
        yield from _deletion(run, node, recording, item)
    else:
        yield from _operation(run, node, recording, item)


def _event(run: Run, node: Node, recording: int, item: Item) -> Iterator[Node]:
    """A line that touches no store: a vote, a decision, that the process left, or how it ended."""
    slot = node.slot(run, recording)
    if slot is None:
        # The process has ended in the model, or did nothing there. Only the lines that end a recording can follow.
        if item.kind in ("left", "end") and (item.result != SUPERSEDED or recording in node.superseded):
            yield node
        return
    process = node.process(slot)
    if item.kind in ("vote", "decision") and recording in node.ended:
        return
    match item.kind:
        case "vote":
            k, flag = item.result
            if process.at == "arrive" and process.k == k and recording not in node.decided:
                yield _with_vote(node, recording, slot, flag)
        case "decision":
            record, members, me = item.result
            same = process.record is not None and process.record.same(record) and process.me == me
            same = same and members in (None, process.members) and process.at in ("arrive", "done")
            if same and recording in node.decided:
                yield node._replace(decided=node.decided - {recording})
        case "left":
            node = node._replace(ended=node.ended | {recording})
            node = node.with_actions(Action(slot.rank, "leave", None, None, slot.note))
            yield node.with_shared(with_pulse(node.state.shared, process.me, "left"))
        case "end":
            if item.result != SUPERSEDED or process.at == "stopped":
                yield node


def _with_vote(node: Node, recording: int, slot: Slot, flag: str) -> Node:
    """Note the vote, which tells whether the rank holds the model state.

    This goes beyond the model. A rank whose step failed may have lost the model state in it, or have received
    it before it failed. The model does not know which.
    """
    node = node._replace(voted=node.voted | {(recording, flag)})
    if flag == "o":
        return node
    holds = flag == "f"
    node = node.with_process(slot, node.process(slot)._replace(holds=holds))
    return node.with_truth(slot, node.state.ranks[slot.rank].truths[slot.place]._replace(holds=holds))


def _operation(run: Run, node: Node, recording: int, item: Item) -> Iterator[Node]:
    """A store operation of a training thread. First comes what must have happened silently before it."""
    slot = node.slot(run, recording)
    if slot is None:
        if recording not in node.ended:
            for earlier in take_earlier_incarnations(run, node, recording):
                for begun in begin_process(run, earlier, recording):
                    yield from _operation(run, begun, recording, item)
        return
    process = node.process(slot)
    connected = process.conn == node.state.shared.store.instance
    if not connected and _connected_after_loss(run, node, recording):
        for noticed in notice_broken_connection(run, node, recording):
            yield from _operation(run, noticed, recording, item)
        return
    if process.at == "arrive":
        signature = item.op[-1] if item.op is not None else None
        vote = (recording, signature.flag if isinstance(signature, Signature) else "o")
        if recording in node.decided or vote not in node.voted:
            return  # the line of its decision or of its vote is missing, or it did not do as it voted
        node = node._replace(voted=node.voted - {vote})
    if item.name == "read_arrived" and process.k == 0 and item.timed_out not in (None, process.join_timeout):
        node = _with_join_timeout(node, slot, bool(item.timed_out))
    for after in _model_does(run, node, recording, slot, item):
        written = after.state.shared.store is not node.state.shared.store
        changed = written and item.op is not None and item.op[1] == REGISTER
        latest = max(node.latest, item.begin) if changed else node.latest
        yield _noting_decision(run, after._replace(latest=latest), recording, process)


def _connected_after_loss(run: Run, node: Node, recording: int) -> bool:
    """Whether this process may have connected again only after the store was lost.

    That is so if its last operation broke, and had not ended before the loss.

    The model connects again as soon as a reply is lost, and then notices the loss of the store at its next
    operation. In truth that operation was the first one on the new connection. (Seen in a soak: a rank had
    not got the reply to its barrier, which was full, when the store died 25 ms later.)
    """
    thread = 2 * recording
    items = run.threads[thread]
    following = node.cursor(thread) or len(items)
    if following < 2 or items[following - 2].kind != "broken":
        return False
    losses = losses_seen(run, node)
    return not losses or losses[-1].begin <= items[following - 2].end


def _with_join_timeout(node: Node, slot: Slot, passed: bool) -> Node:
    """The driver was asked whether the join timeout has passed, and said so."""
    node = node.with_process(slot, node.process(slot)._replace(join_timeout=passed))
    node = node.with_truth(slot, node.state.ranks[slot.rank].truths[slot.place]._replace(waited=passed))
    return node.with_actions(Action(slot.rank, "join_timeout", None, None, slot.note)) if passed else node


def _noting_decision(run: Run, node: Node, recording: int, before: Process) -> Node:
    """A process that has come to its training step has decided: the line that tells the decision has to follow."""
    slot = node.slot(run, recording)
    if slot is None or before.at == "arrive" or node.process(slot).at != "arrive":
        return node
    return node._replace(decided=node.decided | {recording})


def _model_does(run: Run, node: Node, recording: int, slot: Slot, item: Item) -> Iterator[Node]:
    """The model's steps with the recorded operation and the recorded reply."""
    if item.name == "read_heartbeat" and item.kind == "op":
        yield from _read_heartbeat(run, node, recording, item)
        return
    broken, shared = item.kind == "broken", node.state.shared
    if item.op is not None and item.is_wait_in_vain and shared.store.get(item.op[1]):
        # Beyond the model: on a slow connection the patience runs out although the key is there.
        unaware = node.with_shared(shared._replace(store=shared.store.drop(item.op[1])))
        for after in _model_does(run, unaware, recording, slot, item):
            yield after.with_shared(after.state.shared._replace(store=shared.store))
        return
    for action, after in model_steps(run, node, slot, item.name, item.op, may_break=broken or item.unsure):
        lost = any(word in action.note for word in LOST)
        if broken and item.op is not None and item.op[0] in ("set", "append"):
            yield from notice_broken_connection(run, after, recording)
        elif broken or lost:
            if lost and (broken or item.unsure):
                yield after
        elif item.name == "arrive":
            if action.result is None:
                yield after  # it waits at the barrier; how that ends is the next line
                continue
            # The last one to arrive is let through at once in the model, so the next line is explained as well.
            after = after.after_line(run, 2 * recording)
            yield after if item.result is not None else run_out_of_patience(run, after, slot)
        elif action.result == item.result:
            yield after


def _read_heartbeat(run: Run, node: Node, recording: int, item: Item) -> Iterator[Node]:
    """A member is suspected, or it is not.

    A suspected member whose recording is at its end may have died before; one that goes on was suspected
    wrongly. An observer that has not looked for long may still trust a member that others have given up:
    nobody has to suspect anyone.
    """
    assert item.op is not None
    member: Member = item.op[1][1]
    suspected = item.result
    status = pulse(node.state.shared, member)
    trusted = not suspected and status not in ("alive", "fading")
    for each in (*notice_death(node, member), node) if suspected and member.rank < len(node.alive) else (node,):
        if trusted:
            each = each.with_shared(with_pulse(each.state.shared, member, "fading"))
        slot = each.slot(run, recording)
        assert slot is not None
        for action, after in model_steps(run, each, slot, item.name, item.op):
            if (action.result != "beating") == suspected:
                yield after.with_shared(with_pulse(after.state.shared, member, status)) if trusted else after


def _deletion(run: Run, node: Node, recording: int, item: Item) -> Iterator[Node]:
    """A clean-up deletes a key, or forgets keys that it was to delete, of which only the first may have been deleted.

    They come from the process's queue, in any order. Or the process sweeps what dead processes have left
    behind, which the model does not know.
    """
    doomed = item.result if item.kind == "forgot" else (item.op[1],) if item.op is not None else ()
    slot = node.slot(run, recording)
    queued = False
    if slot is not None:
        process = node.process(slot)
        queued = any(key in process.queue for key in doomed)
        if queued:
            left = tuple(key for key in process.queue if key not in doomed)
            node = node.with_process(slot, process._replace(queue=left))
    if item.kind == "forgot":
        yield node
    if not doomed or not (queued or _is_garbage(node, doomed[0])):
        return
    key = doomed[0]
    shared = node.state.shared
    leaked = tuple(other for other in shared.leaked if other != key)
    node = node.with_shared(shared._replace(store=shared.store.drop(key), leaked=leaked))
    rank = run.recordings[recording].rank
    yield node.with_actions(Action(rank, "clean_up", ("delete_key", key), None, "" if queued else "sweep"))


def _is_garbage(node: Node, key: tuple[Any, ...]) -> bool:
    """Whether nobody who can still decide anything needs the key."""
    register = node.state.shared.store.get(REGISTER)
    if register is None:
        return False
    if key[0] == "members":
        return bool(register.epoch != key[1] and key[1].since <= register.iteration)
    return key[0] in ("count", "full", "arrived") and key[1] <= register.iteration - 2
