"""Lightning's Trainer for a function that is decorated with `coxless.elastic`. It needs the extra `lightning`."""

from importlib.util import find_spec

if find_spec("lightning") is None:
    raise ModuleNotFoundError(
        "coxless.integrations.lightning needs Lightning, which is not installed: pip install 'coxless[lightning]'",
        name="lightning",
    )

from coxless.integrations.lightning.requirements import check_private_api

check_private_api()

from coxless import elastic  # noqa: E402
from coxless.integrations.lightning.trainer import Trainer  # noqa: E402

__all__ = ["Trainer", "elastic"]
