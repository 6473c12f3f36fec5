import pytest
import torch

from coxless.savepoints.rank import session


@pytest.fixture
def warned(caplog):
    """For scripts that run in this process. It gives the warnings so far, less those about the faults themselves."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    session._said.clear()
    yield lambda: [each.getMessage() for each in caplog.records if each.name == session.logger.name]
    torch.set_num_threads(threads)
