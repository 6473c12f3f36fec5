"""Faults in naming the rank that has died, hangs, is slow, or drifts."""

from tests.project.faults.fault import Fault

DECISIONS = "impl/savepoints/launcher/health/test_decisions.py::"
DEATHS = "impl/runtime/test_deaths.py::"
WATCH = "impl/runtime/test_death_watch.py::"
LINKS = "impl/training/health/test_links.py::"
JOBS = "impl/savepoints/launcher/health/test_jobs.py::"

# The formatter would need twice as many lines.
# fmt: off
FAULTS: tuple[Fault, ...] = (
    Fault("savepoints.launcher.drivers.health.stalls:find",
        "each.still >= seconds and each.activity is not Activity.LAUNCHER", "each.still >= seconds",
        "a rank that waits for a transfer of its launcher is called hung",
        (f"{DECISIONS}test_the_rank_that_the_others_wait_for_is_named",)),
    Fault("savepoints.launcher.drivers.health.stragglers:observed",
        "all(each.costs[rank] > MUCH for each in windows)", "any(each.costs[rank] > MUCH for each in windows)",
        "one evaluation makes rank 0 a straggler",
        (f"{DECISIONS}test_an_hour_without_a_straggler_names_none",)),
    Fault("savepoints.launcher.drivers.health.replicas:find",
        "len(most) > len(others[0])", "True",
        "of two replicas that differ, the second is blamed",
        (f"{DECISIONS}test_the_replica_that_differs_from_most_of_its_group_is_named",)),
    Fault("savepoints.launcher.drivers.answers:Answers._compare_replicas",
        "self.wait(start, lambda: False)", "pass",
        "with --exact, a final savepoint that has drifted replaces the last good checkpoint",
        (f"{JOBS}test_exact_stops_at_a_drift_and_keeps_the_savepoint_before",)),
    Fault("savepoints.rank.state.replicas:Replicas.stepped",
        "self.local.add(number)", "pass",
        "--exact stops local SGD",
        (f"{JOBS}test_replicas_that_differ_on_purpose_raise_no_alarm",)),
    Fault("runtime.peers.deaths:after",
        "contact.end is End.CLOSED", "contact.end is not End.UNANSWERED",
        "a firewall that resets a connection makes a live rank suspect",
        (f"{DEATHS}test_only_an_orderly_close_that_no_answer_follows_is_a_suspicion",)),
    Fault("runtime.peers.deaths:DeathWatch._watch",
        "self._reported.get(each.rank) != each", "True",
        "a bad network drops a live rank again and again",
        (f"{DEATHS}test_a_live_rank_is_dropped_only_once_however_often_its_connections_are_closed_and_refused",)),
    Fault("runtime.peers:Peers.goes_on_without",
        "may_evict(self._state)", "True",
        "a wrong report makes a joiner go on without the last holder",
        (f"{DEATHS}test_a_rank_without_the_state_does_not_go_on_without_its_holder_because_of_a_report",)),
    Fault("runtime.peers.reports:report_on",
        "text.removesuffix(_SILENT) != f'{member} {heartbeat}'", "not text.startswith(str(member))",
        "a wrong report stays for ever",
        (f"{DEATHS}test_a_heartbeat_voids_a_wrong_report",)),
    Fault("runtime.peers.deaths:_Watch._hear",
        "self._heartbeats.forget_all_but(set())", "pass",
        "short outages add up, and drop a live rank",
        (f"{WATCH}test_nobody_is_reported_whose_kernel_or_heartbeat_gets_through",)),
    Fault("runtime.peers.deaths:_Watch._run",
        "not self._probe()", "False",
        "a machine that vanishes while its line is broken takes the heartbeat timeout",
        (f"{WATCH}test_a_machine_that_vanishes_is_reported_a_heartbeat_interval_after_its_line_falls_silent",)),
    Fault("runtime.peers.links:_close_in_child",
        "listener._accepted", "()",
        "a worker that outlives its rank hides the death",
        (f"{LINKS}test_a_line_is_closed_with_its_listener_although_a_forked_child_lives_on",)),
)
# fmt: on
