"""The barrier of an elastic function counts no rank twice when a connection is cut or the store restarts."""

import pytest
from torch.distributed import HashStore

from coxless.savepoints.decorator import barrier as module


class FaultyStore:
    """Refuses the next `failures` calls of `add`. `losses` says what each call after those loses, if anything."""

    def __init__(self):
        self.data, self.failures, self.losses = HashStore(), 0, []

    def add(self, key, amount):
        if self.failures:
            self.failures -= 1
            raise ConnectionRefusedError
        lost = self.losses.pop(0) if self.losses else None
        value = None if lost == "request" else self.data.add(key, amount)
        if lost:
            raise ConnectionResetError
        return value

    def delete_key(self, key):
        return self.data.delete_key(key)

    def cut(self):
        self.failures = 1

    def restart(self):
        self.data, self.failures = HashStore(), 2


@pytest.fixture
def store(monkeypatch):
    monkeypatch.setattr(module, "fresh_clone", lambda origin: origin)
    monkeypatch.setattr(module, "close_store", lambda store: None)
    monkeypatch.setattr(module, "_RECONNECT_PAUSE", 0)
    return FaultyStore()


def arrive(store, rank, *meanwhile, objects=False):
    """One of two ranks. In each wait the next of `meanwhile` happens, and after the last the time is up."""
    left = list(meanwhile)

    def may_wait():
        if not left:
            return False
        left.pop(0)()
        return True

    return module.barrier(store, "key", rank, 2, objects=objects, may_wait=may_wait)


def idle():
    pass


@pytest.mark.parametrize("fault", ["cut", "restart"])
@pytest.mark.parametrize("objects", [False, True])
def test_both_ranks_pass_after_an_outage_with_the_vote_from_before_it(store, fault, objects):
    late = []
    early = arrive(store, 0, getattr(store, fault), idle, idle, lambda: late.append(arrive(store, 1)), objects=objects)
    assert (early, late, store.data.num_keys()) == (objects, [objects], 1)


@pytest.mark.parametrize("fault", ["cut", "restart"])
def test_a_rank_that_reconnects_does_not_pass_alone(store, fault):
    assert arrive(store, 0, getattr(store, fault), idle, idle, idle) is None


@pytest.mark.parametrize("losses", [["reply"], [None, "request"], [None, "reply"], [None, None, "request"]], ids=str)
def test_a_rank_whose_arrival_is_in_doubt_fails_without_waiting(store, losses):
    store.losses = list(losses)
    with pytest.raises(RuntimeError, match="rank 0 arrived"):
        arrive(store, 0, idle, lambda: pytest.fail("it waits"))


def test_the_last_rank_passes_with_the_others_when_its_reply_is_lost(store):
    late = []

    def last_arrives():
        store.losses = [None, "reply"]
        late.append(arrive(store, 1, idle, objects=True))

    assert (arrive(store, 0, last_arrives), late) == (True, [True])


def test_an_outage_beyond_the_deadline_raises_the_stores_error(store):
    store.failures = 3
    with pytest.raises(ConnectionRefusedError):
        arrive(store, 0, idle, idle)
