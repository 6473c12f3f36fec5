"""Marks for tests of what the installed torch may lack."""

import pytest
import torch

from coxless._internal.pytorch.c10d import missing_in_torch

_missing = missing_in_torch()
needs_elastic = pytest.mark.skipif(
    _missing is not None, reason=f"coxless.elastic refuses torch {torch.__version__}, which has no {_missing}"
)

needs_server_without_libuv = pytest.mark.skipif(
    torch.__version__ >= (2, 16), reason=f"torch {torch.__version__} ignores use_libuv=False"
)
