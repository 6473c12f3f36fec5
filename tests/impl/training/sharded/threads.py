"""The ranks of one replica as threads of this process."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

from torch.distributed import HashStore

from coxless import hosts
from coxless.training.sharded.siblings import Siblings

TIMEOUT = timedelta(seconds=20)


def on_siblings(function, data_ranks=((0, 1), (0, 1))):
    """Call `function(siblings, lane)` on each rank. Returns what each call has returned or raised."""
    store, local, size = HashStore(), HashStore(), len(data_ranks)

    def main(rank):
        place = {"local_store": local, "local_rank": rank, "local_world_size": size}
        with hosts.join(store, host=0, hosts=1, run_id="job", **place) as crew:
            lane = crew._lane()
            siblings = Siblings(lane, list(data_ranks[rank]), TIMEOUT, TIMEOUT)
            try:
                return function(siblings, lane)
            except BaseException as error:  # noqa: BLE001
                return error

    with ThreadPoolExecutor(size) as pool:
        return list(pool.map(main, range(size)))
