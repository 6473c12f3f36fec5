"""The generators of all devices return, also to a rank that resumes on other devices."""

import pytest
import torch

from coxless._internal.trees import generators


class Cuda:
    """`torch.cuda` in a new process, with generators of the CPU."""

    def __init__(self, count, current):
        self.default_generators, self.current = [torch.Generator().manual_seed(0) for _ in range(count)], current

    def device_count(self):
        return len(self.default_generators)

    def current_device(self):
        return self.current

    def get_rng_state(self, device):
        return self.default_generators[device.index].get_state()

    def set_rng_state(self, state, device):
        self.default_generators[device.index].set_state(state)

    def draw(self, *indices):
        """Each device gets to another state."""
        own = [self.default_generators[index] for index in indices]
        return [torch.rand(count, generator=each).tolist() for count, each in enumerate(own, 1)]


@pytest.fixture
def process(monkeypatch):
    def start(count=8, current=0):
        cuda = Cuda(count, current)
        monkeypatch.setattr(torch, "get_device_module", lambda device: cuda)
        return cuda

    monkeypatch.setattr(generators, "_accelerator", lambda devices: torch.device("cuda"))
    return start


def gpus(*indices):
    return [torch.device("cuda", each) for each in indices]


@pytest.mark.parametrize(
    ("then", "now", "tracked"),
    [((0, 1), (0, 1), 2), ((0, 1), (3, 0), 2), ((6, 7), (0, 1), 2), ((1, 0), (1, 0), 1), ((0, 2), (1, 3), 1)],
    ids=["same devices", "another order", "fewer devices", "an untracked teacher", "another rank with its teacher"],
)
def test_each_device_goes_on_with_the_draws_of_the_one_whose_place_it_takes(process, then, now, tracked):
    first = process()
    first.draw(*then)
    states = generators.capture(torch.device("cpu"), *gpus(*then[:tracked]))
    second = process(count=4)
    generators.restore(states, torch.device("cpu"), *gpus(*now[:tracked]))
    assert second.draw(*now) == first.draw(*then)
    assert generators.unsaved_devices(states, *gpus(*now[:tracked])) == []


def test_with_weights_on_the_host_the_current_device_is_the_first(process):
    first = process(current=2)
    first.draw(2)
    states = generators.capture(torch.device("cpu"))
    second = process(current=5)
    generators.restore(states, torch.device("cpu"))
    assert second.draw(5) == first.draw(2)


def test_the_one_generator_of_a_release_goes_to_the_first_device_and_the_others_are_named(process):
    first = process()
    first.draw(0)
    states = {"accelerator": generators.state_of(first.default_generators[0])}
    second = process()
    generators.restore(states, *gpus(2, 3))
    assert second.draw(2) == first.draw(0)
    assert generators.unsaved_devices(states, *gpus(2, 3)) == gpus(3)


def test_a_process_without_devices_notices_that_the_saved_one_had_one(process, monkeypatch):
    process()
    states = generators.capture(*gpus(0))
    assert not generators.is_accelerator_gone(states)
    monkeypatch.setattr(generators, "_accelerator", lambda devices: None)
    assert generators.is_accelerator_gone(states)
    assert not generators.is_accelerator_gone(generators.capture())
