"""The steps after a lost connection or a store that lost its data (step 22 of docs/protocol.md).

The steps in hardened.py come here by going to `recover`. Afterwards the process continues with the steps in
hardened.py.
"""

from coxless_model.spec.hardened import join, join_at, learn, left_out, recover
from coxless_model.spec.process import Move, Moves, Process, Setting, at_barrier, constantly, count_key, members_key
from coxless_model.spec.store import MISSING, PROBE, REGISTER
from coxless_model.spec.values import Record


def reconnected(setting: Setting, p: Process, instance: int) -> Process:
    """Return the process's next state after it has reconnected to the store.

    `instance` is how often the store's server has restarted. The process does not know whether the store applied the
    operation that was in flight when the connection broke.
    """
    q = p._replace(conn=instance, queue=())
    if p.at in ("arrive", "count_in", "await_barrier") and not setting.guards("add_once"):
        return q._replace(at="count_in")
    if q.member and not setting.guards("peek"):
        return recover(setting, q)._replace(at="look_at_count")
    return q if p.record is None else recover(setting, q)


def disconnected(setting: Setting, p: Process, move: Move, instance: int) -> Process:
    """Return the process's next state after its connection broke during the store operation `move`.

    The process remembers if that operation reported a successful training step, or asked for a new incarnation number.
    It reconnects to the server `instance`, which is the number of the store's restarts so far. A failed deletion only
    empties its queue.
    """
    if move.name == "clean_up":
        return p._replace(queue=())
    if move.name == "renew_incarnation" and setting.guards("renew_again"):
        return reconnected(setting, p._replace(renewing=True), instance)
    voted = p._replace(flag="o", holds=True) if p.at == "arrive" and move.name == "arrive" else p
    return reconnected(setting, voted, instance)


def look_at_count(setting: Setting, rank: int, p: Process) -> Moves:
    """Read the barrier's count with compare_set after a reconnection, which wrongly releases the waiting ranks.

    This is a deliberate bug in protocol step 22, for the mutant without the safety measure `peek`. The library also
    inspects the count after a closed connection, to see whether it is a number, but without any side effect.
    """
    looking = ("compare_set", count_key(setting, p.k), PROBE, PROBE)
    yield Move("look_at_count", looking, constantly(recover(setting, p)))


def look_at_register(setting: Setting, rank: int, p: Process) -> Moves:
    """Read the job's latest decision after a reconnection, to see if the store has lost its data (protocol step 22)."""
    yield Move("read_register", ("read", REGISTER), lambda v: found(setting, p, None if v == PROBE else v))


def found(setting: Setting, p: Process, v: Record | None) -> Process:
    """Return a reconnected process's next state, given the latest decision `v` that it has read from the store.

    If `v` is None (missing) or older than the decision that the process knows, the store has lost data, and the process
    writes its decision back. Otherwise it continues from `v` (protocol step 22).
    """
    assert p.record is not None
    if v is None or v.iteration < p.k:
        if p.member and not setting.guards("keep_name"):
            return Process("take_incarnation", p.conn, queue=p.queue)
        if p.k == 0 or p.members is None or not setting.guards("restore_record"):
            return at_barrier(p, "create_register")
        return at_barrier(p, "restore_members" if setting.guards("restore_list") else "restore_register", pending=v)
    if v.same(p.record) and p.k >= setting.iterations:
        return at_barrier(p, "done", record=v)
    if v.same(p.record):
        q = at_barrier(p, "sign", mode="again" if p.member else "", record=v)
        if q.signed:
            return q._replace(at="read_register", mode="slow")
        if q.member:
            return q
        return at_barrier(q, "read_members", mode="join") if q.members is None else join(setting, q, q.members)
    if v.iteration == p.k:
        return left_out(setting, p, v, None)
    return join_at(setting, p, v) if p.members is None else learn(setting, p, v)


def finished(setting: Setting, rank: int, p: Process) -> Moves:
    """Let a process that has finished the modelled run call the barrier again, so that it notices a store restart.

    It then writes the lost data back, as it would in a longer job. This step exists only in the model, and is enabled
    only after the store has lost its data.
    """
    if p.record is not None:
        yield Move("arrive", ("barrier", count_key(setting, p.k), len(p.members or ())), constantly(p))


def restore_members(setting: Setting, rank: int, p: Process) -> Moves:
    """Write the membership list back into a store that has lost its data (protocol step 22)."""
    assert p.record is not None
    wrote = tuple(dict.fromkeys((*p.wrote, p.record.epoch))) if setting.guards("clean_up_restored") else p.wrote
    restored = p._replace(at="restore_register", wrote=wrote)
    yield Move("restore_members", ("set", members_key(setting, p.record.epoch), p.members), constantly(restored))


def restore_register(setting: Setting, rank: int, p: Process) -> Moves:
    """Write the latest iteration's decision back into a store that has lost its data (protocol step 22).

    The membership list that the decision refers to has been written back in the step before.
    """
    assert p.record is not None
    mine = p.record.lowered()
    if not setting.guards("restore_as_decided"):
        mine = mine._replace(committed=False)
    expected = MISSING if p.pending is None else p.pending
    yield Move(
        "restore_register",
        ("compare_set", REGISTER, expected, mine),
        lambda w: found(setting, p, None if w == expected and w != mine else w),
    )
