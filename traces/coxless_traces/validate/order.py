"""Which line comes next: decided by the replies and by what commutes, so that there is rarely a choice.

A line is *safe* if taking it now loses no order that explains the run (partial-order reduction). A read whose reply
fits the store is safe. A write is safe once no line is left that was shown the key without it. While there is a safe
line, nothing else is tried. Choices remain around faults: whether an operation that broke off took effect, what a
killed process did last, and when the store was lost.
"""

from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from functools import partial
from typing import NamedTuple

from coxless_model.spec.environment import SPARED
from coxless_model.spec.store import PROBE, REGISTER, REPLYLESS, SILENT_WHEN_LOST, Operation, execute
from coxless_traces.recordings.ranks import EVENTS, FOREVER, Item
from coxless_traces.validate.explain import CLEAN_UP, explain
from coxless_traces.validate.readers import Place, deleted_by
from coxless_traces.validate.search_node import Node, Run
from coxless_traces.validate.silent_actions import lose_store, losses_seen, owes_a_write, perform_in_flight

Choice = Callable[[], Iterable[Node]]


class Turn(IntEnum):
    """When a line is tried."""

    SAFE = 0
    OPEN = 1
    """It may have to come later."""
    OWED = 2
    """Not a line: the write of a killed process, which some reply shows."""
    LATE = 3
    """It most likely has to come later."""
    NEVER = 4


class Waiting(NamedTuple):
    """The next line of a thread."""

    thread: int
    at: int
    item: Item


def next_nodes(run: Run, node: Node) -> list[Node] | Iterator[Node]:
    """The nodes that can follow, the most likely first. A list, if a safe line leaves no other line to try."""
    threads, limit = run.threads, run.until + run.slack
    at = node.cursor(node.moved)
    if at is not None and threads[node.moved][at].kind in EVENTS:  # it concerns nothing but its own process
        return list(explain(run, node, node.moved, threads[node.moved][at]))
    items = [threads[thread][at] for thread, at in node.cursors]
    first_end = min([item.end for item in items if item.begin <= limit], default=FOREVER + 1)
    if node.upcoming < len(run.recordings) and run.recordings[node.upcoming].first_moment <= first_end + run.slack:
        return [_with_next_recording(run, node)]
    limit = min(limit, first_end + run.slack)  # no line comes before one that had ended when it began
    possible = [(item.likely, place) for place, item in enumerate(items) if item.begin <= limit]
    possible.sort()
    choices: list[tuple[Turn, int, Choice]] = []
    for likely, place in possible:
        line = Waiting(*node.cursors[place], items[place])
        turn = _turn(run, node, line)
        if turn is Turn.SAFE and (following := _safely(run, node, line)):
            return following
        if Turn.SAFE < turn < Turn.NEVER:
            choices.append((turn, likely, partial(_ways, run, node, line)))
    return _chosen(run, node, choices)


def _chosen(run: Run, node: Node, choices: list[tuple[Turn, int, Choice]]) -> Iterator[Node]:
    choices.append((Turn.OWED, 0, partial(perform_in_flight, run, node, owed=True)))
    choices.append((Turn.NEVER, 0, partial(perform_in_flight, run, node, owed=False)))
    if not run.watched and _may_lose(run, node):
        waiting = [Waiting(thread, at, run.threads[thread][at]) for thread, at in node.cursors]
        shown = [each.item.begin for each in waiting if _shows_a_loss(node, each.item)]
        first_end = min((each.item.end for each in waiting), default=0)
        if shown and min(shown) <= first_end + run.slack:
            choices.append((Turn.OPEN, min(shown) - run.slack, partial(lose_store, run, node)))
        elif shown or any(each.item.kind == "broken" or _may_reconnect(run, each) for each in waiting):
            choices.append((Turn.NEVER, 1, partial(lose_store, run, node)))
    for *_, choice in sorted(choices, key=lambda one: one[:2]):
        yield from choice()


def _with_next_recording(run: Run, node: Node) -> Node:
    """The next recording has begun: there is a cursor for each of its threads."""
    threads = (2 * node.upcoming, 2 * node.upcoming + 1)
    begun = ((thread, 0) for thread in threads if run.threads[thread])
    return node._replace(cursors=tuple(sorted((*node.cursors, *begun))), upcoming=node.upcoming + 1, moved=threads[0])


def _safely(run: Run, node: Node, line: Waiting) -> list[Node]:
    """Where a safe line leads. Of several ways to explain it, the first is as good as any."""
    ways = explain(run, node, line.thread, line.item)
    if line.item.name == "read_heartbeat" and run.readers.lossy:
        return list(ways)  # after a loss, not every write without a line can be told from the replies
    way = next(ways, None)
    return [] if way is None else [way]


def _ways(run: Run, node: Node, line: Waiting) -> list[Node]:
    """Where a line can lead. A write that may have been lost is first taken as applied if some reply shows it."""
    ways, op = list(explain(run, node, line.thread, line.item)), line.item.op
    if op is not None and (line.item.kind == "broken" or line.item.unsure):
        spoiled = run.readers.spoiled_by(op, node.state.shared.store)
        later = line.item.end + run.slack
        denied = any(place[:2] == (line.thread, line.at + 1) or place.begin > later for place in spoiled)
        shown = not denied and _any(node, run.readers.showing(op))
        ways.sort(key=lambda way: (way.state.shared.store != node.state.shared.store) != shown)
    return ways


# --- Whether a line is safe


def _turn(run: Run, node: Node, line: Waiting) -> Turn:
    item = line.item
    if line.thread == run.environment:
        return Turn.OPEN if _may_lose(run, node) or not node.state.shared.store.entries else Turn.NEVER
    if item.kind in CLEAN_UP:
        return _of_deletion(run, node, line)
    assert item.op is not None
    turn = _of_heartbeat(run, node, item) if item.op[1][0] == "heartbeat" else _of_operation(run, node, line, item.op)
    if line.at == 0:  # it takes the place of the rank's earlier process
        turn = max(turn, _after_end_of(run, node, item, node.alive[run.recordings[line.thread // 2].rank]))
    if turn is Turn.SAFE and _may_reconnect(run, line) and _loss_is_near(run, node, item):
        return Turn.OPEN  # it may have connected to the next store
    return turn


def _of_operation(run: Run, node: Node, line: Waiting, op: Operation) -> Turn:
    item, store = line.item, node.state.shared.store
    if item.result == SPARED or item.is_wait_in_vain:
        return Turn.SAFE
    if (item.kind == "broken" or item.unsure) and not _may_reconnect(run, line):
        slot = node.slot(run, line.thread // 2)
        if slot is not None and node.process(slot).conn != store.instance:
            return Turn.SAFE  # it reaches no store
    if item.kind == "broken" and op[0] not in REPLYLESS:
        if op[0] in SILENT_WHEN_LOST or not _any(node, run.readers.showing(op)):
            return Turn.SAFE  # nobody was shown that it took effect
        return max(Turn.OPEN, _of_write(run, node, line, op))
    if op[0] in (*SILENT_WHEN_LOST, "compare_set"):
        after, reply = execute(store, op)
        if reply != item.result:
            return Turn.NEVER
        if after is store:
            return Turn.SAFE
    turn = _of_write(run, node, line, op)
    if not (item.unsure or item.kind == "broken"):
        return turn
    if turn is Turn.SAFE:  # it may have been lost, and a line that began after its end may show that
        return Turn.OPEN if _any(node, run.readers.spoiled_by(op, store)) else turn
    return Turn.OPEN if turn is Turn.LATE and not _any(node, run.readers.showing(op)) else turn


def _of_write(run: Run, node: Node, line: Waiting, op: Operation) -> Turn:
    store, readers, end = node.state.shared.store, run.readers, min(line.item.end, run.until)
    spoiled = readers.spoiled_by(op, store)
    if _any(node, (place for place in spoiled if place.thread != line.thread and place.begin <= end + run.slack)):
        sure = line.item.kind == "op" and not line.item.unsure
        return Turn.NEVER if sure and readers.is_final(op, store) else Turn.LATE
    orphaned = op[1] == REGISTER and (held := store.get(REGISTER)) is not None and held.iteration in readers.orphaned
    if orphaned and any(owes_a_write(run, node, recording) for own in node.alive for recording in own):
        return Turn.LATE
    if _any(node, readers.after_deletion(op, store)):
        return Turn.OPEN
    # The times may force a deletion to come before a line that shows this write.
    deleted = not run.slack and _any(node, (place for place in readers.deletions(op[1]) if place.begin <= end))
    return Turn.OPEN if deleted and op[0] != "barrier" and _any(node, readers.showing(op)) else Turn.SAFE


def _of_deletion(run: Run, node: Node, line: Waiting) -> Turn:
    main, key = node.cursor(line.thread - 1), deleted_by(line.item)
    if main is not None and run.threads[line.thread - 1][main].end < line.item.begin:
        return Turn.NEVER  # the two threads of a process have one clock
    if key is None or not any(_any(node, places) for _, places in run.readers.of(key)):
        return Turn.SAFE
    spoiled = run.readers.spoiled_by(("delete_key", key), node.state.shared.store)
    near = (place for place in spoiled if place.begin <= line.item.end + run.slack)
    return Turn.LATE if _any(node, near) else Turn.OPEN


def _of_heartbeat(run: Run, node: Node, item: Item) -> Turn:
    """A suspicion is explained by a death only when the suspect has done all that it did."""
    assert item.op is not None
    suspect = item.op[1][1]
    if not item.result or suspect.rank >= len(node.alive):
        return Turn.SAFE
    own = [recording for recording in node.alive[suspect.rank] if run.recordings[recording].nonce == suspect.nonce]
    return _after_end_of(run, node, item, own)


def _after_end_of(run: Run, node: Node, item: Item, recordings: Iterable[int]) -> Turn:
    """LATE if one of the processes has more to do, and may have done all of it before this line."""
    for recording in recordings:
        if node.cursor(2 * recording) is None:
            if owes_a_write(run, node, recording):
                return Turn.LATE
        elif run.recordings[recording].last_moment <= item.end + run.slack:
            return Turn.LATE
    return Turn.SAFE


def _any(node: Node, places: Iterable[Place]) -> bool:
    return any(map(node.is_ahead, places))


# --- A store loss


def _may_reconnect(run: Run, line: Waiting) -> bool:
    """Whether the line is the first on a new connection."""
    return line.thread % 2 == 0 and (line.at == 0 or run.threads[line.thread][line.at - 1].kind == "broken")


def _loss_is_near(run: Run, node: Node, item: Item) -> bool:
    if not run.watched:
        return run.readers.lossy
    coming = run.threads[run.environment][len(losses_seen(run, node)) :]
    return bool(coming) and coming[0].end <= item.end


def _may_lose(run: Run, node: Node) -> bool:
    """Not while a process is connected whose next line has reached the store."""
    for thread, at in node.cursors:
        item = run.threads[thread][at]
        if item.kind == "op" and not item.unsure and not _may_reconnect(run, Waiting(thread, at, item)):
            slot = node.slot(run, thread // 2)
            connected = slot is not None and node.process(slot).conn == node.state.shared.store.instance
            if connected and item.begin <= run.until:
                return False
    return True


def _shows_a_loss(node: Node, item: Item) -> bool:
    if item.op is None or item.kind != "op":
        return item.emptied
    held = node.state.shared.store.get(item.op[1])
    if item.op[0] == "add":
        return held is not None and item.result <= held
    created = item.name == "create_register" and item.result == item.op[3]
    return item.op[1] == REGISTER and held not in (None, item.result) and (created or item.result == PROBE)
