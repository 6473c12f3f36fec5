"""What each step is for, in one or two sentences. The page says it after the step was taken."""

from collections.abc import Mapping

from coxless_model.checker.system import Action, System
from coxless_model.spec.naive import Naive

NAIVE: Mapping[str, str] = {
    "send_heartbeat": "The rank says that it is alive, with the time of its own clock. Others believe it for 30 s.",
    "signal_arrival": "The rank has trained, and adds its number to the list of those who are ready for more.",
    "read_arrived": "The rank looks who is ready. It also has to know who is alive, so it reads heartbeats next.",
    "read_heartbeat": "A rank with a fresh heartbeat has to arrive first. One with an old heartbeat is not waited for.",
    "set_consensus": "The rank claims the next iteration. But a later claim simply replaces this one.",
    "read_consensus": "Whoever reads its own number believes that it has won. The others wait for the winner.",
    "increment_global_iteration": "The winner counts the iteration up. The others do not know of it yet.",
    "record_iteration_for_rank": "The winner notes for each rank where it is, so that a restarted rank can catch up.",
    "clear_global_iteration_ready": "The winner takes back the signal of the round before.",
    "signal_global_iteration_ready": "This signal lets the others go on. If the winner dies before it, they wait for "
    "ever.",
    "clean_arrived": "The winner deletes the list of those who were ready. A rank may have signed for the next round "
    "already.",
    "clean_consensus": "The winner deletes its claim, so that the next round can begin.",
    "await_ready": "The rank lost the race, and waits for the signal of the winner. It has no deadline.",
    "read_ready": "The rank takes the number from the signal. The key does not say for which round it was meant.",
    "read_last_iteration": "A restarted rank asks where it was before it died.",
    "catch_up": "The restarted rank takes the number of the counter. It has the number, but not the weights.",
}
HARDENED: Mapping[str, str] = {
    "take_incarnation": "A new process takes the next number of its rank. So nobody confuses it with an earlier one.",
    "create_register": "All decisions are made at one key, the register. Whoever comes first creates it, and the "
    "others read it.",
    "read_members": "The rank reads who takes part. Only those who are in the list may train.",
    "check_incarnation": "There is a newer process of this rank. The counter says which of the two has to end.",
    "renew_incarnation": "The store had lost the counter, so the process takes a new number, above that of the other.",
    "sign": "The rank writes its name and its vote, so that whoever decides next knows of it.",
    "raise_attention": "A fast decision looks at no votes. Attention forbids it, so that this rank is not overlooked.",
    "arrive": "The rank has trained its step, and is counted at the barrier, where the members wait for each other.",
    "await_barrier": "The rank waits for the others. It does so with patience, and not for ever.",
    "await_full": "The rank waits until somebody has decided. If that takes too long, it looks for itself.",
    "propose_same_epoch": "One compare_set decides the next iteration. Only one proposal can win, and the reply tells "
    "the others what was decided.",
    "read_register": "Perhaps others have decided meanwhile. The rank looks before it does anything itself.",
    "read_arrived": "The rank reads who is there, and with which vote.",
    "read_heartbeat": "Somebody is missing. If it still beats, it is only slow, and the others wait for it.",
    "write_members": "Those who take part change. The new list is written first, and the decision refers to it.",
    "propose_new_epoch": "One compare_set decides the next iteration together with its new list of members.",
    "wake": "The winner wakes ranks that wait. This decides nothing: they read the register.",
    "clean_up": "The keys of an iteration that is over are deleted, so that the store does not grow.",
    "look_at_count": "After a lost connection the rank looks whether the barrier is still as it was.",
    "restore_members": "The store came back empty. The rank writes back the list that it knows.",
    "restore_register": "The store came back empty. The rank writes back the last decision that it knows.",
    "fall_behind": "From now on the store may answer this process with what it holds now, even if that changes.",
}
EVENTS: Mapping[str, str] = {
    "crash": "The process is gone, and everything that only it knew. What it wrote to the store stays.",
    "restart": "A new process begins from nothing. It knows its rank, and where the store is.",
    "second_process": "Two processes of one rank run now. The older one has to notice it, and end.",
    "leave": "The rank says goodbye, so the others need not wait until its heartbeat is old.",
    "go_stale": "The heartbeat has not changed for the timeout. From now on, the others may go on without it.",
    "mark_dead": "A supervisor has seen the process end, and says so. That is faster than a timeout.",
    "lose_store": "Everything in the store is lost. The ranks have to put together what they know.",
    "join_timeout": "The rank has waited long enough for others. It may now begin with those who are there.",
    "hang": "The training loop stands still. Its heartbeats go on, so the rank does not look dead.",
    "wake_up": "The loop goes on. If the rank was evicted meanwhile, it will find out, and join again.",
    "restart_hung": "The supervisor has read that its rank was evicted. It kills the process, and starts a new one.",
    "cut_link": "Two ranks cannot reach each other. Every step in which both take part fails.",
    "heal_link": "The two ranks reach each other again.",
    "step_aside": "The reports blame this rank for the cut link. It does not vote, so the others go on without it.",
    "blame_itself": "The rank steps aside, though no cut link is its fault. That costs time, and nothing else.",
    "vote_after_all": "The others have not gone on without this rank, so it stops waiting for that.",
    "end_quarantine": "The rank was left behind, and reaches the others. It may join again.",
}
"""What happens to a process or to the store, in both protocols."""
NOTES: Mapping[str, str] = {
    "reply lost": "The store has done it, but the connection broke before the reply. The rank cannot know.",
    "not applied": "The connection broke before the store got it. The rank cannot know.",
    "connection lost": "The connection is broken. The rank learns it now.",
    "not delivered": "The connection is broken, so the store does not get it. The rank does not notice.",
    "patience ran out": "The rank has waited for long enough, and looks who is missing.",
    "the step failed": "The training step of this rank failed, so the update must not count for anybody.",
    "wrong suspicion": "The rank is taken for dead, but it lives. It will find out, and join again.",
    "evicted": "The rank beats, but it hangs or has stepped aside. The others go on without it.",
    "link down": "The step had to fail: a link is cut, or this rank has stepped aside.",
    "early": "The rank stops waiting to be left behind, though the others could have gone on without it.",
    "clock skew": "The clocks of the two hosts differ, so a live rank looks dead.",
    "spared": "Nobody can be waiting, so the winner saves itself the call.",
    "stale": "The store answered with something that is no longer true.",
    "behind": "The store answered with something that is no longer true.",
}
"""What a note of an action means. It says more about the step than the name of the step."""


def meaning(system: System, action: Action) -> str:
    """What the step is for, or what went wrong in it."""
    for note in action.note.replace("the step failed, link down", "link down").split(", "):
        if note in NOTES:
            return NOTES[note]
    return EVENTS.get(action.name) or (NAIVE if isinstance(system, Naive) else HARDENED)[action.name]
