"""The checks of the elastic soak pass a good log, and each refuses a log with its violation."""

import pytest
from bench.soak import orders
from bench.soak.elastic.checks import EVERY, RANKS, STALL, violations

STEPS = list(range(3 * EVERY))
KILLED = {"event": "rank_exited", "code": None, "signal": 9}


def log(steps, pause=0.1):
    return [
        {"t": place * pause, "event": "finished" if step < 0 else "step", "rank": rank, "step": step, "digest": step}
        for place, step in enumerate([*steps, -1])
        for rank in range(RANKS)
    ]


def test_a_rollback_to_the_checkpoint_is_no_violation():
    assert violations(log(STEPS[: 2 * EVERY] + STEPS[EVERY:]), log(STEPS), [KILLED]) == {}


@pytest.mark.parametrize(
    ("check", "lines", "event"),
    [
        ("as the unmodified script", log(STEPS[:5] + STEPS[6:]), KILLED),
        ("as the unmodified script", log(STEPS)[:-1], KILLED),
        ("as the unmodified script", [log(STEPS)[0] | {"digest": "another"}, *log(STEPS)], KILLED),
        ("bounded rollback", log(STEPS + STEPS), KILLED),
        ("progress", log(STEPS, pause=STALL + 1), KILLED),
        ("all end well", log(STEPS), KILLED | {"signal": 6}),
    ],
)
def test_each_check_can_fail(check, lines, event):
    assert list(violations(lines, log(STEPS), [event])) == [check]


def test_an_order_is_obeyed_once(tmp_path):
    told = []
    orders.give(tmp_path / "order", "error", 0.0)
    with pytest.raises(orders.InjectedError):
        orders.obey(tmp_path / "order", lambda *what: told.append(what))
    orders.obey(tmp_path / "order", lambda *what: told.append(what))
    assert told == [("error", 0.0)]
