"""The rule that a loop body leaves no change of a module that cannot be sent to a restarted rank."""

from collections.abc import Mapping, Sequence

from coxless.errors import LoopRuleError

_LACKING = "which a restarted rank and a checkpoint would lack"


def check_submodules(before: Mapping[str, type], after: Mapping[str, type]) -> None:
    """Raise LoopRuleError if a submodule has come or gone, or has another class. Both map paths to classes."""
    for path in {**before, **after}:
        if before.get(path) is not after.get(path):
            old, new = (each[path].__name__ if path in each else "nothing" for each in (before, after))
            raise LoopRuleError(
                f"the loop body has changed {_module(path)} from {old} to {new}, {_LACKING}. Change the model between "
                "two loops, or build it with both modules, and let a plain attribute choose"
            )


def check_hooks(
    before: Mapping[str, Sequence[object]], after: Mapping[str, Sequence[object]], *, is_first: bool, is_guarded: bool
) -> bool:
    """Raise LoopRuleError if a module has other hooks than before the loop body. Both map paths to hooks.

    A process's first body (`is_first`) may remove hooks, and add some if it also sets a flag on a module
    (`is_guarded`): libraries install theirs in the first forward pass. Return whether it has added such hooks.
    """
    changed = [path for path, hooks in after.items() if hooks != before.get(path, hooks)]
    added = [path for path in changed if any(each not in before[path] for each in after[path])]
    if refused := changed if not is_first else [] if is_guarded else added:
        raise LoopRuleError(
            f"the loop body has left {_module(refused[0])} with other hooks, {_LACKING}. Register a hook before the "
            "loop, and let a plain attribute switch it on; or remove it in the same step. Prune between two loops"
        )
    return bool(added)


def check_replacement(name: str, old: object, new: object, *, is_first: bool) -> None:
    """Raise LoopRuleError if the loop body may not give the attribute `name` the value `new`, which cannot be saved.

    That is allowed for what each process makes for itself: an object where there was none (`old` is None), such as a
    cache, and in a process's first body (`is_first`) anything but one function for another.
    """
    if (callable(old) and callable(new)) if is_first else (old is not None or callable(new)):
        raise LoopRuleError(
            f"the loop body has set the model's attribute {name!r} to a {type(new).__name__}, {_LACKING}: only "
            "numbers, strings, tensors and containers of them are saved. Set such a value, and let the module choose "
            "by it; or make the change between two loops"
        )


def _module(path: str) -> str:
    return f"the module {path!r}" if path else "the model"
