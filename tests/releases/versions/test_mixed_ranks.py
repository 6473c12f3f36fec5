"""Ranks of releases that cannot work together refuse each other by name.

A rank of a release up to 0.3.0 is stood in for by the records that it left in a store, and by its way in.
"""

import json
from datetime import timedelta
from pathlib import Path

import pytest
from torch.distributed import HashStore, Store

import coxless
from coxless import CorruptStoreError, ReleaseMismatchError
from coxless.protocol.values import parse_signatures
from coxless.protocol.version import OLDEST_PEER
from coxless.runtime.run_identity import prefix_of
from tests.conftest import RUN
from tests.impl.crews import QUICK, in_threads
from tests.releases import RELEASES, version_of

GATE = "global_iteration_barrier_kind"
"""Spelt out, as the other keys here: released code cannot follow a renaming."""
SIGNATURES = "global_iteration_barrier:0:arrived"
each_old_prefix = pytest.mark.parametrize("prefix", ["", prefix_of(RUN)], ids=["0.1.0", "0.2.0 and 0.3.0"])


def old_rank_enters(store: Store, prefix: str) -> str:
    """Join as releases up to 0.3.0 do. Return what their error quotes, or "" if the rank is let in."""
    found = store.compare_set(prefix + GATE, "", "emulated").decode()
    return "" if found in ("command", "emulated") else found[:100]


def pretend(monkeypatch: pytest.MonkeyPatch, version: str, oldest_peer: str) -> None:
    monkeypatch.setattr("coxless.runtime.peers.releases.__version__", version)
    monkeypatch.setattr("coxless.runtime.peers.releases.OLDEST_PEER", oldest_peer)


def assert_names(error: BaseException, *versions: str) -> None:
    assert all(version in str(error) for version in versions)
    assert "install one release on all ranks, and start the job on a new store" in str(error)


@pytest.mark.parametrize("release", RELEASES, ids=version_of)
def test_a_running_job_of_a_release_admits_only_a_rank_that_works_with_it_and_is_not_disturbed(
    release: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("COXLESS_RUN_ID")
    records, store = json.loads((release / "store.json").read_text()), HashStore()
    for key, value in records.items():
        store.set(key, value)
    if [*map(int, version_of(release).split("."))] >= [*map(int, OLDEST_PEER.split("."))]:
        coxless.join(store, rank=1, world_size=2).leave()
    else:
        with pytest.raises(ReleaseMismatchError) as refusal:
            coxless.join(store, rank=1, world_size=2)
        assert_names(refusal.value, f"this rank has coxless {coxless.__version__},", version_of(release))
    assert {key: store.get(key).decode() for key in records} == records


@each_old_prefix
def test_an_old_rank_that_comes_second_is_told_which_release_to_install(prefix: str) -> None:
    with coxless.join(store := HashStore(), rank=0, world_size=1) as crew:
        told = old_rank_enters(store, prefix)
        assert [crew.advance().number for _ in range(2)] == [1, 2]
    assert told.startswith(f"coxless {coxless.__version__} ")
    assert told.endswith(f"needs {OLDEST_PEER} or later: upgrade this one")


@each_old_prefix
@pytest.mark.parametrize("has_signed", [False, True])
def test_an_old_rank_that_waits_for_this_one_to_found_the_crew_is_stopped_too(prefix: str, has_signed: bool) -> None:
    store = HashStore()
    assert not old_rank_enters(store, prefix)
    if has_signed:
        store.set(f"{prefix}global_iteration_counter", "c1 74014fef 0 0 0 1 -")
        store.append(prefix + SIGNATURES, "0.1-071ecd24.j,")
    with pytest.raises(ReleaseMismatchError):
        coxless.join(store, rank=1, world_size=2)
    assert store.check([prefix + SIGNATURES])
    # The parser of signatures is the same in all releases.
    with pytest.raises(CorruptStoreError, match=f"coxless {coxless.__version__} came to this job: .* a new store"):
        parse_signatures(0, store.get(prefix + SIGNATURES).decode())


def lose_data(store: Store, crew: coxless.Crew) -> None:
    for key in store.list_keys():
        store.delete_key(key)
    crew._driver.connection.shut_down()


@each_old_prefix
def test_old_ranks_stay_out_when_the_store_has_lost_its_data(prefix: str) -> None:
    with coxless.join(store := HashStore(), rank=0, world_size=1) as crew:
        crew.advance()
        lose_data(store, crew)
        assert crew.advance().number == 2
        assert old_rank_enters(store, prefix)


@each_old_prefix
def test_a_crew_does_not_go_on_beside_an_old_rank_that_came_while_the_store_was_empty(prefix: str) -> None:
    with coxless.join(store := HashStore(), rank=0, world_size=1) as crew:
        crew.advance()
        lose_data(store, crew)
        assert not old_rank_enters(store, prefix)
        with pytest.raises(ReleaseMismatchError):
            crew.advance()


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


@pytest.mark.parametrize(("first", "second"), [("7.0.0", "8.0.0"), ("8.0.0", "7.0.0")])
def test_later_releases_that_differ_in_their_oldest_peer_both_name_the_other(
    first: str, second: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend(monkeypatch, first, first)
    with coxless.join(store := HashStore(), rank=0, world_size=2) as crew:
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
