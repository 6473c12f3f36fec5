"""Why the protocol of the library does not fail as a trace of the corpus does: one sentence for each trace."""

from collections.abc import Mapping

from coxless_model.registry.causes import Cause
from coxless_model.runs.itf import TraceFile
from coxless_model.runs.stale_read_runs import BROKEN
from coxless_model.runs.store_loss_clause import PARTS

NAIVE: Mapping[str, str] = {
    "two_winners": "The library decides with one compare_set of the register, and only one of two can succeed.",
    "double_increment": "The library never adds: it replaces one iteration by the next, with compare_set.",
    "stale_ready": "The library has no such signal: every rank reads the next iteration from the register.",
    "wake_by_the_wrong_round": "In the library a signal belongs to one iteration, and a rank that is woken still "
    "reads the register.",
    "winner_dies_after_winning": "In the library one compare_set both wins and advances, so nobody can die in between.",
    "winner_dies_between_increment_and_signal": "In the library one compare_set is the whole decision, and the others "
    "read it from the register.",
    "winner_dies_during_clean_up": "In the library each iteration has its own keys, so an old arrival does not count "
    "again.",
    "founder_advances_alone": "In the library the first decision waits for all ranks, at most for the join timeout.",
    "arrival_of_a_dead_incarnation": "In the library a list names processes and not ranks, so the new process has to "
    "join first.",
    "arrival_lost_by_late_clean_up": "In the library each iteration has its own keys, and only those of old "
    "iterations are deleted.",
    "clock_skew_exclusion": "The library compares no clocks: each rank measures by its own for how long a heartbeat "
    "has not changed.",
}

FLAWED_STEPS: Mapping[str, tuple[str, str]] = {
    "two_winners": ("set_consensus", "It overwrites the key that has made the other rank the winner."),
    "double_increment": ("increment_global_iteration", "The add does not check from which iteration it starts."),
    "stale_ready": ("await_ready", "The wait returns for the signal of the iteration before."),
    "wake_by_the_wrong_round": ("signal_global_iteration_ready", "It replaces a signal that a rank has yet to read."),
    "winner_dies_after_winning": ("crash", "Only the winner may advance, and nobody takes over."),
    "winner_dies_between_increment_and_signal": ("crash", "The decision takes several writes, and only one is done."),
    "winner_dies_during_clean_up": ("crash", "Only the winner deletes the arrivals, so they stay."),
    "founder_advances_alone": ("read_heartbeat", "A rank that has not started yet is taken for dead."),
    "arrival_of_a_dead_incarnation": ("read_arrived", "The list does not say which process of a rank has arrived."),
    "arrival_lost_by_late_clean_up": ("clean_arrived", "The list already holds an arrival for the next iteration."),
    "clock_skew_exclusion": ("read_heartbeat", "The reader compares another host's timestamp with its own clock."),
}
"""The naive protocol has no sound twin to compare with. So: the action whose last occurrence is at fault, and why."""

GUARDS: Mapping[str, str] = {
    "compare_set": "The library proposes with compare_set: the store takes one proposal, and tells the others which.",
    "own_proposal": "In the library a rank whose proposal lost goes by what the register says.",
    "raise_compare": "The library raises attention with compare_set, which fails once the register has moved on.",
    "spare_the_register": "The library deletes the keys of old iterations by name, and never the register.",
    "restore_record": "In the library a rank that finds the register gone writes back the last record that it knows.",
    "restore_as_decided": "The library writes the record back exactly as it was decided.",
    "restore_list": "The library writes the list back first, and then the record that refers to it.",
    "incarnation": "In the library each process takes a new number from the store, and votes under it.",
    "nonce": "In the library a random part in its name tells a process from an earlier one with the same number.",
    "stand_down": "In the library a process ends when the counter of its rank says that there is a newer one.",
    "ask_counter": "In the library a process reads the counter of its rank before it gives way to another.",
    "renew": "In the library a process whose counter was lost takes a new number, and joins with it.",
    "renew_again": "In the library a process that has lost the reply with its new number takes another one.",
    "outnumber": "In the library it takes a number above that of the other process, and counts as the newer one.",
    "keep_name": "In the library a rank that takes part keeps its name when the store is lost, and restores what it "
    "knows.",
    "newest": "The library lists only the newest process of each rank.",
    "superseded": "In the library a process that sees the signature of a newer one of its rank decides nothing.",
    "incarnation_check": "In the library a process that joins again first looks for a newer one of its rank.",
    "founding": "In the library the first decision waits for all ranks, at most for the join timeout.",
    "await_ranks": "In the library only the join timeout, and not the patience, lets a job begin with fewer ranks.",
    "min_ranks": "The library waits for more ranks while there are fewer than min_ranks.",
    "fresh_timeout": "In the library the join timeout starts again after the store was lost.",
    "members_only": "In the library only members are counted, and a rank that wants to join signs instead.",
    "finish_step": "In the library a rank arrives at the barrier only when its training step has ended.",
    "add_once": "In the library a rank whose reply was lost is not counted again: it signs with its name instead.",
    "fresh_count": "In the library each iteration has a count of its own.",
    "peek": "After a lost connection the library looks at the count in a way that lets nobody through.",
    "timeout_decides_nothing": "In the library a rank whose patience runs out stays at its barrier, and looks who is "
    "missing.",
    "joiner_attention": "In the library a rank that wants to join raises attention, so that the next decision looks "
    "for it.",
    "failure_attention": "In the library a member whose step failed raises attention, so that its vote is read.",
    "attention_first": "In the library a member whose step failed says so before it arrives at the barrier.",
    "look_after_full": "While attention is up, the library reads the signatures, even if all have arrived.",
    "look_again": "In the library a proposal that lost to attention is thrown away, and the signatures are read.",
    "patience": "In the library a rank waits for a limited time, and then looks who is missing.",
    "suspicion": "The library leaves out a member whose heartbeat has not changed for the heartbeat timeout.",
    "persist": "In the library a rank whose patience runs out looks who is there, and waits again for those alive.",
    "listen": "The library leaves a member out only if its heartbeat has stopped.",
    "heartbeats": "The library reads the heartbeat of a missing member before it leaves it out.",
    "own_clock": "In the library each rank measures by its own clock for how long a heartbeat has not changed.",
    "sign_again": "In the library a rank that does not find its own signature signs again.",
    "fresh_arrived": "In the library the signatures of each iteration have a key of their own.",
    "own_name": "In the library a joiner signs with its own name, and not with that of its predecessor.",
    "content_addressed": "In the library the name of a list contains a digest of it, so nobody can overwrite another "
    "list.",
    "state_in_epoch": "The library writes a new list that says who does not hold the model state.",
    "tell_holders": "The library lists who holds the model state, and the others receive it from there.",
    "rejoin": "In the library a rank that was left out joins again.",
    "end_of_run": "In the library a rank that finds the job under way joins it.",
    "reread": "In the library a rank that does not find the list reads the register again, as it has moved on.",
    "drop_state": "In the library a rank that was left out says that its model state is old, and receives the present "
    "one.",
    "outdated_state": "In the library a rank that was left out drops its model state, and receives the present one.",
    "membership": "In the library a rank takes part only if the list names its process.",
    "train_listed": "In the library a rank trains only after a decision that lists it.",
    "commit": "In the library a decision on the fast path says that the update counts.",
    "slow_commit": "In the library an update counts if the steps of all members that go on worked, whoever is missing.",
    "votes": "In the library an update counts only if the steps of all members that go on worked.",
    "keep_vote": "In the library a vote is kept until the next decision, whatever happens to the connection.",
    "somebody_voted": "In the library an update counts only if a member that made it goes on.",
    "evict_hung": "In the library a rank that has waited for a quiet loop for the timeout goes on without it.",
    "evict_aside": "In the library a rank that waits reads the evictions of the members that are missing.",
    "holder_evicts": "In the library only a rank that holds the model evicts, unless nobody holds it.",
    "void_eviction": "The library's supervisor ignores an eviction once the rank has taken part in a later iteration.",
    "step_aside": "In the library the culprit of a cut link does not vote, so the others go on without it.",
    "quarantine": "In the library a rank that has stepped aside joins again only when its probes pass.",
    "vote_after_all": "In the library a rank that has stepped aside votes if the others have not gone on in time.",
    "spare_the_next": "The library deletes only the keys of iterations that are over.",
    "spare_the_list": "The library deletes a list only when the register refers to another one.",
    "clean_up": "In the library the winner of each iteration deletes the keys of the barrier before the last one.",
    "fresh_full": "In the library each iteration has such a key of its own, and it is deleted with the others.",
    "clean_up_behind": "In the library a rank that was left out deletes the keys of the last barriers that it knew.",
    "keep_queue": "In the library a rank whose patience runs out still deletes what it had to delete.",
    "clean_up_late": "In the library a rank that comes too late also deletes what it wrote at that barrier.",
    "clean_up_overruled": "In the library a rank deletes the list that it restored, if another decision came first.",
    "clean_up_restored": "In the library a rank deletes a list again that it restored in vain.",
}

CLAUSE = (
    "The library fails here as well: without the clause it promises nothing. "
    "An etcd keeps its data when a machine is lost, and does not need the clause."
)
STALE = (
    "A TCPStore never answers so, and an etcd of 3.4.42, 3.5.28, 3.6.9 or later does not either, as far as is known."
)


def remedy(trace: TraceFile) -> str:
    """The sentence for a trace of the corpus, or of a mutant of the protocol. Empty for any other."""
    title = trace.title.replace(" ", "_")
    if title in {part.name for part in PARTS}:
        return CLAUSE
    if title in {each.name for each in BROKEN}:
        return STALE
    return NAIVE.get(title) or " ".join(
        GUARDS[each] for each in trace.configuration.get("missing", ()) if each in GUARDS
    )


def flawed_step(trace: TraceFile) -> Cause | None:
    """The step at fault in a named trace of the naive protocol."""
    name, why = FLAWED_STEPS.get(trace.title.replace(" ", "_"), ("", ""))
    steps = [number for number, action in enumerate(trace.actions, start=1) if action["name"] == name]
    return Cause(steps[-1], f"Step {steps[-1]} shows the flaw.", why) if steps else None
