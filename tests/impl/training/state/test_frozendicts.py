"""A frozendict in the state stays one, at any depth."""

import pytest
import torch

from coxless._internal.state.originals import Originals
from coxless._internal.state.placement import moved
from coxless._internal.state.values import KeptValues, Values
from coxless.training import pack, unpack
from coxless.training.restart import checkpoint_file
from coxless.training.state.transfer import digest_of
from tests.impl.training.joining import TOTAL, learn, with_a_joiner
from tests.impl.training.ranks import build
from tests.impl.training.state.test_kept_values import steps_failing_at, trainer_alone

pytestmark = pytest.mark.usefixtures("loopback")


def nested(number, mapping=frozendict):
    return mapping(rows=[(mapping(number=number),)], plain={"inner": mapping(total=torch.full((2,), number))})


def spelt_out(node):
    """Equal only for equal types. A dict equals a frozendict."""
    if isinstance(node, dict | frozendict):
        return type(node), {key: spelt_out(each) for key, each in node.items()}
    if isinstance(node, list | tuple):
        return type(node), [*map(spelt_out, node)]
    return node.tolist() if isinstance(node, torch.Tensor) else node


class Holder:
    def __init__(self):
        self.held = nested(-1)

    def state_dict(self):
        return {"held": self.held}

    def load_state_dict(self, state):
        self.held = state["held"]


def test_it_is_unpacked_as_one():
    assert spelt_out(unpack(*pack(nested(3)))) == spelt_out(nested(3))


@pytest.mark.parametrize("key", [frozendict(a=1), (1, (frozendict(a=1),))])
def test_as_a_key_it_is_refused_with_its_place(key):
    with pytest.raises(TypeError, match=r"a frozendict cannot be sent as a key \(at \['table'\]\)"):
        pack({"table": {key: 1}})


@pytest.mark.slow
def test_a_registered_one_reaches_a_rank_that_joins(store):
    holders = {}

    def prepare(trainer):
        trainer.register("holder", holders.setdefault(trainer, Holder()))

    def body(trainer, step, rank):
        if step.position == 1:
            holders[trainer].held = nested(7)
        learn(trainer, step, rank)

    ranks = with_a_joiner(store, build, body, prepare=prepare)
    assert 0 < len(ranks[2].positions) < TOTAL - 1
    assert [spelt_out(holders[rank.trainer].held) for rank in ranks] == [spelt_out(nested(7))] * 3


def test_it_stays_one_when_its_tensor_goes_to_the_models_device():
    placed = moved(nested(3), ["['plain']['inner']['total']"], torch.device("meta"))
    assert type(placed) is type(placed["plain"]["inner"]) is frozendict
    assert placed["plain"]["inner"]["total"].is_meta


def test_a_load_fills_the_scripts_objects_within_it_and_leaves_the_frozendict_alone():
    given, originals = {"kept": frozendict(count=0, losses=(losses := []))}, Originals()
    originals.add(given)
    filled = originals.filled({"kept": frozendict(count=2, losses=[0.5])}, originals.places(given))["kept"]
    assert spelt_out(filled) == spelt_out(frozendict(count=2, losses=[0.5]))
    assert filled["losses"] is losses and given["kept"]["count"] == 0


def test_it_is_refused_as_a_value_of_a_savepoint_which_would_give_a_dict():
    KeptValues().held = nested(3)
    with pytest.raises(TypeError, match="a frozendict would arrive as a plain dict"):
        Values().held = [nested(3)]


def test_its_file_opens_with_plain_torch_and_has_the_same_digest_there(tmp_path):
    with (path := tmp_path / "file").open("wb") as file:
        checkpoint_file.write({"kept": nested(3)}, file, path.name)
    plain, loaded = torch.load(path)["kept"], checkpoint_file.read(checkpoint_file.outline(path))["kept"]
    assert spelt_out(loaded) == spelt_out(nested(3))
    torch.testing.assert_close(plain, nested(3, dict), rtol=0, atol=0)
    assert digest_of(plain) == digest_of(loaded) == digest_of(nested(3, dict))


def test_a_kept_one_reaches_a_rank_that_joins(store):
    def body(trainer, step, rank):
        if step.position == 1:
            trainer.keep().held = nested(7)
        learn(trainer, step, rank)

    ranks = with_a_joiner(store, build, body, prepare=lambda trainer: trainer.keep(held=nested(-1)))
    assert 0 < len(ranks[2].positions) < TOTAL - 1
    assert [spelt_out(rank.trainer.keep().held) for rank in ranks] == [spelt_out(nested(7))] * 3


def test_kept_and_registered_ones_come_back_after_a_failed_attempt_and_from_a_checkpoint(store, tmp_path):
    def found_in_attempts(total, *failing):
        trainer = trainer_alone(store, checkpoint=tmp_path, every=1)
        kept, found = trainer.keep(held=nested(-1)), []
        trainer.register("holder", holder := Holder())
        for step in steps_failing_at(trainer, total, *failing):
            found.append(spelt_out([kept.held, holder.held]))
            kept.held, holder.held = nested(step.position), nested(step.position)
        return found

    assert found_in_attempts(2, 1) == [spelt_out([nested(number)] * 2) for number in (-1, 0, 0)]
    assert found_in_attempts(3) == [spelt_out([nested(1)] * 2)]
