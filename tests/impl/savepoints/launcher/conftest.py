from tests.impl.launcher.conftest import clock  # noqa: F401
