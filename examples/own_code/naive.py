"""The naive design as people write it: wait for all active ranks, pick a winner, and let it increment a counter.

Three repairs follow it, and each gets further. The last one passes. All go on without a rank whose heartbeat is late.

    coxless hypothesis --code examples/own_code/naive.py:train --drops-late-ranks
    coxless hypothesis --code examples/own_code/naive.py:own_keys --drops-late-ranks
    coxless hypothesis --code examples/own_code/naive.py:one_winner --drops-late-ranks --crashes 1 --restarts 1
    coxless hypothesis --code examples/own_code/naive.py:one_write --drops-late-ranks --crashes 1 --restarts 1
"""

import threading
import time
from collections.abc import Iterator

from torch.distributed import Store

HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT = 1.0, 5.0
ARRIVED, CONSENSUS = "barrier:arrived", "barrier:consensus"


class Coordinator:
    def __init__(self, store: Store, rank: int, world_size: int) -> None:
        self.store, self.rank, self.world_size = store, rank, world_size

    def start(self) -> None:
        """Send heartbeats, and wait until all ranks are running."""
        threading.Thread(target=self.send_heartbeat, args=(self.store.clone(),), daemon=True).start()
        self.store.wait([f"heartbeat_{rank}" for rank in range(self.world_size)])

    def send_heartbeat(self, store: Store) -> None:
        while True:
            store.set(f"heartbeat_{self.rank}", str(time.time()))
            time.sleep(HEARTBEAT_INTERVAL)

    def get_active_ranks_for_coordination(self) -> set[int]:
        beats = self.store.multi_get([f"heartbeat_{rank}" for rank in range(self.world_size)])
        return {rank for rank, beat in enumerate(beats) if time.time() - float(beat) < HEARTBEAT_TIMEOUT}

    def handle_rank_restart(self) -> int:
        self.start()
        return self.catch_up_restarting_rank()

    def catch_up_restarting_rank(self) -> int:
        return int(self.store.add("global_iteration_counter", 0))

    def wait_for_active_ranks(self, key: str) -> set[int]:
        self.store.append(key, f"{self.rank},")
        while True:
            arrived = self.store.get(key).decode().split(",")[:-1] if self.store.check([key]) else []
            if (active := self.get_active_ranks_for_coordination()) <= set(map(int, arrived)):
                return active
            time.sleep(0.01)

    def wins(self, key: str) -> bool:
        self.store.set(key, str(self.rank))
        return int(self.store.get(key)) == self.rank

    def increment_global_iteration(self) -> int:
        return int(self.store.add("global_iteration_counter", 1))

    def record_iteration_for_rank(self, rank: int, iteration: int) -> None:
        self.store.set(f"rank_{rank}_last_iteration", str(iteration))

    def clear_global_iteration_ready(self) -> None:
        self.store.delete_key("global_iteration_ready")

    def signal_global_iteration_ready(self, iteration: int) -> None:
        self.store.set("global_iteration_ready", str(iteration))

    def advance(self, iteration: int) -> int:
        active = self.wait_for_active_ranks(ARRIVED)
        if not self.wins(CONSENSUS):
            return int(self.store.get("global_iteration_ready"))
        iteration = self.increment_global_iteration()
        for rank in sorted(active):
            self.record_iteration_for_rank(rank, iteration)
        self.clear_global_iteration_ready()
        self.signal_global_iteration_ready(iteration)
        self.store.delete_key(ARRIVED)
        self.store.delete_key(CONSENSUS)
        return iteration

    def iterations(self) -> Iterator[int]:
        iteration = self.handle_rank_restart()
        while True:
            iteration = self.advance(iteration)
            yield iteration
            time.sleep(0.1)  # the training step


class OwnKeys(Coordinator):
    """Repair 1: per-iteration store keys, so none is stale. Two ranks can still both increment the shared counter."""

    def advance(self, iteration: int) -> int:
        self.wait_for_active_ranks(f"{iteration}:arrived")
        if self.wins(f"{iteration}:consensus"):
            self.store.set(f"{iteration}:ready", str(self.increment_global_iteration()))
        return int(self.store.get(f"{iteration}:ready"))


class OneWinner(OwnKeys):
    """Repair 2: a compare-and-swap elects one rank to increment the counter. If that rank dies, the others can hang."""

    def wins(self, key: str) -> bool:
        return int(self.store.compare_set(key, "", str(self.rank))) == self.rank


class OneWrite(Coordinator):
    """Repair 3: every rank tries to increment the iteration counter by compare-and-swap, so no leader is needed."""

    def advance(self, iteration: int) -> int:
        self.wait_for_active_ranks(f"{iteration}:arrived")
        return int(self.store.compare_set("global_iteration_counter", str(iteration), str(iteration + 1)))


def train(store: Store, rank: int, world_size: int) -> Iterator[int]:
    yield from Coordinator(store, rank, world_size).iterations()


def own_keys(store: Store, rank: int, world_size: int) -> Iterator[int]:
    yield from OwnKeys(store, rank, world_size).iterations()


def one_winner(store: Store, rank: int, world_size: int) -> Iterator[int]:
    yield from OneWinner(store, rank, world_size).iterations()


def one_write(store: Store, rank: int, world_size: int) -> Iterator[int]:
    yield from OneWrite(store, rank, world_size).iterations()
