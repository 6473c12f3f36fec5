"""The notices between launchers."""

import math
from dataclasses import replace

from coxless.savepoints.launcher.lifecycle import control, notices
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.notices import Halt, Obstacle, Status
from coxless.savepoints.launcher.lifecycle.state import GroupPhase, RankTimes
from coxless.savepoints.machine import NEVER
from tests.impl.savepoints.launcher.states import (
    MACHINES,
    SAVED,
    after,
    begins_after,
    effects,
    later,
    training,
    with_ranks,
    with_round,
)

STATUS = Status(NEVER, False, False, None, False, (), False, 0)


def sent(state):
    return [each.notice for each in effects(control.next_task, state)]


def answered(state, notice, status=STATUS):
    return control.answered(state.with_control(task=do.Send("start 5", notice)), status)


def received(state, notice):
    return after(control.received, state, on.Received("start 5", notice))


def test_a_link_that_stays_cut_for_the_heartbeat_timeout_ends_the_start():
    state, seen = training(), []
    for seconds in (0.5, None, 9.0, 9.0, 1.5, 0.5, 0.0):
        state = control.link_probed(state, on.LinkProbed("start 5", seconds))
        seen.append((state.training.cut_for, state.training.halt))
    assert seen == [*((each, None) for each in (1.5, 0, 3, 6, 8.5, 10)), (11, Halt())]


def test_what_belongs_to_another_start_is_ignored():
    state = training()
    for start in ("start 4", "start 6"):
        assert control.link_probed(state, on.LinkProbed(start, 9.0)) == state
        assert control.answered(state.with_control(task=do.Send(start, notices.Poll())), None) == state
        assert after(control.received, state, on.Received(start, notices.EndStart(Halt()))) == state
        assert control.answer(state, start, notices.Poll()).obstacle is Obstacle.START_ENDED


def test_an_unanswered_notice_is_repeated_for_two_heartbeat_timeouts():
    state = answered(training().with_rounds(last_wanted=True), notices.WantLast(), None)
    assert begins_after(0.1, state, sent) and begins_after(20, state, lambda it: control.unheard(it).training.halt)
    assert effects(control.next_task, later(state, 1))[0].peer == MACHINES[0]
    assert not sent(later(answered(state, notices.WantLast()), 1))


def test_a_fence_is_followed_by_a_request_for_the_tick_after_the_foremost():
    state = received(with_ranks(training(0), 1, tick=1453), notices.Fence(last=False))
    status = control.answer(state, "start 5", notices.Fence(last=False))
    fenced, refused = (answered(state, notices.Fence(last=False), each) for each in (status, STATUS))
    assert (sent(fenced), fenced.control.not_before) == ([notices.Request(1454)], 1000)
    assert (sent(refused), refused.control.not_before) == ([notices.Request(NEVER)], 1000.1)


def test_only_the_first_machine_fences_and_repeats_a_last_fence_that_some_have_missed():
    assert [sent(training(n).with_ring(has_joiner=True)) for n in (0, 1)] == [[notices.Fence(last=True)], []]
    request = notices.Request(1500, last=True, urgent=True)
    state = received(received(training(0), notices.WantLast()), request).with_rounds(next_at=1e6)
    assert not sent(answered(state, request))
    assert sent(later(answered(state, request, None), 1)) == [notices.Fence(last=True)]
    assert [sent(training(n).with_rounds(last_taken=True)) for n in (0, 1)] == [[notices.EndStart(Halt())], []]


def test_polls_are_spaced_by_the_size_of_the_job():
    assert begins_after(0.08, answered(training(0).with_group(phase=GroupPhase.FINISHED), notices.Poll()), sent)
    assert not sent(training(1).with_group(phase=GroupPhase.FINISHED))


def test_a_checkpoint_begins_when_no_machine_rests():
    state = training(0, checkpoints=True)
    assert begins_after(3, answered(state, notices.Poll(), replace(STATUS, resting=True)), sent)
    assert sent(answered(state, notices.Poll())) == [notices.Archive(SAVED)]
    assert not sent(training(1, checkpoints=True))
    assert sent(state.with_checkpoints(complete=SAVED)) == [notices.Archived(SAVED)]
    assert not sent(received(state, notices.Archived(SAVED._replace())))


def test_a_prompt_is_told_once_a_second_if_there_are_other_machines():
    def told(state):
        return sent(state.with_group(times=(RankTimes(0, 0, prompt_at=state.now),)))

    assert begins_after(1, answered(training(1, 2), notices.AtPrompt()), told) and not told(training(0, 1))


def test_fingerprints_go_once_to_the_next_machine_of_the_ring():
    for place, machines, peers in ((1, 4, [2]), (2, 4, [3]), (3, 4, [0]), (0, 2, [1]), (0, 1, [])):
        state = training(place, machines).with_checkpoints(fingerprinted=(7400,))
        assert effects(control.next_task, state) == [do.SendFingerprints("start 5", 7400, MACHINES[n]) for n in peers]
        assert not sent(control.answered(after(control.next_task, state), None))


def test_a_stop_skips_a_slow_mirror_of_a_round_that_is_whole_everywhere():
    def halt(state, tick=1500):
        return answered(state, notices.Poll(), replace(STATUS, whole=(tick, ""))).training.halt

    state = with_round(training(), last=True).with_stop(since=999.0)
    assert begins_after(1, state, lambda it: halt(it) == Halt(whole=1500))
    assert halt(later(state, 2), 1499) is halt(later(state, 2), 1501) is None
    assert halt(later(state, 2).with_stop(since=math.inf)) is None
    assert [control.halted(state, Halt(whole=n)).rounds.facts.confirmed for n in (1499, 1500, 1501)] == [0, 1, 0]


def test_a_machine_remembers_three_announced_steps_and_the_ticks_that_others_expect():
    state = with_round(training())
    for tick in (1499, 1500, 1501, 1502):
        state = received(received(state, notices.Announce(tick, tick - 1000)), notices.Expect(tick))
    assert dict(state.rounds.announced) == {1500: 500, 1501: 501, 1502: 502}
    assert received(state, notices.Expect(1502)).rounds.expected == {1499, 1501, 1502}


def test_the_status_tells_of_reads_and_of_silent_machines():
    state = training(2).with_group(read_at=1000.0)
    assert begins_after(5, state, lambda it: not control.answer(it, "start 5", notices.Poll()).reading)
    polls = [answered(state, notices.Poll(), replace(STATUS, silent=(place,))) for place in (1, 2, 3)]
    assert [each.group.others_silent for each in polls] == [True, False, True]
    one = Status(5, True, True, (1, ""), True, (1,), True, 2)
    other = Status(7, False, False, (2, ""), False, (2, 3), False, 1)
    assert one.reduced(other) == Status(7, False, True, None, True, (1, 2), True, 1)
    assert other.reduced(one).whole is None
