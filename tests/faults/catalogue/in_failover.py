"""Faults in the store's failover, and in the ownership of the checkpoint folder."""

from tests.faults.fault import Fault

ELECTIONS = "impl/launcher/machines/test_elections.py::"
PLANNING = "impl/launcher/machines/test_planning.py::"
WITNESS = "impl/savepoints/checkpoints/test_witness.py::"
OWNERSHIP = "impl/savepoints/checkpoints/test_ownership.py::"
MODEL = "traces/training/test_failover.py::"
FORCED = "traces/training/test_forced_terms.py::"

# fmt: off
FAULTS: tuple[Fault, ...] = (
    Fault("launcher.failover.terms:is_majority",
        "(term.tiebreaker in side)", "1",
        "both halves of a job go on",
        (f"{ELECTIONS}test_any_two_quorums_intersect_also_with_a_spare_as_the_host",)),
    Fault("launcher.failover.terms:is_quorum",
        "not _may_use_witness(term, set(term.members) - side)", "True",
        "a majority and a minority with the folder both go on",
        (f"{ELECTIONS}test_any_two_quorums_intersect_also_with_a_spare_as_the_host",)),
    Fault("launcher.failover.terms:Term.needs_successor",
        "roster.iteration >= own.iteration", "True",
        "a frozen member makes an old crew the voters",
        (f"{ELECTIONS}test_an_application_of_an_earlier_crew_changes_no_term",)),
    Fault("launcher.failover.election:decide",
        "Role.FOLLOWER in answers.values()", "False",
        "one cut link moves the store",
        (f"{ELECTIONS}test_the_store_stays_while_some_machine_hears_its_host",)),
    Fault("launcher.failover.election:may_force",
        "not can_train(term, others)", "True",
        "a replacement and the old host both train",
        (f"{ELECTIONS}test_a_replacement_counts_only_if_the_old_host_cannot_be_training",)),
    Fault("launcher.failover.paxos:answer",
        "request.ballot < acceptor.promised", "False",
        "an acceptor breaks its promise",
        (f"{MODEL}test_runs_of_up_to_five_machines_with_many_faults_hold_and_the_library_takes_their_steps",)),
    Fault("launcher.failover.paxos:heard",
        "reply.accepted > proposal.highest", "False",
        "a term is chosen twice",
        (f"{MODEL}test_runs_of_up_to_five_machines_with_many_faults_hold_and_the_library_takes_their_steps",)),
    Fault("launcher.failover.paxos:Proposal.value",
        "self.adopted.forced == self.term.forced", "False",
        "a forced ballot fills a position that a quorum fills too",
        (f"{FORCED}test_the_branches_of_a_job_have_different_positions_in_the_model_and_the_library",)),
    Fault("launcher.failover.election:decide",
        "survey.nonce", "1",
        "two forced terms share a position",
        (f"{FORCED}test_the_branches_of_a_job_have_different_positions_in_the_model_and_the_library",)),
    Fault("launcher.failover.voter:Voter.fence",
        "self.me.member not in latest.members", "False",
        "a machine that was left out writes checkpoints",
        (f"{WITNESS}test_a_write_does_not_count_if_the_job_goes_on_without_its_machine_meanwhile",)),
    Fault("savepoints.checkpoints.ownership:verdict",
        "seen.renewed and not gives_way", "False",
        "a second job waits for a running one, and resumes its result",
        (f"{OWNERSHIP}test_a_job_that_renews_its_lease_keeps_the_folder_and_is_named",)),
    Fault("savepoints.checkpoints.ownership:Owner.check_running",
        "self.ended", "False",
        "a machine that wakes after the end trains again",
        (f"{WITNESS}test_the_folder_gives_no_vote_to_a_job_that_has_ended_or_lost_it",)),
    Fault("launcher.lifecycle.planning:_may_be_stale",
        "len(present) < len(reports)", "False",
        "old memory wins over a newer checkpoint",
        (f"{PLANNING}test_old_memory_wins_neither_over_a_newer_checkpoint_nor_over_a_folder_that_cannot_be_read",)),
)
