"""Tours of the protocol of the library: how a job begins, the six phases, a crash and a restart."""

from coxless_model.explorer.written import Stop, Written
from coxless_model.spec.environment import hardened

FOUNDING = (
    Stop(
        "0 take_incarnation",
        "The process takes number 1 of rank 0. After a restart it would be number 2, so nobody can confuse the two.",
    ),
    Stop("0 create_register", "Everything is decided at one key, the register. Rank 0 is the first, and creates it."),
    Stop("0 sign", "It writes its name into the list of those who want to take part. It has no model yet."),
    Stop("1 take_incarnation", "Rank 1 starts. It takes a number as well."),
    Stop(
        "1 create_register",
        "It wants to create the register too. The store refuses, and the reply is what is there. "
        "So both know the same.",
    ),
    Stop("1 sign", "It signs as well. Nobody has to know beforehand who will come."),
    Stop("0 read_arrived", "Rank 0 reads the names. All ranks of the job are there, so it may begin."),
    Stop(
        "0 write_members",
        "It writes down who takes part, under a name that depends on the content. A star says that "
        "a rank has no model yet.",
    ),
    Stop(
        "0 propose_new_epoch",
        "One compare_set decides iteration 1: the register changes only if it is still as rank 0 has read it.",
    ),
    Stop("1 read_arrived", "Rank 1 does not know this yet. It reads the names too."),
    Stop("1 write_members", "It writes the same list under the same name. That does no harm."),
    Stop(
        "1 propose_new_epoch",
        "Its proposal comes too late, and the store refuses it. The reply says what was "
        "decided. So it needs no signal, and waits for nobody.",
    ),
    Stop("0 wake", "Rank 0 wakes ranks that may be waiting. This only saves time. Both train iteration 1 now."),
)
BEGUN = tuple(stop.step for stop in FOUNDING)

BEGIN = Written(
    "founding",
    "How a job begins",
    "Two processes start, find each other, and decide iteration 1.",
    hardened(2, 3),
    "Two processes start. They have the address of the store, their ranks, and nothing else.",
    FOUNDING,
)
PHASES = Written(
    "phases",
    "The six phases in coxless",
    "An iteration without a fault takes each rank two steps.",
    hardened(2, 3),
    "Phase 1, training. Both ranks train iteration 1. Their heartbeats are sent by another thread, and nobody reads "
    "them as long as all goes well.",
    (
        Stop(
            "0 arrive",
            "Phase 2, ready. Rank 0 has trained its step. One command counts it at the barrier, and waits "
            "there for the others.",
        ),
        Stop("1 arrive", "Phase 3, is everybody here? The store counts: two of two. Rank 1 may go on at once."),
        Stop(
            "1 propose_same_epoch",
            "Phase 4, the race, and phase 5, going ahead, are one step. The compare_set "
            "replaces iteration 1 by iteration 2. Nobody can die in between.",
        ),
        Stop("0 await_barrier", "The store has let rank 0 through as well."),
        Stop(
            "0 propose_same_epoch",
            "Phase 6, the others follow. Rank 0 proposes too, and loses. The reply tells it "
            "what was decided: iteration 2, and the update of iteration 1 counts.",
        ),
        Stop("1 wake", "The winner wakes ranks that may have stopped waiting at the barrier. Here there are none."),
        Stop(
            "1 clean_up",
            "Then it deletes the keys of the iteration before. Each iteration has keys of its own, so "
            "an old one can never be taken for a new one.",
        ),
        Stop("1 clean_up", "One key at a time, while the next iteration is trained already."),
        Stop(
            "1 clean_up",
            "Both ranks train iteration 2. Each of them needed two commands: one to arrive, one to decide.",
        ),
    ),
    BEGUN,
)
CRASH = Written(
    "crash",
    "A crash in coxless",
    "A rank dies while it trains. The other one notices, and goes on without it.",
    hardened(2, 3, crashes=1),
    "Both ranks train iteration 1. Rank 1 will not come to the end of it.",
    (
        Stop("1 crash", "Rank 1 dies in the middle of its training step. It tells nobody."),
        Stop("0 arrive", "Rank 0 has finished, and waits at the barrier. One of two has arrived."),
        Stop(
            "0 await_barrier patience ran out",
            "It waits for a few times as long as an iteration usually takes. Then "
            "it looks what is wrong. That alone decides nothing.",
        ),
        Stop(
            "0 sign",
            "The barrier only counts, and does not say who is there. So rank 0 signs with its name and its "
            "vote: its step worked.",
        ),
        Stop("0 read_register", "Perhaps somebody has decided meanwhile? No, it is still iteration 1."),
        Stop("0 read_arrived", "Who else has signed? Nobody. Rank 1 is missing."),
        Stop(
            "0 read_heartbeat",
            "The last heartbeat of rank 1 is still fresh. It may only be slow, and a slow rank must not be left out.",
        ),
        Stop("0 await_full patience ran out", "So rank 0 waits again."),
        Stop("0 read_register", "It looks again: nothing new."),
        Stop("0 read_arrived", "Rank 1 is still missing."),
        Stop(
            "1 go_stale",
            "Now the heartbeat of rank 1 has not changed for the timeout. Rank 0 measures this with its "
            "own clock, so it does not matter if the clocks of two machines differ.",
        ),
        Stop(
            "0 read_heartbeat",
            "Rank 0 takes rank 1 for dead. If that were wrong, rank 1 would find out, and join again.",
        ),
        Stop("0 write_members", "It writes a new list, with only itself in it."),
        Stop(
            "0 propose_new_epoch",
            "One compare_set decides both: iteration 2, and who takes part in it. The update of "
            "iteration 1 counts, because all who go on have voted for it.",
        ),
        Stop("0 wake", "The job goes on. No update was lost, and none was made twice."),
    ),
    BEGUN,
)
RESTART = Written(
    "restart",
    "A restart in coxless",
    "A rank dies and is back before the iteration advances. Its old arrival does no harm.",
    hardened(2, 3, crashes=1, restarts=1),
    "Both ranks train iteration 1. Rank 1 will die just after it has arrived, and come back at once.",
    (
        Stop("1 arrive", "Rank 1 has trained, and is counted at the barrier."),
        Stop("1 crash", "It dies there. The barrier has counted it, and cannot forget it."),
        Stop("1 restart", "A new process of rank 1 starts, without a model."),
        Stop("1 take_incarnation", "It takes number 2 of its rank. In the pictures it is called 1.2."),
        Stop("1 create_register", "The register exists: the job is in iteration 1 already. So it has to join."),
        Stop("1 read_members", "The list names process 1 of its rank, and not process 2. So it may not train yet."),
        Stop("1 sign", "It signs with its new name, and says that it has no model."),
        Stop("1 raise_attention", "It raises attention in the register, so that the next decision cannot overlook it."),
        Stop(
            "0 arrive",
            "Rank 0 arrives. The barrier counts two of two, but one of them is dead. This is where the naive "
            "protocol goes wrong.",
        ),
        Stop(
            "0 propose_same_epoch",
            "Rank 0 wants to go on as before. But the register has changed since it last read "
            "it: attention is up. So its proposal fails.",
        ),
        Stop("0 read_arrived", "It reads the signatures, and finds the new process 1.2."),
        Stop("0 write_members", "The new list has rank 0, and process 1.2 with a star: it has no model yet."),
        Stop("0 propose_new_epoch", "This decides iteration 2, with the new process in it."),
        Stop("0 wake", "Now somebody does wait: the new process. Rank 0 wakes it."),
        Stop("1 await_full", "It wakes up."),
        Stop("1 read_register", "It reads what was decided: iteration 2."),
        Stop(
            "1 read_members",
            "It finds itself in the list. Rank 0 sends it the model, and both train on. No timeout was needed.",
        ),
    ),
    BEGUN,
)
TOURS = (BEGIN, PHASES, CRASH, RESTART)
