"""With explicit state, refuses a loop that carries variables which the script has not given to `track`."""

from coxless._internal.introspection.carried.objects import global_generators
from coxless._internal.introspection.carried.rule import State, Variables, Watch
from coxless._internal.state.values import Values
from coxless.errors import LoopRuleError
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

    def watch(self) -> Watch:
        """Return the watch of the loop that is fetching its first item."""
        return Watch(self.variables, self._state)

    def _state(self) -> State:
        named = [each for _, each in mutable_objects(self._values)]
        return State(self._things.given, [*named, *global_generators()], loaders=list(self._things.loaders.values()))

    def check(self, watch: Watch) -> None:
        """Raise LoopRuleError if the loop changes a variable that it reads. Call it before each savepoint."""
        watch.compare(fully=True)
        if watch.found:
            lines, names = watch.findings()
            raise LoopRuleError(_REFUSAL.format(where=watch.where, lines=lines, names=names))
