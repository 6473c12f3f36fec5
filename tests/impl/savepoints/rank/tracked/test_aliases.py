"""A named value stays the object that the script's other variables refer to, in both modes of state."""

import copy
import signal
import weakref
from collections import Counter, OrderedDict

import pytest
import torch

from coxless.savepoints.rank.state.aliases import Aliases
from tests.impl.savepoints.rank.tracked.kit import calm, disturbed, parts, untracked, update

pytestmark = pytest.mark.slow


def train(track, fault, script):
    """The script gets `track`, a loader, and a function for one step, in some of which a fault strikes."""
    model, optimizer, loader = parts()

    def step(epoch, number, batch):
        update(model, optimizer, batch)
        if (epoch, number) in ((0, 2), (1, 1), (1, 2)):
            fault(epoch, number)

    return repr(script(lambda **named: track(model, optimizer, loader, **named), model, loader, step))


def average_of_a_module(track, model, loader, step):
    average = copy.deepcopy(model[0])
    state = track(ema=average.state_dict())
    for epoch in state.range(2):
        for number, batch in state.enumerate(loader):
            step(epoch, number, batch)
            state.ema["bias"].lerp_(model[0].bias.detach(), 0.5)
    return average.bias.tolist(), state.ema["bias"].tolist()


def written_through_either_name(track, model, loader, step):
    count, seen, kinds = torch.zeros(1), [], Counter()
    state = track(stats=(count, {"seen": seen}), kinds=kinds)
    for epoch in state.range(2):
        for number, batch in state.enumerate(loader):
            step(epoch, number, batch)
            count.add_(1)
            state.stats[1]["seen"].append(number)
            kinds[number] += 1
    return state.stats, state.kinds, count, seen, kinds


def read_from_the_state(track, model, loader, step):
    state = track(history=[], curves={})
    history, curve = state.history, state.curves.setdefault("loss", [])
    for epoch in state.range(2):
        for number, batch in state.enumerate(loader):
            step(epoch, number, batch)
            history.append(number)
            curve.append(epoch)
    return state.history, state.curves, history, curve


def made_in_each_epoch(track, model, loader, step):
    state = track(rows=[], total=None)
    for epoch in state.range(2):
        row = []
        state.rows.append(row)
        state.total = total = torch.zeros(())
        for number, batch in state.enumerate(loader):
            step(epoch, number, batch)
            row.append(number)
            total += 1
    return state.rows, state.total


def swapped_and_replaced(track, model, loader, step):
    zero, first, second = torch.zeros(()), torch.zeros(()), torch.ones(())
    state = track(sums=[zero] * 3, pair=[first, second], recent=OrderedDict(a=1, b=2))
    for epoch in state.range(2):
        for number, batch in state.enumerate(loader):
            step(epoch, number, batch)
            state.sums[number] = state.sums[number] + number + 1
            state.pair.reverse()
            state.pair[0].add_(10**number + epoch)
            state.recent.move_to_end("ab"[number % 2])
    return state.sums, state.pair, state.recent, zero, first, second


def shared_within_the_state(track, model, loader, step):
    state = track(all=[], last=None)
    for epoch in state.range(2):
        for number, batch in state.enumerate(loader):
            step(epoch, number, batch)
            if number == 0:
                state.last = []
                state.all.append(state.last)
            state.last.append(number)
    return state.all


def taken_from_the_state_as_views(track, model, loader, step):
    total = torch.zeros(2)
    state = track(parts={"first": total[:1]}, best=model.state_dict())
    parts, initial = state.parts, model[0].bias.tolist()
    for epoch in state.range(2):
        for number, batch in state.enumerate(loader):
            step(epoch, number, batch)
            parts["first"].add_(1)
    return total, state.parts, initial, state.best["0.bias"].tolist()


def appended_before_each_loop(track, model, loader, step):
    state = track(runs=[], rows=[[]])
    run = []
    state.runs.append(run)
    for epoch in state.range(2):
        row = state.rows[-1]
        for number, batch in state.enumerate(loader):
            step(epoch, number, batch)
            run.append(number)
            row.append(epoch)
        state.rows.append([])
    return state.runs, state.rows


def variables_of_the_innermost_loop(track, model, loader, step):
    buffers = [], []
    state = track(rows=[], active=None)
    for epoch in state.range(2):
        for number, batch in state.enumerate(loader):
            step(epoch, number, batch)
            if number == 0:
                row, state.active = [], buffers[epoch]
                state.rows.append(row)
            row.append(number)
            state.active.append(number)
    return state.rows, buffers


def copied_after_track(track, model, loader, step):
    total = torch.zeros(1)
    state = track(total=total)
    initial = total.item()
    for epoch in state.range(2):
        for number, batch in state.enumerate(loader):
            step(epoch, number, batch)
            state.total += 1
    return initial, total


def views(track, model, loader, step):
    base, scale = torch.zeros(4), torch.ones(1)
    with torch.inference_mode():
        table = torch.ones(2)
    state = track(views={"odd": base[1::2], "wide": scale.expand(2), "table": table})
    for epoch in state.range(2):
        for number, batch in state.enumerate(loader):
            step(epoch, number, batch)
            scale.mul_(2)
            state.views["odd"].add_(state.views["wide"] + state.views["table"])
    return base, scale, state.views


def assigned_into_a_list_that_grows(track, model, loader, step):
    state = track(rows=[None, None])
    first, second, last = [], [], []
    state.rows[0], state.rows[1] = first, second
    state.rows.append(last)
    for epoch in state.range(2):
        for number, batch in state.enumerate(loader):
            step(epoch, number, batch)
            first.append(number)
            second.append(-number)
            last.append(epoch)
            state.rows.append([])
    return state.rows


def appended_before_and_behind_a_loop(track, model, loader, step):
    state = track(rows=[])
    for epoch in state.range(2):
        state.rows.append(row := [])
        for number, batch in state.enumerate(loader):
            step(epoch, number, batch)
            row.append(number)
        state.rows.append({"epoch": epoch})
    return state.rows


def views_of_the_innermost_loop(track, model, loader, step):
    total = torch.zeros(4)
    state = track(total=total, part=None, pair=None, best=None)
    for epoch in state.range(2):
        for number, batch in state.enumerate(loader):
            step(epoch, number, batch)
            if (epoch, number) == (0, 0):
                state.part, state.best = state.total[1::2], model.state_dict()
                state.pair = [torch.arange(6.0).view(2, 3)]
                state.pair = [state.pair[0].t()[1:], state.pair[0][1]]
            state.part.add_(1)
            state.pair[1].mul_(2)
    return total, state.part, state.pair, state.best["0.bias"].tolist()


ALL_NAMED = [
    *(average_of_a_module, written_through_either_name, read_from_the_state, made_in_each_epoch, swapped_and_replaced),
    *(shared_within_the_state, taken_from_the_state_as_views, appended_before_each_loop, views),
    *(assigned_into_a_list_that_grows, appended_before_and_behind_a_loop, views_of_the_innermost_loop),
]
both_modes = pytest.mark.parametrize("mode", ["explicit", "inferred"])


@pytest.mark.parametrize(
    ("mode", "script"),
    [
        *(pytest.param("explicit", each, marks=[pytest.mark.long] * (n > 2)) for n, each in enumerate(ALL_NAMED)),
        *(("inferred", each) for each in (*ALL_NAMED, variables_of_the_innermost_loop, copied_after_track)),
    ],
)
def test_each_name_ends_with_the_value_of_the_unmodified_script(script, mode, monkeypatch, warned):
    monkeypatch.setenv("COXLESS_STATE", mode)
    assert disturbed(train, script, max_attempts=2) == train(untracked, calm, script)
    assert warned() == []


@both_modes
def test_what_a_skipped_loop_has_added_is_not_taken_for_a_list_of_the_code_behind_it(mode, monkeypatch):
    def script(track, fault):
        state = track(rows=(rows := [None]))
        for _ in state.range(1):
            for _ in state.range(2):
                rows.append(["first"])
                break  # no savepoint has seen that list
            state.rows[0] = row = []
            for step in state.range(3):
                fault(step // 2)
                row.append(step)
        return state.rows

    monkeypatch.setenv("COXLESS_STATE", mode)
    assert disturbed(script) == [[0, 1, 2], ["first"]]


@both_modes
@pytest.mark.parametrize("index", [0, 1])
@pytest.mark.usefixtures("inexact")
def test_a_set_up_that_adds_fewer_lists_writes_into_no_other_and_says_so(index, mode, monkeypatch, warned):
    def script(track, fault):
        state = track(rows=[])
        is_first, row = not state.rows, []
        state.rows.append(row)
        if is_first:
            state.rows.insert(index, ["header"])
        for step in state.range(4):
            fault(step // 3)
            row.append(step)
        return state.rows[index], len(state.rows)

    monkeypatch.setenv("COXLESS_STATE", mode)
    assert disturbed(script) == (["header"], 2)
    assert any("another number of lists, dicts or tensors to `state.rows`" in each for each in warned())


def counting(track, fault, steps, gain):
    settings, seen = {"gain": gain, "total": 0}, []
    state = track(settings=settings, seen=seen)
    for step in state.range(steps):
        settings["total"] += settings["gain"]
        seen.append(step)
    return state.settings, state.seen, state.settings is settings and state.seen is seen


@pytest.mark.parametrize(("mode", "gain", "total"), [("inferred", 10, 22), ("explicit", 1, 4)])
def test_an_edit_of_a_named_variable_applies_only_with_inferred_state(mode, gain, total, monkeypatch, tmp_path):
    monkeypatch.setenv("COXLESS_STATE", mode)
    disturbed(counting, 2, 1, checkpoint=tmp_path)
    assert disturbed(counting, 4, 10, checkpoint=tmp_path) == ({"gain": gain, "total": total}, [0, 1, 2, 3], True)


@both_modes
def test_a_value_that_is_reset_stays_the_scripts_object(mode, monkeypatch, tmp_path):
    monkeypatch.setenv("COXLESS_STATE", mode)
    disturbed(counting, 2, 1, checkpoint=tmp_path)
    monkeypatch.setenv("COXLESS_RESET", "state.seen")
    assert disturbed(counting, 4, 1, checkpoint=tmp_path)[1:] == ([2, 3], True)


def test_a_checkpoint_without_identities_gives_copies_and_says_so(monkeypatch, tmp_path, warned):
    with monkeypatch.context() as released:
        released.setattr(Aliases, "state_dict", lambda _: None)
        disturbed(counting, 2, 1, checkpoint=tmp_path)
    assert disturbed(counting, 2, 1, checkpoint=tmp_path) == ({"gain": 1, "total": 2}, [0, 1], False)
    assert sum("`state.seen` is now a separate copy" in each for each in warned()) == 1


def test_a_stop_flag_that_a_signal_handler_sets_in_a_named_value_does_not_stop_the_next_launch(tmp_path):
    def script(track, fault, steps):
        state = track(flags=(flags := {"stop": False}), seen=[])
        signal.signal(signal.SIGUSR1, lambda *_: flags.update(stop=True))
        for step in state.range(steps):
            state.seen.append(flags["stop"])
            if not step:
                signal.raise_signal(signal.SIGUSR1)
        signal.signal(signal.SIGUSR1, signal.SIG_DFL)
        return state.seen, state.flags

    assert disturbed(script, 2, checkpoint=tmp_path) == ([False, True], {"stop": True})
    assert disturbed(script, 3, checkpoint=tmp_path) == ([False, True, False], {"stop": False})


@pytest.mark.usefixtures("inexact")
def test_a_view_whose_base_has_another_layout_in_the_next_launch_is_reported(tmp_path, warned):
    def script(track, fault, steps, stride):
        state = track(total=torch.zeros(4)[::stride][:2], first=None)
        for step in state.range(steps):
            state.first = state.first if step else state.total[:1]
            state.first += 1
        return state.first.tolist()

    disturbed(script, 2, 1, checkpoint=tmp_path)
    assert disturbed(script, 3, 2, checkpoint=tmp_path) == [3]
    assert any("`state.first` was a view of another tensor" in each for each in warned())


@pytest.mark.usefixtures("inexact")
def test_two_variables_that_cannot_be_one_object_again_are_reported(warned):
    def script(track, fault):
        given = []
        state = track(log=given)
        taken = state.log
        for step in state.range(3):
            fault(step // 2)
            taken.append(step)
        return given, taken

    disturbed(script)
    assert any("two variables for `state.log`" in each for each in warned())


@both_modes
def test_a_replaced_tensor_is_released_at_the_next_savepoint(mode, monkeypatch):
    def script(track, fault):
        state, freed = track(last=None), []
        state.local("freed")
        for _ in state.range(4):
            state.last = torch.zeros(2)
            freed.append(weakref.ref(state.last))
        return [each() is None for each in freed]

    monkeypatch.setenv("COXLESS_STATE", mode)
    assert disturbed(script)[:2] == [True, True]
