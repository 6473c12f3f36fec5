"""The ways in which a job on `DataParallel` ends without its last checkpoint, each beside its way out."""

import signal
import threading

import pytest
import torch

from coxless.training import DataParallel
from coxless.training.driver import journal
from tests.impl.training.loops.returning import dies, job
from tests.impl.training.ranks import TIMEOUT, Crew, Harbour, build_with_sgd, leave, loss_of, rows_at, together
from tests.impl.training.restart.test_checkpoints import positions
from tests.impl.training.restart.test_restart import written

pytestmark = pytest.mark.usefixtures("loopback")
TOTAL, STOP = 9, 3


def learn(trainer, step):
    loss_of(trainer.model, step.shard(rows_at(step.position))).backward()


def plain_torch(updates):
    model, optimizer = build_with_sgd(0)
    for position in range(updates):
        optimizer.zero_grad()
        loss_of(model, rows_at(position)).backward()
        optimizer.step()
    return model.state_dict()


@pytest.fixture
def default_sigterm():
    before = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGTERM, before)


@pytest.mark.usefixtures("default_sigterm")
def test_a_handler_of_the_script_that_exits_saves_no_checkpoint(store, tmp_path):
    def train():
        for step in trainer.steps(TOTAL):
            if step.position == STOP:
                signal.raise_signal(signal.SIGTERM)
            learn(trainer, step)

    def exit_at_once(*_):
        raise SystemExit(1)

    signal.signal(signal.SIGTERM, exit_at_once)
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build_with_sgd(0), checkpoint=tmp_path)
    with pytest.raises(SystemExit) as ended:
        train()
    trainer._driver.close(ended.value)
    written()
    assert (trainer.position, positions(tmp_path)) == (STOP, [])


@pytest.mark.usefixtures("default_sigterm")
def test_a_training_outside_the_main_thread_leaves_sigterm_to_kill_the_process(store, tmp_path):
    def train():
        trainer = DataParallel(Crew(Harbour(store, 1), 0), *build_with_sgd(0), checkpoint=tmp_path)
        for step in trainer.steps(1):
            learn(trainer, step)
            action = signal.getsignal(signal.SIGTERM)
        leave(trainer)
        return action

    assert together([train]) == [signal.SIG_DFL]


@pytest.mark.usefixtures("default_sigterm")
@pytest.mark.parametrize("in_main_thread", [True, False], ids=["main thread", "another thread"])
def test_a_handler_that_sets_a_flag_for_a_break_saves_a_checkpoint(store, tmp_path, in_main_thread):
    def train():
        trainer = DataParallel(Crew(Harbour(store, 1), 0), *build_with_sgd(0), checkpoint=tmp_path)
        for step in trainer.steps(TOTAL):
            if trainer.reported.any("stop"):
                break
            if step.position == STOP - 1:
                signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
                assert asked.wait(30)
            learn(trainer, step)
            step.report(stop=asked.is_set())
        leave(trainer)
        return trainer.position

    asked = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: asked.set())
    assert ([train()] if in_main_thread else together([train])) == [STOP]
    (path,) = tmp_path.glob("position-*.pt")
    torch.testing.assert_close(torch.load(path)["model"], plain_torch(STOP))


def test_the_last_checkpoint_of_a_large_changed_state_dies_with_its_writer_and_a_file_of_once_does_not(
    store, tmp_path, monkeypatch, caplog
):
    def script(crew):
        trainer = DataParallel(crew, *build_with_sgd(0), timeout=TIMEOUT, checkpoint=folder)
        for step in trainer.steps(TOTAL):
            if step.position == STOP:
                dies(crew, 0)
                break
            learn(trainer, step)
        trainer.model[0].bias.detach().zero_()
        trainer.once(torch.save, trainer.model.state_dict(), final)
        leave(trainer)

    monkeypatch.setattr(journal, "COPIED_BYTES", 0)  # so this state counts as large
    folder, final = tmp_path / "checkpoints", tmp_path / "final.pt"
    job(store, 2, script, returns=False)
    assert positions(folder) == []
    assert f"has ended at position {STOP}, and the newest checkpoint" in caplog.text
    torch.testing.assert_close(torch.load(final), plain_torch(STOP) | {"0.bias": torch.zeros(8)})
