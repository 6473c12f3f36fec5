"""The protocol as a Hypothesis state machine: what can happen to a job, and what has to hold whatever happens.

Ranks train in iterations, and have nothing in common but a key-value store. After its training step each rank arrives
at a barrier. Then all race to *decide* the next iteration, with one compare-and-swap on one key, the *register*. The
decision says who takes part, who holds the model, and whether the last update counts. No rank leads, so any may die.

Each rule is an event, and each invariant is a guarantee. `spec/hardened.py` has the steps that a rank takes, and
`spec/properties.py` the formula behind each "S1".
"""

from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, precondition, rule

from coxless_model.testing.event_run import HANG, LIBRARY
from coxless_model.testing.machine_base import (
    CRASHED,
    ITERATIONS,
    LEFT_BEHIND,
    RARE_EVENTS,
    RUNNING,
    UNTIDY,
    MachineBase,
    allows,
)
from coxless_model.testing.model import Model


class ProtocolMachine(MachineBase):
    """A Hypothesis state machine of one job, whose ranks interleave, crash and restart.

    Subclass it to set the attributes, or to add a `@rule` or an `@invariant`; these can read the state in `self.job`.
    Set an inherited rule or invariant to None to switch it off. An event that cannot happen at the moment does nothing.

    Attributes:
        model: A `Model`, which sets the protocol and your changes to it, the ranks, the fault limits, and your checks.
        library: Set it to `Library("tcp")` to run the real library in lockstep with the model, on a real TCPStore.
        output: The folder for the trace of a counterexample.
    """

    model = Model(
        ranks=3,
        iterations=5,
        crashes=2,
        restarts=2,
        suspicions=4,
        failed_votes=2,
        lost_replies=2,
        store_losses=1,
        hangs=3,
        link_faults=1,
    )

    # --- The ranks work

    @initialize(iteration=ITERATIONS)
    def start_in(self, iteration: int) -> None:
        """Run the job to this iteration without a fault. In iteration 0 the ranks have only been started."""
        self._run.advance_to(iteration)

    @rule(rank=RUNNING, operations=st.integers(1, 12))
    def take_steps(self, rank: int, operations: int) -> None:
        """Let one rank make up to `operations` store operations while the others pause. A blocking wait times out."""
        self._run.take_steps(rank, operations)

    @rule()
    def all_advance(self) -> None:
        """Run the ranks in turn, one operation each, until they are in the next iteration or cannot get there."""
        self._run.advance()

    @precondition(lambda self: self._run.untidy)
    @rule(rank=UNTIDY)
    def clean_up(self, rank: int) -> None:
        """Let the rank delete the store keys of past iterations. This is background work, so it may come any time."""
        self._run.clean_up(rank)

    @precondition(lambda self: self._run.awaits_time)
    @rule()
    def time_passes(self) -> None:
        """Let timeouts expire: crashed ranks' heartbeats go stale, and a new job stops waiting for absent ranks."""
        self._run.let_time_pass()

    # --- Faults

    @precondition(allows("crashes"))
    @rule(rank=RUNNING)
    def crash(self, rank: int) -> None:
        """Kill the rank's process between two store operations. Its writes stay, and its heartbeat is still fresh."""
        self._run.inject("crash", rank)

    @precondition(allows("restarts"))
    @precondition(lambda self: self._run.crashed)
    @rule(rank=CRASHED)
    def restart(self, rank: int) -> None:
        """Start a new process of a crashed rank. It has no weights, and remembers nothing of the crashed process."""
        self._run.inject("restart", rank)

    @precondition(allows("suspicions", "clock_skews", "skews"))
    @rule(rank=RUNNING)
    def freeze(self, rank: int) -> None:
        """Pause the rank until the next iteration is agreed on, so that the others wrongly take it for dead.

        Meanwhile it runs only if Hypothesis picks it for the rule that steps a single rank, `take_steps`.
        """
        self._run.freeze(rank)

    @precondition(allows("hangs"))
    @rule(rank=RUNNING)
    def hang(self, rank: int) -> None:
        """Hang the rank's next training step while its heartbeats go on, so that the others have to evict it."""
        self._run.schedule("hang", rank)

    @precondition(allows("failed_votes"))
    @rule(rank=RUNNING)
    def fail_step(self, rank: int) -> None:
        """Make the rank's next training step fail, so that the rank votes against committing that optimizer update."""
        self._run.schedule("fail_step", rank)

    @precondition(allows("lost_replies"))
    @rule(rank=RUNNING, applied=st.booleans())
    def lose_reply(self, rank: int, applied: bool) -> None:
        """Break the rank's connection during its next store operation, so that the rank gets no reply.

        `applied` says whether the store has carried out the operation, which the rank cannot tell.
        """
        self._run.schedule("lose_reply" if applied else "lose_request", rank)

    @precondition(allows("store_losses"))
    @rule()
    def lose_store(self) -> None:
        """Restart the store without its data. The ranks must restore the last agreed iteration from their memory."""
        self._run.inject("lose_store")

    @precondition(allows("moves"))
    @rule()
    def move_store(self) -> None:
        """Let the launchers choose a new, empty store. The old one lives on, with each rank that does not follow."""
        self._run.inject("move_store")

    @precondition(lambda self: self._run.left_behind)
    @rule(rank=LEFT_BEHIND)
    def follow(self, rank: int) -> None:
        """Let the rank learn of the next store. Its connections break, and it never returns to an earlier one."""
        self._run.follow(rank)

    @precondition(lambda self: self._run.rare_events)
    @rule(rank=RUNNING, event=RARE_EVENTS)
    def rare_event(self, rank: int, event: str) -> None:
        """Inject a less common event that the model allows: say, the rank starts twice, wakes up, or loses a link."""
        self._run.schedule(event, rank)

    # --- Safety: in every state, also between the operations of one rule

    @invariant()
    def all_agree_on_one_decision(self) -> None:
        self._assert_holds("S1")

    @invariant()
    def no_iteration_is_skipped_or_repeated(self) -> None:
        self._assert_holds("S2")

    @invariant()
    def the_barrier_waits_for_every_live_rank(self) -> None:
        self._assert_holds("S3")

    @invariant()
    def exactly_the_participants_train(self) -> None:
        self._assert_holds("S4")

    @invariant()
    def no_rank_goes_back(self) -> None:
        self._assert_holds("S5")

    @invariant()
    def one_process_speaks_for_a_rank(self) -> None:
        self._assert_holds("S6")

    @invariant()
    def the_decision_knows_who_holds_the_model(self) -> None:
        self._assert_holds("S7")

    @invariant()
    def an_update_counts_only_if_every_step_worked(self) -> None:
        self._assert_holds("S8")

    @invariant()
    def the_last_holder_of_the_model_is_not_evicted(self) -> None:
        self._assert_holds("S9")

    @invariant()
    def two_groups_never_both_go_on(self) -> None:
        self._assert_holds("G1", "G2")

    @invariant()
    def no_arrival_is_overlooked(self) -> None:
        self._assert_holds("L1", "L2")

    @invariant()
    def old_keys_do_not_pile_up(self) -> None:
        self._assert_holds("L3")

    @invariant()
    def a_cut_link_fails_one_iteration_at_most(self) -> None:
        self._assert_holds("L4")

    @invariant()
    def your_properties_hold(self) -> None:
        self._assert_holds(*self._run.own_properties)

    @invariant()
    def the_library_does_what_the_model_does(self) -> None:
        self._assert_holds(LIBRARY)

    # --- Liveness

    @invariant()
    def the_job_never_hangs(self) -> None:
        self._assert_holds(HANG)

    def teardown(self) -> None:
        """Stop injecting faults, and check that the job reaches its last iteration with every live rank."""
        with self._ending() as passed:
            while passed and not self._run.is_over:
                self._run.run_without_faults()
                self._check_invariants()
