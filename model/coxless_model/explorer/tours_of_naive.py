"""Tours of the naive protocol: its six phases, and what a crash and a restart do to it."""

from coxless_model.explorer.written import Stop, Written
from coxless_model.spec.naive import naive

PHASES = Written(
    "naive-phases",
    "The naive protocol: six phases",
    "Two ranks agree that iteration 1 comes next. This works as long as nothing goes wrong.",
    naive(2, 1),
    "Two ranks train together, without a coordinator. They can only write to a store that both can reach. "
    "How do they agree that the next iteration begins?",
    (
        Stop("0 send_heartbeat", "Phase 1, training. While rank 0 trains, it says every 5 s that it is alive."),
        Stop("1 send_heartbeat", "Rank 1 does the same. So each rank can find out who else is there."),
        Stop("0 signal_arrival", "Phase 2, ready. Rank 0 has finished its step, and adds itself to a list."),
        Stop("1 signal_arrival", "Rank 1 is ready as well. Now the list is complete, but nobody knows that yet."),
        Stop("0 read_arrived", "Phase 3, is everybody here? Rank 0 reads the list: both are in it."),
        Stop("0 read_heartbeat", "Rank 1 is alive, and it has arrived. So rank 0 need not wait for anybody."),
        Stop("1 read_arrived", "Rank 1 looks as well, because nobody tells it what rank 0 has seen."),
        Stop("1 read_heartbeat", "It comes to the same conclusion. Now both want to begin the next iteration."),
        Stop("0 set_consensus", "Phase 4, the race. Rank 0 writes its number, to say that it wants to lead."),
        Stop("1 set_consensus", "Rank 1 does so too, and overwrites the number of rank 0. The last writer wins."),
        Stop("0 read_consensus", "Rank 0 finds the number of rank 1. It has lost, and will wait."),
        Stop("1 read_consensus", "Rank 1 finds its own number, and has won. Had rank 0 looked earlier, both had won."),
        Stop("1 increment_global_iteration", "Phase 5, the winner goes ahead. It counts the iteration from 0 to 1."),
        Stop("1 record_iteration_for_rank", "It notes for rank 0 that iteration 1 is next, in case that it restarts."),
        Stop("1 record_iteration_for_rank", "And the same for itself. Each of these notes is one more step."),
        Stop("1 clear_global_iteration_ready", "It deletes the signal of the round before. There was none yet."),
        Stop(
            "1 signal_global_iteration_ready",
            "Now it signals that iteration 1 can begin. If it had died before, rank 0 would wait for ever.",
        ),
        Stop("1 clean_arrived", "It clears the list of those who were ready, for the next round."),
        Stop("1 clean_consensus", "And its claim. Rank 1 is in iteration 1 now."),
        Stop("0 await_ready", "Phase 6, the others follow. Rank 0 sees the signal."),
        Stop(
            "0 read_ready",
            "Both are in iteration 1. It worked, because nobody died and nobody was slow. "
            "The next tours show what happens otherwise.",
        ),
    ),
)
CRASH = Written(
    "naive-crash",
    "The naive protocol: a rank crashes",
    "The winner dies before it has told the others. They wait for ever.",
    naive(2, 1, crashes=1),
    "Both ranks have trained and are ready, and both have seen that the other one is there too. "
    "This time, one of them will crash.",
    (
        Stop("0 set_consensus", "Rank 0 claims the next iteration."),
        Stop("1 set_consensus", "Rank 1 claims it too. Its number is the last one that was written."),
        Stop("0 read_consensus", "Rank 0 has lost. From now on it depends on rank 1."),
        Stop("1 read_consensus", "Rank 1 has won. It alone may do what comes next, and that takes seven steps."),
        Stop("1 crash", "Rank 1 dies before the first of them. Its number stays in the store."),
        Stop(
            "1 go_stale",
            "After 30 s, its heartbeat is old. But rank 0 looks at no heartbeats any more: it waits "
            "for a signal that nobody will send. The job hangs. In coxless, winning and going ahead are one step.",
        ),
    ),
    before=(
        *("0 send_heartbeat", "1 send_heartbeat", "0 signal_arrival", "1 signal_arrival"),
        *("0 read_arrived", "0 read_heartbeat", "1 read_arrived", "1 read_heartbeat"),
    ),
)
RESTART = Written(
    "naive-restart",
    "The naive protocol: a rank restarts",
    "A rank comes back before the iteration advances. The others take it for the process that died.",
    naive(2, 1, crashes=1, restarts=1),
    "Two ranks train. One of them will crash, and be back before anybody has noticed.",
    (
        Stop("1 send_heartbeat", "Rank 1 is alive."),
        Stop("1 signal_arrival", "It has trained its step, and adds itself to the list of those who are ready."),
        Stop("1 crash", "It dies. What it wrote stays in the store: a fresh heartbeat, and its place in the list."),
        Stop("1 restart", "A new process of rank 1 starts. It has no weights, and it has trained nothing."),
        Stop("0 send_heartbeat", "Rank 0 knows nothing of all this."),
        Stop("0 signal_arrival", "It is ready too."),
        Stop(
            "0 read_arrived", "It finds both ranks in the list. But one of the two entries is that of a dead process."
        ),
        Stop("0 read_heartbeat", "The heartbeat is fresh, though it is that of the dead process as well."),
        Stop("0 set_consensus", "Rank 0 claims the next iteration."),
        Stop(
            "0 read_consensus",
            "It goes on with rank 1, which is only starting and has no weights. The sums of the "
            "gradients will be wrong, or never complete. In coxless, a list names processes, and not ranks.",
        ),
    ),
)
TOURS = (PHASES, CRASH, RESTART)
