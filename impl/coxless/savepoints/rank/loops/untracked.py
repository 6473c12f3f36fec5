"""With explicit state, refuses a loop that carries variables which the script has not given to `track`."""

from coxless._internal.introspection.carried.objects import global_generators
from coxless._internal.introspection.carried.rule import State, Variables, Watch
from coxless._internal.state.values import Values
from coxless.errors import LoopRuleError
from coxless.runtime.config import Settings
from coxless.savepoints.rank.state.aliases import mutable_objects
from coxless.savepoints.rank.state.things import Things

_REFUSAL = (
    "the loop at {where} carries variables from one iteration to the next that are not tracked. With --state explicit, "
    "a restart would begin them anew:{lines}\n"
    "Give a value to coxless.track() by name, and use it as an attribute of the result. Give it a random generator, "
    "or an object with a state_dict, as it is. If the training does not depend on a variable, as with a timer or a "
    "running sum for the log, declare it before the loop: state.local({names})"
)


class Untracked:
    """Watches the variables of one training's loops."""

    def __init__(self, things: Things, values: Values) -> None:
        self.variables = Variables()
        self._things, self._values = things, values
        self._is_on = Settings().explicit_state() and not Settings().drill()  # a drill lists all that is lost

    def watch(self) -> Watch | None:
        """Return the watch of the loop that is fetching its first item; None if state is inferred."""
        return Watch(self.variables, self._state) if self._is_on else None

    def _state(self) -> State:
        named = [each for _, each in mutable_objects(self._values)]
        return State(self._things.given, [*named, *global_generators()], loaders=list(self._things.loaders.values()))


def check(watch: Watch, *, saves: bool) -> None:
    """Raise LoopRuleError if the loop changes a variable that it reads. Values are compared only if it `saves` now."""
    if saves:
        watch.compare(fully=True)
    if watch.found:
        lines, names = watch.findings()
        raise LoopRuleError(_REFUSAL.format(where=watch.where, lines=lines, names=names))
