"""The tests that resume a training in their own process leave the test runner alone."""

from coxless.savepoints._internal.introspection.libraries import script_frames


def test_no_frame_of_an_xdist_worker_passes_for_the_script():
    assert "__channelexec__" not in [each.f_globals["__name__"] for each in script_frames()]
