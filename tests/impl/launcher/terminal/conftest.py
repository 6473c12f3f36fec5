from contextlib import closing

import pytest


@pytest.fixture
def terminal(tmp_path):
    from tests.impl.launcher.terminal.emulator import Terminal

    with closing(Terminal(tmp_path)) as opened:
        yield opened
