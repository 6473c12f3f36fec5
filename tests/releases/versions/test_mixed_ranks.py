"""Ranks of releases that cannot work together refuse each other by name."""

import json
from datetime import timedelta

import pytest
from packaging.version import Version
from torch.distributed import HashStore

import coxless
from coxless import CorruptStoreError, ReleaseMismatchError
from coxless.protocol.version import OLDEST_PEER
from coxless.runtime.run_identity import prefix_of
from tests.conftest import RUN
from tests.impl.crews import QUICK, in_threads
from tests.releases import RELEASES, version_of

GATE = "global_iteration_barrier_kind"
"""Spelt out: released code cannot follow a renaming."""


def pretend(monkeypatch: pytest.MonkeyPatch, version: str, oldest_peer: str) -> None:
    monkeypatch.setattr("coxless.runtime.peers.releases.__version__", version)
    monkeypatch.setattr("coxless.runtime.peers.releases.OLDEST_PEER", oldest_peer)


def assert_names(error: BaseException, *versions: str) -> None:
    assert all(version in str(error) for version in versions)
    assert "install one release on all ranks, and start the job on a new store" in str(error)


def test_a_running_job_of_the_last_release_admits_only_a_rank_that_works_with_it_and_is_not_disturbed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    release = max(RELEASES, key=lambda each: Version(version_of(each)))
    monkeypatch.delenv("COXLESS_RUN_ID")
    records, store = json.loads((release / "store.json").read_text()), HashStore()
    for key, value in records.items():
        store.set(key, value)
    if Version(version_of(release)) >= Version(OLDEST_PEER):
        coxless.join(store, rank=1, world_size=2).leave()
    else:
        with pytest.raises(ReleaseMismatchError) as refusal:
            coxless.join(store, rank=1, world_size=2)
        assert_names(refusal.value, f"this rank has coxless {coxless.__version__},", version_of(release))
    assert {key: store.get(key).decode() for key in records} == records


def test_a_crew_does_not_go_on_beside_another_release_that_came_while_the_store_was_empty() -> None:
    with coxless.join(store := HashStore(), rank=0, world_size=1) as crew:
        crew.advance()
        for key in store.list_keys():
            store.delete_key(key)
        mark = "coxless 0.8.0 runs this job, and every rank needs 0.8.0 or later: upgrade this one"
        store.set(prefix_of(RUN) + GATE, mark)
        crew._driver.connection.shut_down()
        with pytest.raises(ReleaseMismatchError) as refusal:
            crew.advance()
    assert_names(refusal.value, "a rank with coxless 0.8.0 ")


@pytest.mark.parametrize(("first", "second"), [("7.0.0", "7.1.0"), ("7.1.0", "7.0.0")])
def test_later_releases_with_the_same_oldest_peer_share_a_crew(
    first: str, second: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, crews = HashStore(), []
    for rank, version in enumerate((first, second)):
        pretend(monkeypatch, version, "7.0.0")
        crews.append(coxless.join(store, rank=rank, world_size=2, **QUICK))
    with crews[0], crews[1]:
        assert in_threads(2, lambda rank: len(crews[rank].advance().participants)) == [2, 2]


@pytest.mark.parametrize("has_signed", [False, True])
@pytest.mark.parametrize(("first", "second"), [("0.8.0", "7.0.0"), ("7.0.0", "0.8.0")])
def test_releases_that_differ_in_their_oldest_peer_both_name_the_other(
    first: str, second: str, has_signed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend(monkeypatch, first, first)
    with coxless.join(store := HashStore(), rank=0, world_size=2) as crew:
        if has_signed:
            with pytest.raises(coxless.IterationTimeoutError):
                crew.advance(timeout=timedelta(milliseconds=50))
        pretend(monkeypatch, second, second)
        with pytest.raises(ReleaseMismatchError) as of_second:
            coxless.join(store, rank=1, world_size=2)
        pretend(monkeypatch, first, first)
        with pytest.raises(ReleaseMismatchError) as of_first:
            crew.advance(timeout=timedelta(seconds=5))
    assert_names(of_first.value, f"this rank has coxless {first},", f"a rank with coxless {second} ")
    assert_names(of_second.value, f"this rank has coxless {second},", f"a rank with coxless {first} ")


def test_another_run_of_any_later_release_can_use_the_store_after_a_refusal(monkeypatch: pytest.MonkeyPatch) -> None:
    with coxless.join(store := HashStore(), rank=0, world_size=2) as crew:
        with pytest.raises(coxless.IterationTimeoutError):
            crew.advance(timeout=timedelta(milliseconds=50))
        pretend(monkeypatch, "8.0.0", "8.0.0")
        with pytest.raises(ReleaseMismatchError):
            coxless.join(store, rank=1, world_size=2)
    with coxless.join(store, rank=0, world_size=1, run_id="next", **QUICK) as crew:
        assert crew.advance().number == 1


def test_a_value_that_names_no_release_is_called_foreign() -> None:
    (store := HashStore()).set(prefix_of(RUN) + GATE, "revolving door")
    with pytest.raises(CorruptStoreError, match="holds 'revolving door', which is not the name of a release"):
        coxless.join(store, rank=0, world_size=1)
