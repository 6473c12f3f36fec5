"""Follows each process by itself, on a store that gives whatever reply was recorded.

What a process does next depends only on the replies that it has had. So a line that fails here is impossible in every
order of the others' lines, and no search is needed to reject it.
"""

from typing import Any, NamedTuple

from coxless_model.spec.ghost import Ghost
from coxless_model.spec.store import EMPTY, MISSING, PROBE, THERE
from coxless_traces.recordings.files import Progress
from coxless_traces.recordings.ranks import Item
from coxless_traces.validate.explain import explain
from coxless_traces.validate.search_node import Node, Run


class Impossible(NamedTuple):
    """A line, and where its process stood before it."""

    item: Item
    node: Node | None
    """None if the process follows the model, and the reply shows what nobody wrote."""


def impossible_line(run: Run, progress: Progress) -> Impossible | None:
    """A line that its process cannot have written, whatever the store replied; else a reply that no store can give."""
    found, ends = [], {}
    for recording, one in enumerate(run.recordings):
        progress("following each process", recording, len(run.recordings))
        item, node = _followed(run, recording)
        if item is not None:
            found.append((node.latest, Impossible(item, node)))
        elif (slot := node.slot(run, recording)) is not None:
            ends[one.rank, one.nonce] = node.process(slot).record
    if found:
        return min(found, key=lambda each: each[0])[1]
    for place, k, signer in run.readers.unwritten_signatures():
        # Only the last operation of a process has no line.
        if (end := ends.get((signer.rank, signer.nonce))) is not None and end.iteration > k:
            return Impossible(run.threads[place.thread][place.at], None)
    return None


def _followed(run: Run, recording: int) -> tuple[Item | None, Node]:
    """The first line that fails, if one does, and how far the process has come."""
    thread = 2 * recording
    cursors = ((thread, 0),) if run.threads[thread] else ()
    node = Node(cursors, run.system.initial(), ((),) * run.system.setting.ranks, upcoming=recording + 1)
    while node.cursors:
        item = run.threads[thread][node.cursors[0][1]]
        held = _held_before(item)
        store = EMPTY if item.op is None or held is None else EMPTY.put(item.op[1], held)
        node = node.with_shared(node.state.shared._replace(store=store, ghost=Ghost(), leaked=()))
        after = next(explain(run, node._replace(actions=()), thread, item), None)
        if after is None:
            return item, node
        node = after._replace(latest=max(node.latest, item.begin))
        if (slot := node.slot(run, recording)) is not None and node.process(slot).queue:
            node = node.with_process(slot, node.process(slot)._replace(queue=()))  # its clean-up is not followed
    return None, node


def _held_before(item: Item) -> Any:
    """What the key must have held for the recorded reply; None if nothing."""
    op, reply = item.op, item.result
    if op is None or item.kind != "op" or op[1][0] == "heartbeat":
        return None
    match op[0]:
        case "read":
            return None if reply == PROBE else reply
        case "wait" | "barrier_reply":
            return None if reply != THERE else op[2] if op[0] == "barrier_reply" else 1
        case "add":
            return None if reply is None else reply - op[2]
        case "compare_set" if reply == op[3]:
            return None if op[2] == MISSING else op[2]
        case "compare_set":
            return None if reply == op[2] else reply
    return None
