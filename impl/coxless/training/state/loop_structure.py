"""Refuses a loop body that changes what no state dict can bring to a restarted rank, such as the model's layers.

Such a rank runs the code between the loops again, but not the bodies of earlier steps.
"""

from collections.abc import Mapping, Sequence

from torch import Tensor, nn
from torch.optim import Optimizer

from coxless._internal.pytorch.private import BUFFERS, CHILDREN, MODULE_HOOKS, PARAMETERS
from coxless.errors import LoopRuleError
from coxless.training.state.rate_functions import functions_of
from coxless.training.state.structure import differences
from coxless.training.state.training_state import TrainingState

_BETWEEN_LOOPS = (
    "A restarted rank or a resume could not follow. End the loop at that position, make the change, and call steps() "
    "again"
)


class LoopStructure:
    """The parameters' names, dtypes and shapes, and the schedulers' functions, with which a training loop began."""

    def __init__(self, state: TrainingState, call: int) -> None:
        """Record them for the loop that is the script's trainer call number `call`."""
        self._state, self.call = state, call
        state.invalidate_structure()
        self._fixed = state.structure().fixed
        self._watch_names()
        self._functions = [(own, list(own)) for own in functions_of(state.schedulers())]
        self._groups = {name: (each, len(each.param_groups)) for name, each in self._registered_optimizers()}
        self._modules = [_Module(name, each) for name, each in state.model.named_modules()]

    def _watch_names(self) -> None:
        held = list(map(vars, self._state.contents.modules()))
        self._children = [each[CHILDREN] for each in held if _is_dict(each.get(CHILDREN))]
        self._parameters = [each[PARAMETERS] for each in held if _is_dict(each.get(PARAMETERS))]
        self._children_then, self._names = list(map(dict, self._children)), list(map(tuple, self._parameters))

    def _registered_optimizers(self) -> list[tuple[str, Optimizer]]:
        return [(name, each) for name, each in self._state.registered.items() if isinstance(each, Optimizer)]

    def check(self, before: Mapping[str, Tensor]) -> None:
        """Raise LoopRuleError if the body has changed them. The model then has its layers back, so it can be saved.

        `before` has the model's parameters by name, as they were before this step.
        """
        state = self._state
        if self._children != self._children_then or list(map(tuple, self._parameters)) != self._names:
            state.invalidate_structure()  # its cache misses a parameter that is renamed, or that no optimizer has
            self._watch_names()
        if (fixed := state.last_structure().fixed) is not self._fixed:
            if changed := differences(_parameters(fixed), _parameters(self._fixed)):
                for each in self._modules:
                    each.restore(before)
                state.invalidate_structure()
                raise self._refusal(f"has changed the parameters ({changed}, 'here' is now, 'there' is before)")
            self._fixed = fixed
        for own, then in self._functions:
            if own != then and (own[: len(then)] != then or any(each not in then for each in own)):
                own[:] = then
                raise self._refusal("has given a scheduler a function that it did not have for another group")
        for name, (optimizer, count) in self._groups.items():
            if len(optimizer.param_groups) > count:
                del optimizer.param_groups[count:]
                raise self._refusal(f"has added a parameter group to the optimizer that is registered as {name!r}")

    def _refusal(self, what: str) -> LoopRuleError:
        return LoopRuleError(f"position {self._state.position}: the loop body {what}. {_BETWEEN_LOOPS}")


def _parameters(fixed: Mapping[str, str]) -> dict[str, str]:
    return {what: words for what, words in fixed.items() if what.startswith("parameter ")}


class _Module:
    """What pruning, a parametrization or a new layer changes in one module. It holds no tensor."""

    def __init__(self, name: str, module: nn.Module) -> None:
        self._prefix, self._module, self._class = f"{name}." if name else "", module, type(module)
        held = vars(module)
        self._dictionaries = {key: dict(held[key]) for key in (CHILDREN, *MODULE_HOOKS) if _is_dict(held.get(key))}
        self._keys: dict[str, Sequence[str]] = {
            key: list(held[key]) for key in (PARAMETERS, BUFFERS) if _is_dict(held.get(key))
        }

    def restore(self, parameters: Mapping[str, Tensor]) -> None:
        held, self._module.__class__ = vars(self._module), self._class
        own = {name: parameters.get(self._prefix + name) for name in self._keys.get(PARAMETERS, ())}
        tensors = {PARAMETERS: own, BUFFERS: {name: held[BUFFERS].get(name) for name in self._keys.get(BUFFERS, ())}}
        for key, entries in (self._dictionaries | {key: tensors[key] for key in self._keys}).items():
            held[key].clear()
            held[key].update(entries)
        for name in own:
            held.pop(name, None)  # pruning has made it a plain attribute


def _is_dict(value: object) -> bool:
    return isinstance(value, dict)  # a TorchScript module has none
