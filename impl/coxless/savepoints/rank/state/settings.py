"""The small state that is the same on all ranks: parameter groups, schedulers, scalers, modes and frozen parameters."""

from collections.abc import Mapping
from typing import Any

from torch import nn
from torch.optim import Optimizer

from coxless._internal.state.originals import IN_PLACE
from coxless._internal.state.scaler import Scaler
from coxless._internal.trees.mapping import copied
from coxless.errors import StateMismatchError
from coxless.savepoints._internal.pytorch.script_hooks import ScriptHooks
from coxless.savepoints._internal.pytorch.state_dicts import read_state, write_state
from coxless.savepoints.rank.state.options import OptionObjects
from coxless.savepoints.rank.state.parameters import Parameters
from coxless.savepoints.rank.state.things import Things


class Settings:
    """Copies and restores the hyperparameters, the schedulers, the scalers and the modules' flags."""

    def __init__(self, things: Things, weights: Parameters) -> None:
        self._things, self._weights = things, weights
        self.modules: dict[str, nn.Module] = {}
        self._hooks = ScriptHooks()
        self.find()
        self.note_options()
        self.edited: set[str] = set()
        """The parameters and modules whose flag the user has changed. A load leaves it as it is."""

    def find(self) -> None:
        """Look again which modules there are."""
        self.modules = dict(self._things.named_modules())

    def note_options(self) -> None:
        """Record which tensors and lists the optimizers have as options now."""
        self._options = {name: OptionObjects(each) for name, each in self._things.optimizers.items()}

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of the settings."""
        things = self._things
        return {
            "groups": self.groups(),
            IN_PLACE: {name: each.state_dict() for name, each in self._options.items()},
            "schedulers": {name: _without_code(copied(read_state(each))) for name, each in things.schedulers.items()},
            "scalers": {name: each.state_dict() for name, each in things.scalers.items()},
            **self.flags(),
        }

    def groups(self) -> dict[str, Any]:
        """A copy of each optimizer's parameter groups, with the names of their parameters."""
        return {name: list(map(self._group, each.param_groups)) for name, each in self._things.optimizers.items()}

    def flags(self) -> dict[str, list[str]]:
        """The names of the modules in evaluation mode, and those of the frozen parameters."""
        return {
            "evaluating": [name for name, module in self.modules.items() if not module.training],
            "frozen": [name for name, each in self._weights.parameters.items() if not each.requires_grad],
        }

    def hooks(self) -> int:
        """How many hooks the modules and parameters of this rank have."""
        return self._hooks.count(
            self.modules.values(), self._weights.parameters.values(), self._things.optimizers.values()
        )

    def _group(self, group: dict[str, Any]) -> dict[str, Any]:
        names = self._weights.names
        own = {key: copied(value) for key, value in group.items() if key != "params" and not callable(value)}
        return own | {"params": [names.get(id(each)) for each in group["params"]]}

    def load_groups(self, state: Mapping[str, Any]) -> None:
        """Restore the hyperparameters of the groups that the script has made so far."""
        for name, options in self._options.items():
            options.load(state["groups"][name], state.get(IN_PLACE, {}).get(name))  # 0.7.0 and earlier lack the key

    def load_numbers(self, state: Mapping[str, Any]) -> None:
        """Restore those, the schedulers and the scalers."""
        self.load_groups(state)
        for name, scheduler in self._things.schedulers.items():
            write_state(scheduler, copied(state["schedulers"][name]))
        for name, scaler in self._things.scalers.items():
            if state["scalers"][name]:
                Scaler(scaler).load_state_dict(state["scalers"][name])

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore all, also groups that the script has added in code that does not run again.

        Raises:
            StateMismatchError: A group has a parameter that the script has not made.
        """
        self._weights.find()
        self.find()
        for name, optimizer in self._things.optimizers.items():
            self._regroup(name, optimizer, state["groups"][name])
        self.load_numbers(state)
        evaluating, frozen = (
            (set(state[key]) - self.edited) | self.edited.intersection(now) for key, now in self.flags().items()
        )
        for name, module in self.modules.items():
            if module.training == (name in evaluating):
                module.train(name not in evaluating)  # a subclass may do more. Its children follow it in this loop
        for wrapper, module in self._things.wrappers:
            wrapper.training = module.training
        for name, parameter in self._weights.parameters.items():
            if parameter.requires_grad == (name in frozen):
                parameter.requires_grad_(name not in frozen)

    def _regroup(self, name: str, optimizer: Optimizer, saved: list[dict[str, Any]]) -> None:
        groups, parameters = optimizer.param_groups, self._weights.parameters
        if missing := [each for group in saved for each in group["params"] if each and each not in parameters]:
            raise StateMismatchError(
                f"the state does not fit the tracked objects: {name!r} optimizes {missing[0]!r}, which the script has "
                "not made yet. Make all parameters before the training loop"
            )
        del groups[len(saved) :]
        for number, then in enumerate(saved):
            named = [parameters[each] for each in then["params"] if each]  # a lazy parameter has no name yet
            if number == len(groups):
                optimizer.add_param_group({"params": named})  # a ZeroRedundancyOptimizer partitions it there
            elif len(named) == len(then["params"]):
                groups[number]["params"][:] = named


def _without_code(state: Any) -> Any:
    """Functions among a scheduler's attributes are the script's to make again."""
    return {key: value for key, value in state.items() if not callable(value)} if isinstance(state, dict) else state
