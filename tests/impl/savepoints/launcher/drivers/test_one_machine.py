"""All drivers of a launcher together, with real slots and folders. The test is its only rank, and there is no store."""

import errno
import os
from contextlib import closing
from functools import partial
from unittest.mock import Mock

import pytest
import torch

from coxless.errors import StoreUnreachableError
from coxless.runtime.config import Settings
from coxless.savepoints import calls
from coxless.savepoints.images import File, Image
from coxless.savepoints.launcher.drivers import driver as driver_module
from coxless.savepoints.launcher.drivers import keeper as keeper_module
from coxless.savepoints.launcher.drivers.cluster import alone
from coxless.savepoints.launcher.drivers.server import Peer as Caller
from tests.impl.savepoints.handmade_slots import fill


class Launch:
    def __init__(self, job, clock, **fields):
        self.lines, self._clock = [], clock
        self.keeper = keeper_module.Keeper(
            job._replace(ranks=range(1), world_size=1, record=lambda kind, **line: self.lines.append(line), **fields)
        )
        self._answer = partial(keeper_module.Server.call_args.args[0], Caller())
        self.welcome = self.ask(calls.Hello("0", "0", "1", False, seeded=True))

    def ask(self, call):
        answer, descriptors = self._answer(call)
        self.files = list(map(File, descriptors))
        return answer

    def save(self, step):
        grant = self.ask(calls.Ask(step, step, 1, True, False))
        self.ask(calls.Reserve(grant.slot, 9))
        fill(self.files[0].descriptor, grant.number, 0, {"w": torch.tensor([step])})
        self.ask(calls.Written({}, "", 0.5, 9, 1))
        self.ask(calls.Fingerprint(grant.number, {"loss": step}, True))
        self._clock.sleep(0.5)

    def resumed(self):
        self.ask(calls.Open(0))
        return Image.of_file(os.dup(self.files[0].descriptor), self.welcome.resume.number).tensor("/w").item()

    def close(self):
        self.keeper.close(bool, finished=False)


@pytest.fixture
def launch(job, clock, monkeypatch):
    monkeypatch.setattr(keeper_module, "Server", Mock())
    monkeypatch.setattr(alone, "connect", Mock(side_effect=StoreUnreachableError))
    return partial(Launch, job, clock)


def test_the_next_launch_resumes_the_last_savepoint_with_its_fingerprints(job, launch, caplog):
    with closing(launch()) as first:
        first.save(5)
        assert first.ask(calls.GetLast()).saved.step == first.keeper.driver.status()["checkpoint"] == 5
    assert not first.keeper.rescued and not caplog.messages
    with closing(launch(entropy=((0, "seed"),))) as second:
        assert second.resumed() == 5 and "stores no random seed" in caplog.text
        assert second.ask(calls.GetExpected(second.welcome.resume.number, 0)).entries == {"loss": 5}
        assert second.ask(calls.RollBack("ckpt_path")) == calls.RolledBack()
    assert [each.args[0] for each in job.report.mock_calls] == [
        "savepoint_committed",
        "checkpoint_saved",
        "checkpoint_loaded",
    ]
    assert (job.settings.checkpoint() / "rollbacks.json").exists()


def test_the_journal_has_the_life_of_a_savepoint_in_its_order(launch):
    with closing(launch()) as own:
        own.save(5)
    life = ["launcher", "start", "resume", "grant", "copied", "whole", "commit", "write", "release", "wrote", "left"]
    assert [each["what"] for each in own.lines if each.get("what") in life] == life
    assert all(each.get("whole", True) and each.get("complete", True) for each in own.lines)


def test_without_a_folder_the_state_is_rescued_and_a_launch_with_that_folder_resumes_it(job, launch):
    with closing(launch(settings=Settings({}))) as first:
        first.save(5)
        first.save(6)
    with closing(launch(settings=Settings({"COXLESS_CHECKPOINT": str(job.rescue)}))) as second:
        assert first.keeper.rescued and second.resumed() == 6


def test_a_slot_that_cannot_be_read_fails_its_savepoint_and_the_last_one_stays(launch, monkeypatch):
    with closing(launch()) as own:
        own.save(5)
        with monkeypatch.context() as patch:  # as when the slots are files, and their disk fails
            failing = Mock(side_effect=OSError(errno.EIO, "Input/output error"))
            patch.setattr(driver_module, "Image", Mock(of_file=failing))
            own.save(6)
        driver = own.keeper.driver
        assert driver.state.latest.step == 5 and "Input/output error" in driver.history.refusal
        own.save(7)
        assert driver.state.latest.step == 7


def test_a_folder_that_vanishes_is_named_and_the_state_is_rescued(job, launch, tmp_path, caplog):
    with closing(launch()) as own:
        job.settings.checkpoint().rename(tmp_path / "elsewhere")
        own.save(5)
        assert "is gone" in own.keeper.driver.history.unwritten and own.ask(calls.RollBack("")).failure
    assert own.keeper.rescued and "step 5 cannot be written" in caplog.text
