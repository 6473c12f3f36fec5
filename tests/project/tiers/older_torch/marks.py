"""Marks for tests of what the installed torch may lack."""

import pytest
import torch
from torch.distributed import TCPStore
from torch.utils import backend_registration

from coxless._internal.pytorch.c10d import missing_in_torch

needs_list_keys = pytest.mark.skipif(not hasattr(TCPStore, "list_keys"), reason="this torch cannot list keys")

_missing = missing_in_torch()
needs_elastic = pytest.mark.skipif(
    _missing is not None, reason=f"coxless.elastic refuses torch {torch.__version__}, which has no {_missing}"
)

needs_imitated_gpu = pytest.mark.skipif(
    not hasattr(backend_registration, "_setup_privateuseone_for_python_backend"),
    reason=f"torch {torch.__version__} cannot register a device from Python",
)

needs_server_without_libuv = pytest.mark.skipif(
    torch.__version__ >= (2, 16), reason=f"torch {torch.__version__} ignores use_libuv=False"
)
