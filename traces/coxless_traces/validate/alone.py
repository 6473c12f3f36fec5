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
    node: Node


def impossible_line(run: Run, progress: Progress) -> Impossible | None:
    """The line that its process cannot have written, whatever the store replied; of several the earliest."""
    found = []
    for recording in range(len(run.recordings)):
        progress("following each process", recording, len(run.recordings))
        if (impossible := _followed(run, recording)) is not None:
            found.append(impossible)
    return min(found, key=lambda one: one.node.latest, default=None)


def _followed(run: Run, recording: int) -> Impossible | None:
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
            return Impossible(item, node)
        node = after._replace(latest=max(node.latest, item.begin))
        if (slot := node.slot(run, recording)) is not None and node.process(slot).queue:
            node = node.with_process(slot, node.process(slot)._replace(queue=()))  # its clean-up is not followed
    return None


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
