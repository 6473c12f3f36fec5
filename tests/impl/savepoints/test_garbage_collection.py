"""The collector is paused for a savepoint, and the script's setting stays."""

import gc
from contextlib import ExitStack, suppress

import pytest

from coxless._internal.garbage import no_garbage_collection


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
