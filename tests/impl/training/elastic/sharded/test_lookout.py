"""What the thread that aborts NCCL learns in a crew of hosts."""

from contextlib import ExitStack, closing

import pytest
from torch.distributed import HashStore

from coxless.training.elastic.sharded.lookout import HostLookout
from tests.impl.hosts.test_crew import advance, host_of


@pytest.mark.parametrize(("gone", "told"), [(0, "on this host, rank 0 is gone"), (2, "host 1 is gone")])
def test_a_rank_that_is_no_leader_sees_the_loss_of_its_neighbour_and_of_another_host(gone, told):
    store = HashStore()
    with ExitStack() as stack:
        crews = [stack.enter_context(crew) for host in range(2) for crew in host_of(store, host, 2)]
        advance(crews)
        lookout = stack.enter_context(closing(HostLookout(crews[1])))
        assert lookout.trouble() is None
        crews[gone].leave()
        assert lookout.trouble() == told
