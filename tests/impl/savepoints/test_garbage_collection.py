"""The collector is paused for a savepoint, and the script's setting stays."""

import gc
from contextlib import ExitStack, suppress

import pytest

from coxless._internal.garbage import no_garbage_collection
from coxless.savepoints.rank.client import client
from tests.impl.savepoints.rank.tracked.kit import calm, disturbed, parts, update


@pytest.mark.parametrize("enabled", [True, False])
def test_the_setting_is_back_only_after_the_last_of_two_overlapping_pauses(enabled, request):
    request.addfinalizer(gc.enable if gc.isenabled() else gc.disable)
    (gc.enable if enabled else gc.disable)()
    savepoint = ExitStack()
    savepoint.enter_context(no_garbage_collection())
    with suppress(KeyError), no_garbage_collection():  # as the sampler's thread
        savepoint.close()
        assert not gc.isenabled()
        raise KeyError
    assert gc.isenabled() == enabled


@pytest.mark.slow
def test_the_collector_is_off_while_the_state_is_laid_out_and_on_in_each_step(monkeypatch):
    in_savepoints, in_steps, layout = set(), set(), client.Layout
    monkeypatch.setattr(client, "Layout", lambda *given: in_savepoints.add(gc.isenabled()) or layout(*given))

    def script(track, fault):
        model, optimizer, loader = parts()
        for _ in track(model, optimizer, loader).range(1):
            for batch in loader:
                update(model, optimizer, batch)
                in_steps.add(gc.isenabled())

    disturbed(script, fault=calm)
    assert (in_savepoints, in_steps) == ({False}, {True})
