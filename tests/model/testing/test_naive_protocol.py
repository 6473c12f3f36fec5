"""A user repairs the naive protocol step by step, and each search shows the next flaw."""

import pytest

from coxless_model import CounterexampleError, Model, Scenario
from coxless_model.runs.opening import open_trace


def compare_and_swap(step):
    _, key, rank = step.operation
    return step.replace(operation=("compare_set", key, "", rank))


def own_key(step):
    kind, key, *arguments = step.operation
    return step.replace(operation=(kind, (*key, step.iteration), *arguments))


ON_REUSED_KEYS = (
    *("signal_arrival", "read_arrived", "read_consensus"),
    *("signal_global_iteration_ready", "await_ready", "read_ready"),
)
REPAIRED = {"set_consensus": lambda step: own_key(compare_and_swap(step)), **dict.fromkeys(ON_REUSED_KEYS, own_key)}


def failure(tmp_path, **options):
    with pytest.raises(CounterexampleError) as raised:
        Model(protocol="naive", **options).search(output=tmp_path)
    return raised.value


def test_with_a_compare_and_swap_a_second_rank_wins_only_after_the_clean_up(tmp_path):
    before, after = failure(tmp_path), failure(tmp_path, variants={"set_consensus": compare_and_swap})
    assert (before.property, after.property) == ("S1", "S1")
    assert "delete_key(consensus)" not in str(before)
    first, between, second = str(after).split("← changed by the variant")
    assert "delete_key(consensus)" in between
    assert "rank 0: compare_set(consensus" in first and "rank 1: compare_set(consensus" in between
    assert "is the first that the variant of set_consensus changes. The usual call is set(consensus" in second


def test_with_keys_for_each_iteration_it_holds_until_the_winner_crashes(tmp_path):
    assert Model(protocol="naive", variants=REPAIRED).search(liveness=True) > 100
    error = failure(tmp_path, iterations=1, crashes=1, variants=REPAIRED)
    assert error.property == "L1" and "crashes" in str(error)


def test_a_users_property_sees_the_counter_and_the_ranks(tmp_path):
    def all_are_at_the_counter(job):
        return set(job.taking_part.values()) == {job.iteration}

    error = failure(tmp_path, variants=REPAIRED, properties=[all_are_at_the_counter])
    assert error.property == "all_are_at_the_counter"
    assert "it fails in iteration 1, with the participants [0, 1]" in str(error)


@pytest.mark.slow
def test_hypothesis_finds_a_flaw_behind_the_compare_and_swap(tmp_path):
    model = Model(protocol="naive", variants={"set_consensus": compare_and_swap})
    with pytest.raises(CounterexampleError, match="changed by the variant"):
        model.run_hypothesis(seed=1, output=tmp_path)


@pytest.mark.parametrize("variants", [{}, {"set_consensus": compare_and_swap}, REPAIRED])
def test_a_scenario_advances_through_a_crash_and_a_restart(variants):
    scenario = Scenario(3, protocol="naive", variants=variants).advance(2).crash(1).advance()
    assert (scenario.state.iteration, scenario.state.participants) == (3, (0, 2))
    scenario.restart(1).advance()
    assert (scenario.state.participants, scenario.state.taking_part) == ((0, 1, 2), {0: 4, 1: 4, 2: 4})


@pytest.mark.parametrize("ranks", [2, 3])
def test_the_scenario_of_a_dead_winner_hangs_and_its_trace_opens(ranks, tmp_path):
    scenario = Scenario(ranks, protocol="naive", output=tmp_path).crash(1, before="increment_global_iteration")
    with pytest.raises(CounterexampleError, match="wait for ever") as raised:
        scenario.advance()
    assert open_trace(str(raised.value.path)).file.broken == "L1"


def test_ranks_that_poll_for_a_lost_arrival_violate_progress(tmp_path):
    elsewhere = {"signal_arrival": own_key}
    with pytest.raises(CounterexampleError, match="repeat for ever"):
        Scenario(3, protocol="naive", variants=elsewhere, output=tmp_path).advance()


def test_a_suspected_rank_is_left_out_though_it_is_alive(tmp_path):
    with pytest.raises(CounterexampleError, match="decided before a live rank has arrived"):
        Scenario(3, protocol="naive", output=tmp_path).advance().suspect(1).advance()


def changed(name, **parts):
    return lambda: Scenario(2, protocol="naive", variants={name: lambda step: step.replace(**parts)}).advance()


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda: Model(protocol="naiv"), "unknown protocol 'naiv'; did you mean naive"),
        (lambda: Model(variants={"set_consensus": own_key}), "that is a step of protocol='naive'"),
        (lambda: Model(protocol="naive", lost_replies=1), "the faults are crashes, restarts, skews"),
        (lambda: Model(protocol="naive", min_ranks=2), "knows no min_ranks"),
        (lambda: Scenario(2, protocol="naive").lose_store(), "its faults are crash, restart and suspect"),
        (lambda: Scenario(2, protocol="naive").crash(0, before="catch_up").advance(), "cannot happen"),
        (lambda: Scenario(2, protocol="naive").crash(0).crash(1).advance(), "restart one"),
        (changed("set_consensus", operation=("set", ("winner",), 0)), "or add numbers to it"),
        (changed("set_consensus", operation=("set", ("consensus",), "me")), "which this key cannot hold"),
        (changed("set_consensus", operation=("barrier", ("consensus",), 2)), "count with add"),
        (changed("send_heartbeat", operation=("read", ("consensus",))), "change only its reply"),
        (changed("read_arrived", reply=len), "which is none that read gives"),
    ],
)
def test_what_the_naive_protocol_cannot_do_is_refused_with_the_way_out(call, words):
    with pytest.raises((TypeError, ValueError), match=words):
        call()
