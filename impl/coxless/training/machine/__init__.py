"""The decisions of a `DataParallel` rank, from joining to the end of its script, as a pure state machine.

    state.py       the phases, the state and the events
    rendezvous.py  the plan that the ranks derive from each other's `Status`
    overwrite.py   whether a rank receives the training state in place
    restore.py     which checkpoint to load when no rank has the training state
    refusal.py     when a `break` or a broken rule ends the job with an error
    steps.py       `transition(state, event)`

A phase names the next action (*effect*). `coxless.training.driver` performs it, and reports the outcome as an event.
So `coxless check training` can search the very function that runs in a job. docs/pictures/training-machine.svg shows
it: the bold cycle is an update without a fault, the user's code runs in the green phases, and lines join only at dots.

**An update.** A rank computes and all-reduces its gradients, votes, and steps the optimizer only after the crew has
committed. Otherwise it rolls back to the snapshot of `BEGIN`. During `APPLY` its copy of the training state is
*torn*, and is never sent or saved. A rank whose copy is current is a *holder*.

**The first participant** is the longest-serving rank, and writes the files. If a loop body goes on after
`step.average()`, the update counts only if that rank is in the next iteration too, since it may have died while it
saved. With NCCL this holds for every participant, since a rank can abort a collective and die before it votes no.

**A script** is a sequence of *calls*: loops, `evaluate`, `once`, sums outside a loop, and leaving the crew. All ranks
make the same calls in the same order. Each call begins with a rendezvous and ends with a vote. A rank keeps the final
state of a call until all have reached the next, so a rank that dies in between runs that code again.

**A `break`** rolls nothing back. It ends the loop for all ranks when a longest-serving rank executes it. If such a rank
runs past any rank's `break`, the job ends with LoopRuleError. A later rank that comes to the `break` before they do
leaves the crew. If its next call is a loop too, it goes back into the loop instead, votes no, and leaves the `break` to
the others.

**A refusal** (LoopRuleError) on one rank ends all ranks at the next decision, which applies no update.

**At the end** the store notes which ranks were there. A restart of one of them, or of rank 0, finishes the script from
a saved state or raises `UnfinishedJobError`. Any other late rank exits with 0.
"""
