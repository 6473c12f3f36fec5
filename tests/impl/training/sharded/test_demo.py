"""`make demo-sharded`."""

import pytest
from examples.sharded import demo

CALM = [(position, 4) for position in range(1, demo.UPDATES)]
KILLED = [*CALM[:20], *((position, 2) for position in range(20, 30)), *CALM[29:]]


@pytest.mark.parametrize(
    ("attempts", "loss", "holding"),
    [
        (KILLED, 2.0, [True, True, True]),
        (CALM, 2.0, [False, True, True]),
        ([*KILLED[:30], *CALM], 2.0, [True, False, True]),
        (KILLED, 2.01, [True, True, False]),
    ],
    ids=["all hold", "no kill", "from the start", "other weights"],
)
def test_each_claim_of_the_demo_can_fail(attempts, loss, holding):
    assert [check.holds for check in demo.checks(attempts, loss, 2.0)] == holding


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("quick_processes")
def test_the_demo_trains_through_a_kill_to_the_loss_of_a_single_process(capsys):
    with pytest.raises(SystemExit) as ended:
        demo.main()
    told = capsys.readouterr().out
    assert not ended.value.code and told.count("rank 3 ended by SIGKILL") == 1, told
