import pytest
import torch

from coxless.training.driver import retry_budget


@pytest.fixture
def warned(caplog, monkeypatch):
    """For scripts that run in this process. It gives the warnings so far, less those about the faults themselves."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    monkeypatch.setattr(retry_budget, "backoff", lambda *_: 0.0)
    yield lambda: [text for each in caplog.records if "a fault at" not in (text := each.getMessage())]
    torch.set_num_threads(threads)
