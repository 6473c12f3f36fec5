"""The mapping table: for each step of the model, its store operation and the place in the implementation.

Only this module connects the two sides. Replay and validation use it, and `coxless mapping` prints it.
A test fails if one side has a step that is missing here, or if a step here exists on neither side.
"""

from typing import NamedTuple

from coxless.protocol import operations


class Row(NamedTuple):
    step: str
    """The model's action."""
    call: str
    """The store operation, as the documents write it; empty if there is none."""
    implementation: str
    """Where the implementation takes the step."""
    remark: str = ""


STEPS = (
    Row("take_incarnation", "add(rank_{r}_incarnation, 1)", "joining.take_incarnation"),
    Row("create_register", 'compare_set(register, "", genesis)', "joining.create_register"),
    Row("read_members", "read(members:{epoch})", "joining.join, learning.learn"),
    Row("check_incarnation", "read(rank_{r}_incarnation)", "joining.join, closing.close"),
    Row("renew_incarnation", "add(rank_{r}_incarnation, max(n' - counter + 1, 1))", "joining.join, closing.close"),
    Row(
        "sign", "append(arrived, member.flag)", "joining.sign_as_joiner, barrier.arrive, barrier.sign, recovery.recover"
    ),
    Row("raise_attention", "compare_set(register, R, R with attention)", "joining.raise_attention"),
    Row(
        "arrive",
        "barrier(count, members), the command",
        "barrier.arrive",
        "the driver starts it with the vote: advance(state, flag)",
    ),
    Row(
        "await_barrier",
        "barrier(count, members), its end",
        "barrier.arrive",
        "the same operation; the driver answers whether the patience ran out",
    ),
    Row("await_full", "wait(full)", "barrier.await_full", "the driver answers whether the patience ran out"),
    Row("propose_same_epoch", "compare_set(register, R, next(R))", "barrier.propose_same_epoch"),
    Row(
        "read_register",
        "read(register)",
        "barrier.read_register, joining.join, learning.learn, recovery.recover",
        "after a broken connection, the model's process is at `recover`",
    ),
    Row(
        "read_arrived",
        "read(arrived)",
        "closing.close",
        "founding: the driver answers whether the join timeout has passed",
    ),
    Row(
        "read_heartbeat",
        "read(heartbeat_{member})",
        "closing.close",
        "the driver answers whether the member is suspected; the model allows any order of the missing members, the "
        "implementation uses the order of the list",
    ),
    Row("write_members", "set(members:{epoch}, list)", "closing.close"),
    Row("propose_new_epoch", "compare_set(register, R, next with a new epoch)", "closing.close"),
    Row("wake", "set(full, 1)", "protocol._run", "on the fast path the driver may leave it out"),
    Row("restore_members", "set(members:{epoch}, L)", "recovery.recover"),
    Row("restore_register", "compare_set(register, found, R)", "recovery.recover"),
    Row(
        "clean_up",
        "delete_key(key)",
        "RankState.deletions",
        "the driver does it outside the protocol, on another connection",
    ),
)

ONLY_A_MUTANTS = (
    Row(
        "look_at_count",
        "compare_set(count, ?, ?)",
        "Driver._refuse_foreign_count",
        "after each reconnection; the driver reads with check and get, which change nothing",
    ),
)
"""Steps that only a mutant (a deliberately broken version) of the model takes."""

ENVIRONMENT = (
    Row("crash", "", "the generator is dropped and its connection is closed"),
    Row("restart", "", "enter(a new RankState)"),
    Row("second_process", "", "enter(a new RankState), while the older process continues"),
    Row("leave", "set(heartbeat_{member}, left)", "Crew.leave"),
    Row("mark_dead", "set(heartbeat_{member}, dead)", "the supervisor"),
    Row("go_stale", "", "FailureDetector: the heartbeat has not changed for the timeout"),
    Row("join_timeout", "", "from then on the driver answers JoinTimedOut with yes"),
    Row(
        "fall_behind",
        "read(key)",
        "the layer in front of the store remembers the present value for one process (stale_store.py)",
    ),
    Row("lose_store", "", "the store is empty; the next operation with a reply gets ConnectionBroken"),
    Row("hang", "", "the loop has not called the crew for `timeout`; its heartbeats go on (evictions.is_hung)"),
    Row("wake_up", "", "the loop goes on, and votes"),
    Row("restart_hung", "", "the supervisor has read the eviction; as crash and restart"),
    Row("cut_link", "", "the probes between two ranks fail, and their reports name a culprit (culprits.culprits)"),
    Row("heal_link", "", "the probes pass again"),
    Row("step_aside", "", "the culprit writes its own eviction, and does not vote (health.Monitor)"),
    Row("blame_itself", "", "the same by another rank: it has read other reports, or has errors of its own"),
    Row("vote_after_all", "", "the others have not gone on within a heartbeat timeout, so it is about to vote"),
    Row("end_quarantine", "", "it was left behind, and its probes pass (health.Quarantine); it is about to vote"),
)
OUTSIDE_THE_PROTOCOL = frozenset(
    {"go_stale", "hang", "wake_up", "cut_link", "heal_link"}
    | {"step_aside", "blame_itself", "vote_after_all", "end_quarantine"}
)
"""The model's actions that change neither the protocol's keys nor a rank's protocol state."""

VARIANTS = {
    "": "the operation works",
    "patience ran out": "the wait or the barrier ends with False",
    "wrong suspicion": "the member is alive but is suspected",
    "the step failed": "the vote is f, or j without the model state",
    "link down": "the step had to fail, because of a cut link or because the rank has stepped aside",
    "evicted": "the member beats, but hangs or has stepped aside; evictions.may_evict has to agree",
    "early": "it votes although the others could have gone on without it",
    "reply lost": "the operation is performed; then ConnectionBroken is thrown into the generator",
    "not applied": (
        "the operation is not performed; ConnectionBroken is thrown, after set and append at the next operation that "
        "has a reply"
    ),
    "connection lost": "the server is gone and the operation is not performed; ConnectionBroken is thrown",
    "not delivered": "a set or append to a server that is gone: it is not performed, and nobody notices",
    "spared": "the driver leaves out the wake, because nobody can have run out of patience",
    "stale": "the reply is an old value; a linearizable store never does this",
    "behind": "the reply is the value remembered at fall_behind; the process has had no reply since then",
    "a higher nonce": "the driver draws it; after a store loss the order of two nonces matters",
    "a lower nonce": "the same",
    "second process": "the step is taken by the younger of two processes of the rank",
}
"""The notes that a model action can carry, such as "reply lost", and what each means for the implementation.

An action may have several notes, separated by commas.
"""

OF_A_STALE_STORE = frozenset({"fall_behind", "stale", "behind"})
"""The steps and notes that occur only if the store may answer with old values."""

OF_GRAY_FAILURES = OUTSIDE_THE_PROTOCOL - {"go_stale"} | {"restart_hung", "link down", "evicted", "early"}
"""The steps and notes that occur only with a budget for hangs, link faults or wrong blames."""

AT = {"recover": "read_register", "count_in": "arrive", "await_barrier": "arrive"}
"""For each program counter value of a model process that is no step name, the step that the process takes next."""
TRAINING = "arrive"
"""The program counter of a model process while it trains. The implementation runs no protocol code then."""

QUESTIONS = {"read_arrived": "JoinTimedOut"}
"""The protocol's queries about timeouts, by step name. They use no store and are no step of the model."""

OPERATIONS: dict[str, type] = {
    "add": operations.Add,
    "set": operations.Set,
    "append": operations.Append,
    "compare_set": operations.CompareSet,
    "read": operations.Read,
    "wait": operations.Wait,
    "barrier": operations.Barrier,
    "barrier_reply": operations.Barrier,
    "delete_key": operations.Delete,
}


def variants(note: str) -> frozenset[str]:
    return frozenset(note.split(", ")) if note else frozenset()


def page() -> str:
    """What `coxless mapping` prints, as Markdown."""
    rows = "\n".join(_line(row) for row in STEPS)
    mutants = "\n".join(_line(row) for row in ONLY_A_MUTANTS)
    environment = "\n".join(_line(row) for row in ENVIRONMENT)
    notes = "\n".join(f"| {note or '(none)'} | {meaning} |" for note, meaning in VARIANTS.items())
    return f"""# Steps of the model and of the implementation

docs/protocol.md says what each step is for.

## Steps of a rank

Each step is one store operation. `register`, `arrived`, `count`, `full` and `members` stand for the keys of the
barrier and the epoch.

| model action | store operation | implementation | |
|---|---|---|---|
{rows}

Only a mutant takes this step:

| model action | store operation | implementation | |
|---|---|---|---|
{mutants}

## What the environment does

| model action | store operation | implementation | |
|---|---|---|---|
{environment}

## Variants

| note of the action | what happens to the implementation |
|---|---|
{notes}

## Values

Keys and values are tuples in the model and text in the store. The model's nonces (0; after the n-th store loss n
and -n) and generations become two hexadecimal digits in the same order. An epoch is the members list itself in the
model, and a digest of it in the store. Appended values are compared as a set.
"""


def _line(row: Row) -> str:
    call = f"`{row.call}`" if row.call else ""
    return f"| `{row.step}` | {call} | {row.implementation} | {row.remark} |"
