"""Marks for tests of what the installed torch may lack."""

import pytest
import torch

needs_server_without_libuv = pytest.mark.skipif(
    torch.__version__ >= (2, 16), reason=f"torch {torch.__version__} ignores use_libuv=False"
)
